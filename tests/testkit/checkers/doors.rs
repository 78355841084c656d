//! What breaks a rule at a queue's door is never taken: nobody who publishes it is told so, and no watch tells of it.

use std::collections::BTreeMap;

use super::Violation;
use crate::history::{Event, History, Verdict};

pub const INVARIANT: &str = "what breaks a rule at the door is refused";

pub fn check(history: &History) -> Vec<Violation> {
    let barred = history.records().iter().filter_map(|record| match &record.event {
        Event::Publish { id, breaks, .. } if !breaks.is_empty() => Some((id.as_str(), breaks.as_str())),
        _ => None,
    });
    let barred: BTreeMap<&str, &str> = barred.collect();
    let mut violations = Vec::new();
    for record in history.records() {
        let (id, what) = match &record.event {
            Event::Published { id, verdict: Verdict::Accepted, .. } => (id, "was confirmed"),
            Event::Watched { key, from, .. } if from.is_empty() => (&key.id, "was watched"),
            _ => continue,
        };
        if let Some(rule) = barred.get(id.as_str()) {
            let problem = format!("breaks the rule `{rule}`, and {what}");
            violations.push(Violation { invariant: INVARIANT, about: id.clone(), problem });
        }
    }
    violations
}

/// Histories that it must reject; see `super::story`.
#[cfg(test)]
pub(super) const BAD: &[&str] = &[
    "p publish 1 a breaks=kind\np published 1 accepted",
    "p publish 1 a breaks=kind\np published 1 unknown\np publish 1 a breaks=kind\np published 1 accepted",
    "p publish 1 a,b breaks=schema\nx watching 1\nx watched a/1 NONE READY rev=3",
    "p publish 1 a,b breaks=label\np published 1 refused\nx watching 1\nx watched b/1 NONE READY rev=3",
    "p publish 1 a\np publish 2 a breaks=kind\np published 1 accepted\np published 2 accepted",
];

#[cfg(test)]
mod tests {
    use super::super::{accepts, judge};
    use super::check;

    #[test]
    fn what_should_have_been_refused_is_found() {
        assert_eq!(judge(check, super::BAD[0]), ["breaks the rule `kind`, and was confirmed"]);
        assert_eq!(judge(check, super::BAD[2]), ["breaks the rule `schema`, and was watched"]);
    }

    #[test]
    fn what_is_refused_or_breaks_no_rule_is_accepted() {
        accepts(
            check,
            &[
                "p publish 1 a breaks=kind\np published 1 refused",
                "p publish 1 a breaks=kind\np published 1 unknown\nx watching 1\nx upto 9",
                "p publish 1 a\np published 1 accepted\nx watching 1\nx watched a/1 NONE READY rev=3",
            ],
        );
    }
}
