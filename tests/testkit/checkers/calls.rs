//! Checks that a request-reply call returns the final state of its own package, as watches reported it, with the result of the
//! accepted completion. If the caller stops waiting, the package must be cancelled unless it has already finished.

use super::package_watches::watches;
use super::{Violation, is_terminal};
use crate::history::{Answer, Event, History, Record, Settlement, Verdict};

pub const INVARIANT: &str = "a call is answered with the end of its package, or ends it";

pub fn check(history: &History) -> Vec<Violation> {
    let mut violations = Vec::new();
    let watches = watches(history);
    for (key, records) in history.packages() {
        let mut violation =
            |problem| violations.push(Violation { invariant: INVARIANT, about: key.to_string(), problem });
        for record in &records {
            let Event::Called { state, fence, result, revision, .. } = &record.event else { continue };
            let Some(state) = state else {
                if let Some(open) = unfinished_state(&records).filter(|_| was_confirmed(&records, record.at_us)) {
                    violation(format!("{} stopped waiting, but the package is {open} at the end", record.who));
                }
                continue;
            };
            if !is_terminal(state) {
                violation(format!("{} received the unfinished state {state}", record.who));
            }
            if state == "COMPLETED" && !is_accepted(&records, *fence, result) {
                violation(format!("{} received the wrong result `{result}` under fence {fence}", record.who));
            }
            for (watch, log) in watches.iter().filter(|(_, log)| log.covers(*revision)) {
                let mut changes = log.changes.iter().filter(|change| change.revision == *revision);
                if !changes.any(|change| change.key == key && change.state == state) {
                    let who = &record.who;
                    violation(format!("{who} received {state} at revision {revision}, but {watch} reported otherwise"));
                }
            }
        }
    }
    violations
}

/// Whether the submit was confirmed by this time.
fn was_confirmed(records: &[&Record], by_us: u64) -> bool {
    let confirms = |event: &Event| matches!(event, Event::Submitted { answer: Answer::Ok | Answer::Duplicate, .. });
    records.iter().any(|record| record.at_us <= by_us && confirms(&record.event))
}

/// The package's state at the final read, if it is unfinished.
fn unfinished_state<'a>(records: &[&'a Record]) -> Option<&'a str> {
    records.iter().find_map(|record| match &record.event {
        Event::Read { state: Some(state), last: true, .. } if !is_terminal(state) => Some(state.as_str()),
        _ => None,
    })
}

/// Whether a worker completed this lease with this result (if it is still stored), and no other completion was accepted.
fn is_accepted(records: &[&Record], fence: u64, result: &str) -> bool {
    let returned = records.iter().any(|record| match record.event {
        Event::End { fence: by, settlement: Settlement::Done, .. } => {
            by == fence && (result.is_empty() || result == format!("{}#{by}", record.who))
        }
        _ => false,
    });
    let other = records.iter().any(|record| match record.event {
        Event::Settled { fence: by, settlement: Settlement::Done, verdict: Verdict::Accepted, .. } => by != fence,
        _ => false,
    });
    returned && !other
}

#[cfg(test)]
pub(super) const BAD: &[&str] = &[
    "c submit 1\nc ok 1\nc called 1 LEASED #5 rev=5",
    // A result that no worker returned, and one that was rejected.
    "c submit 1\nw end 1 #5 done\nc called 1 COMPLETED #5 by=v#5 rev=6",
    "c submit 1\nw end 1 #5 done\nv end 1 #9 done\nv settled 1 #9 done accepted\nc called 1 COMPLETED #5 by=w#5 rev=10",
    // Another final state, and another package's final state.
    "c submit 1\nx watching 1\nx watched 1 LEASED DEAD #5 rev=6\nc called 1 CANCELLED rev=6",
    "c submit 1\nx watching 1\nx watched 2 READY CANCELLED rev=6\nc called 1 CANCELLED rev=6",
    // The caller stopped waiting, but the package is still queued.
    "c submit 1\nc ok 1\nc called 1 NONE\nc last 1 READY",
];

#[cfg(test)]
mod tests {
    use super::super::{accepts, problems};
    use super::check;

    #[test]
    fn wrong_results_and_uncancelled_calls_are_found() {
        assert_eq!(problems(check, super::BAD[1]), ["c received the wrong result `v#5` under fence 5"]);
        assert_eq!(problems(check, super::BAD[4]), ["c received CANCELLED at revision 6, but x reported otherwise"]);
        assert_eq!(problems(check, super::BAD[5]), ["c stopped waiting, but the package is READY at the end"]);
    }

    #[test]
    fn correct_results_are_accepted() {
        accepts(
            check,
            &[
                "c submit 1\nw end 1 #5 done\nw settled 1 #5 done accepted\nx watching 1\nx watched 1 LEASED COMPLETED #5 rev=6\nc called 1 COMPLETED #5 by=w#5 rev=6",
                // The worker never received the response, and the watch had ended.
                "c submit 1\nw end 1 #5 done\nx watching 1\nx upto 5\nc called 1 COMPLETED #5 by=w#5 rev=6",
                "c submit 1\nx watching 1\nx watched 1 LEASED DEAD #5 rev=6\nc called 1 DEAD #5 rev=6",
                "c submit 1\nc ok 1\nc called 1 NONE\nc last 1 CANCELLED",
                "c submit 1\nc ok 1\nc called 1 NONE\nc last 1 COMPLETED #5 by=w#5",
                // The submit may have arrived after the call ended.
                "c submit 1\nc unknown 1\nc called 1 NONE\nc last 1 READY",
            ],
        );
    }
}
