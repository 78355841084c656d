//! An explanation is of its package as it was: its state is the one that watches told at that revision, and the reasons are
//! such as a package in that state may have.

use std::collections::BTreeMap;

use super::watched::watches;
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
            violation(key, format!("is {state}, for {reasons:?}"));
        }
    }
    for (watch, told) in watches(history) {
        // The states of each package, with the revisions from which on it had them.
        let mut states: BTreeMap<&Key, Vec<(u64, &str)>> = BTreeMap::new();
        for change in &told.changes {
            states.entry(change.key).or_default().push((change.revision, change.state));
        }
        for (key, state, _, revision) in explained.iter().filter(|(.., revision)| told.covers_all_to(*revision)) {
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

/// A package in this state may have the reason.
fn fits(state: &str, reason: &str) -> bool {
    match reason {
        "FINISHED" => is_terminal(state),
        "IN_HAND" | "PREFETCHED" => state == "LEASED",
        "BACKOFF" | "NOT_BEFORE" => state == "SCHEDULED",
        _ => state == "READY",
    }
}

/// Histories that it must reject; see `super::story`.
#[cfg(test)]
pub(super) const BAD: &[&str] = &[
    "c explained 1 READY FINISHED rev=5",
    "c explained 1 LEASED BEHIND,IN_HAND rev=5",
    "c explained 1 COMPLETED NONE rev=5",
    // Of the past, of the future, and of nothing.
    "x watching 1\nx watched 1 NONE READY rev=3\nx watched 1 READY LEASED #4 rev=4\nx upto 9\nc explained 1 READY NEXT rev=5",
    "x watching 1\nx watched 1 NONE READY rev=3\nx watched 1 READY LEASED #7 rev=7\nx upto 9\nc explained 1 LEASED IN_HAND rev=5",
    "x watching 1\nx watched 2 NONE READY rev=3\nx upto 9\nc explained 1 READY NEXT rev=5",
];

#[cfg(test)]
mod tests {
    use super::super::{accepts, judge};
    use super::check;

    #[test]
    fn what_was_not_so_is_found() {
        assert_eq!(judge(check, super::BAD[0]), [r#"is READY, for ["FINISHED"]"#]);
        assert_eq!(judge(check, super::BAD[3]), ["was explained as READY at revision 5, and was LEASED (x)"]);
    }

    #[test]
    fn what_was_so_is_accepted() {
        accepts(
            check,
            &[
                "x watching 1\nx watched 1 NONE READY rev=3\nc explained 1 READY QUEUE_PAUSED,BEHIND rev=4\nx watched 1 READY LEASED #5 rev=5\nc explained 1 LEASED PREFETCHED rev=5\nx upto 9",
                // The watch was over, or began late.
                "x watching 1\nx watched 1 NONE READY rev=3\nc explained 1 DEAD FINISHED rev=7",
                "x watching 4\nx watched 1 READY LEASED #7 rev=7\nx upto 9\nc explained 1 READY NEXT rev=5",
            ],
        );
    }
}
