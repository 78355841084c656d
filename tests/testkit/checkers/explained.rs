//! Checks responses to `explain`. The state must be the one that watches reported at that revision, and each reason must be
//! possible in that state.

use std::collections::BTreeMap;

use super::package_watches::watches;
use super::{Violation, is_terminal};
use crate::history::{Event, History, Key};

pub const INVARIANT: &str = "an explanation is of the package as it was";

pub fn check(history: &History) -> Vec<Violation> {
    let mut violations = Vec::new();
    let mut violation =
        |key: &Key, problem| violations.push(Violation { invariant: INVARIANT, about: key.to_string(), problem });
    let explained = history.records().iter().filter_map(|record| match &record.event {
        Event::Explained { key, state, reasons, revision } => Some((key, state, reasons, *revision)),
        _ => None,
    });
    let explained: Vec<_> = explained.collect();
    for (key, state, reasons, _) in &explained {
        if reasons.is_empty() || !reasons.iter().all(|reason| fits(state, reason)) {
            violation(key, format!("is {state}, but has the reasons {reasons:?}"));
        }
    }
    for (watch, log) in watches(history) {
        // The states of each package, with the revision at which each began.
        let mut states: BTreeMap<&Key, Vec<(u64, &str)>> = BTreeMap::new();
        for change in &log.changes {
            states.entry(change.key).or_default().push((change.revision, change.state));
        }
        for (key, state, _, revision) in explained.iter().filter(|(.., revision)| log.covers_all_to(*revision)) {
            let states = states.get(key).map(Vec::as_slice).unwrap_or_default();
            let then = states[..states.partition_point(|(from, _)| from <= revision)].last();
            let then = then.map_or("not there", |(_, then)| *then);
            if then != state.as_str() {
                violation(key, format!("was explained as {state} at revision {revision}, and was {then} ({watch})"));
            }
        }
    }
    violations
}

/// Whether a package in this state can have this reason.
fn fits(state: &str, reason: &str) -> bool {
    match reason {
        "FINISHED" => is_terminal(state),
        "IN_HAND" | "PREFETCHED" => state == "LEASED",
        "BACKOFF" | "NOT_BEFORE" => state == "SCHEDULED",
        _ => state == "READY",
    }
}

#[cfg(test)]
pub(super) const BAD: &[&str] = &[
    "c explained 1 READY FINISHED rev=5",
    "c explained 1 LEASED BEHIND,IN_HAND rev=5",
    "c explained 1 COMPLETED NONE rev=5",
    // An earlier state, a later state, and a package that does not exist.
    "x watching 1\nx watched 1 NONE READY rev=3\nx watched 1 READY LEASED #4 rev=4\nx upto 9\nc explained 1 READY NEXT rev=5",
    "x watching 1\nx watched 1 NONE READY rev=3\nx watched 1 READY LEASED #7 rev=7\nx upto 9\nc explained 1 LEASED IN_HAND rev=5",
    "x watching 1\nx watched 2 NONE READY rev=3\nx upto 9\nc explained 1 READY NEXT rev=5",
];

#[cfg(test)]
mod tests {
    use super::super::{accepts, problems};
    use super::check;

    #[test]
    fn wrong_explanations_are_found() {
        assert_eq!(problems(check, super::BAD[0]), [r#"is READY, but has the reasons ["FINISHED"]"#]);
        assert_eq!(problems(check, super::BAD[3]), ["was explained as READY at revision 5, and was LEASED (x)"]);
    }

    #[test]
    fn correct_explanations_are_accepted() {
        accepts(
            check,
            &[
                "x watching 1\nx watched 1 NONE READY rev=3\nc explained 1 READY QUEUE_PAUSED,BEHIND rev=4\nx watched 1 READY LEASED #5 rev=5\nc explained 1 LEASED PREFETCHED rev=5\nx upto 9",
                // The watch ended early or started late.
                "x watching 1\nx watched 1 NONE READY rev=3\nc explained 1 DEAD FINISHED rev=7",
                "x watching 4\nx watched 1 READY LEASED #7 rev=7\nx upto 9\nc explained 1 READY NEXT rev=5",
            ],
        );
    }
}
