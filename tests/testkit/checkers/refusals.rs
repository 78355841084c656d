//! An alert tells every refusal that somebody knows of: whoever heard that what he published cannot be may count on it. It may
//! tell more, of those whose answers were lost.

use std::collections::BTreeMap;

use super::Violation;
use crate::history::{Event, History, Incident, Verdict};

pub const INVARIANT: &str = "an alert tells every refusal that somebody knows of";

pub fn check(history: &History) -> Vec<Violation> {
    let mut violations = Vec::new();
    let mut published: BTreeMap<&str, u64> = BTreeMap::new();
    // When each was published that was refused because it cannot be.
    let mut refused: Vec<u64> = Vec::new();
    for record in history.records() {
        match &record.event {
            Event::Publish { id, .. } => drop(published.insert(id, record.at_us)),
            Event::Published { id, verdict: Verdict::Refused, reason } if reason == "VALIDATION_FAILED" => {
                refused.extend(published.get(id.as_str()));
            }
            Event::Alerted { name, of: Incident::SubmitRefused, from_us, counts, .. } => {
                let known = refused.iter().filter(|at_us| *at_us > from_us).count() as u64;
                let told: u64 = counts.iter().sum();
                if told < known {
                    let problem = format!("told of {told} refusals, and {known} are known");
                    violations.push(Violation { invariant: INVARIANT, about: name.clone(), problem });
                }
            }
            _ => {}
        }
    }
    violations
}

/// Histories that it must reject; see `super::story`.
#[cfg(test)]
pub(super) const BAD: &[&str] = &[
    "p publish 1 a breaks=kind\np published 1 refused why=VALIDATION_FAILED\na alerted refusals NONE of=refusals",
    "p publish 1 a\np published 1 refused why=VALIDATION_FAILED\np publish 2 a\np published 2 refused why=VALIDATION_FAILED\na alerted refusals 1 of=refusals",
    // One of two publishers.
    "p publish 1 a\nq publish 2 a\nq published 2 refused why=VALIDATION_FAILED\np published 1 refused why=VALIDATION_FAILED\na alerted refusals 1 of=refusals",
    // The second came when the alert was there.
    "p publish 1 a\np published 1 refused why=VALIDATION_FAILED\np publish 2 a\np published 2 refused why=VALIDATION_FAILED\na alerted refusals NONE of=refusals from=2500000",
    // One of two alerts.
    "p publish 1 a\np published 1 refused why=VALIDATION_FAILED\na alerted one 1 of=refusals\na alerted other NONE of=refusals",
];

#[cfg(test)]
mod tests {
    use super::super::{accepts, judge};
    use super::check;

    #[test]
    fn a_refusal_of_which_nothing_is_told_is_found() {
        assert_eq!(judge(check, super::BAD[1]), ["told of 1 refusals, and 2 are known"]);
        assert_eq!(judge(check, super::BAD[3]), ["told of 0 refusals, and 1 are known"]);
    }

    #[test]
    fn what_nobody_knows_of_may_be_told_or_not() {
        accepts(
            check,
            &[
                "p publish 1 a\np published 1 refused why=VALIDATION_FAILED\na alerted refusals 2,1 of=refusals",
                "p publish 1 a\np published 1 unknown\na alerted refusals NONE of=refusals",
                // For another reason, before there was an alert, and to others.
                "p publish 1 a\np published 1 refused why=NO_LEADER\na alerted refusals NONE of=refusals",
                "p publish 1 a\np published 1 refused why=VALIDATION_FAILED\na alerted refusals NONE of=refusals from=1500000",
                "p publish 1 a\np published 1 refused why=VALIDATION_FAILED\na alerted deaths NONE",
            ],
        );
    }
}
