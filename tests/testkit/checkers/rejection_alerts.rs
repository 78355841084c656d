//! Checks that an alert on rejected submits counts every validation failure that a publisher received. It may count more, because
//! responses can be lost.

use std::collections::BTreeMap;

use super::Violation;
use crate::history::{Event, History, Incident, Verdict};

pub const INVARIANT: &str = "an alert tells every refusal that somebody knows of";

pub fn check(history: &History) -> Vec<Violation> {
    let mut violations = Vec::new();
    let mut published: BTreeMap<&str, u64> = BTreeMap::new();
    // When each publish that failed validation was sent.
    let mut refused: Vec<u64> = Vec::new();
    for record in history.records() {
        match &record.event {
            Event::Publish { id, .. } => drop(published.insert(id, record.at_us)),
            Event::Published { id, verdict: Verdict::Refused, reason } if reason == "VALIDATION_FAILED" => {
                refused.extend(published.get(id.as_str()));
            }
            Event::Alerted { name, of: Incident::SubmitRefused, from_us, counts, .. } => {
                let known = refused.iter().filter(|at_us| *at_us > from_us).count() as u64;
                let reported: u64 = counts.iter().sum();
                if reported < known {
                    let problem = format!("reported {reported} rejections, but {known} are known");
                    violations.push(Violation { invariant: INVARIANT, about: name.clone(), problem });
                }
            }
            _ => {}
        }
    }
    violations
}

#[cfg(test)]
pub(super) const BAD: &[&str] = &[
    "p publish 1 a breaks=kind\np published 1 refused why=VALIDATION_FAILED\na alerted refusals NONE of=refusals",
    "p publish 1 a\np published 1 refused why=VALIDATION_FAILED\np publish 2 a\np published 2 refused why=VALIDATION_FAILED\na alerted refusals 1 of=refusals",
    // One of two publishers.
    "p publish 1 a\nq publish 2 a\nq published 2 refused why=VALIDATION_FAILED\np published 1 refused why=VALIDATION_FAILED\na alerted refusals 1 of=refusals",
    // The alert existed for the second publish.
    "p publish 1 a\np published 1 refused why=VALIDATION_FAILED\np publish 2 a\np published 2 refused why=VALIDATION_FAILED\na alerted refusals NONE of=refusals from=2500000",
    // One of two alerts.
    "p publish 1 a\np published 1 refused why=VALIDATION_FAILED\na alerted one 1 of=refusals\na alerted other NONE of=refusals",
];

#[cfg(test)]
mod tests {
    use super::super::{accepts, problems};
    use super::check;

    #[test]
    fn an_unreported_rejection_is_found() {
        assert_eq!(problems(check, super::BAD[1]), ["reported 1 rejections, but 2 are known"]);
        assert_eq!(problems(check, super::BAD[3]), ["reported 0 rejections, but 1 are known"]);
    }

    #[test]
    fn only_known_rejections_must_be_reported() {
        accepts(
            check,
            &[
                "p publish 1 a\np published 1 refused why=VALIDATION_FAILED\na alerted refusals 2,1 of=refusals",
                "p publish 1 a\np published 1 unknown\na alerted refusals NONE of=refusals",
                // Another reason, a rejection before the alert existed, and another kind of alert.
                "p publish 1 a\np published 1 refused why=NO_LEADER\na alerted refusals NONE of=refusals",
                "p publish 1 a\np published 1 refused why=VALIDATION_FAILED\na alerted refusals NONE of=refusals from=1500000",
                "p publish 1 a\np published 1 refused why=VALIDATION_FAILED\na alerted deaths NONE",
            ],
        );
    }
}
