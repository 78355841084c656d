//! Checks that a package whose cancellation was accepted is never completed and never leaves CANCELLED.

use super::Violation;
use crate::history::{Event, History, Settlement, Verdict};

pub const INVARIANT: &str = "what was cancelled is not completed";

pub fn check(history: &History) -> Vec<Violation> {
    let mut violations = Vec::new();
    for (key, records) in history.packages() {
        let is_accepted = |event: &Event| matches!(event, Event::Cancelled { verdict: Verdict::Accepted, .. });
        if !records.iter().any(|record| is_accepted(&record.event)) {
            continue;
        }
        // A cancel after a completion is rejected, so the order of the records does not matter.
        let problem = records.iter().find_map(|record| match &record.event {
            Event::Settled { settlement: Settlement::Done, verdict: Verdict::Accepted, fence, .. } => {
                Some(format!("was cancelled, and {} completed it under fence {fence}", record.who))
            }
            Event::Read { state: Some(state), .. } if state == "COMPLETED" => {
                Some(format!("was cancelled, and {} read that it was completed", record.who))
            }
            Event::Watched { from, state, revision, .. } if from == "CANCELLED" || state == "COMPLETED" => {
                Some(format!("was cancelled, and went from {from} to {state} at revision {revision}"))
            }
            _ => None,
        });
        if let Some(problem) = problem {
            violations.push(Violation { invariant: INVARIANT, about: key.to_string(), problem });
        }
    }
    violations
}

#[cfg(test)]
pub(super) const BAD: &[&str] = &[
    "c cancel 1\nc cancelled 1 accepted\nw settled 1 #5 done accepted",
    "w settled 1 #5 done accepted\nc cancel 1\nc cancelled 1 accepted",
    "c cancel 1\nc cancelled 1 accepted\nc last 1 COMPLETED #5",
    "c cancel 1\nc cancelled 1 accepted\nx watched 1 CANCELLED READY rev=7",
    "c cancel 1\nc cancelled 1 accepted\nx watched 1 LEASED COMPLETED #5 rev=7",
    "c cancel 1\nc cancelled 1 unknown\nc cancel 1\nc cancelled 1 accepted\nr read 1 COMPLETED #5",
];

#[cfg(test)]
mod tests {
    use super::super::{accepts, problems};
    use super::check;

    #[test]
    fn a_completion_of_a_cancelled_package_is_found() {
        assert_eq!(problems(check, super::BAD[0]), ["was cancelled, and w completed it under fence 5"]);
        assert_eq!(problems(check, super::BAD[3]), ["was cancelled, and went from CANCELLED to READY at revision 7"]);
    }

    #[test]
    fn late_cancels_and_late_completions_may_be_rejected() {
        accepts(
            check,
            &[
                "w settled 1 #5 done accepted\nc cancel 1\nc cancelled 1 refused\nc last 1 COMPLETED #5",
                "c cancel 1\nc cancelled 1 unknown\nw settled 1 #5 done accepted",
                "w settled 1 #5 fail accepted\nc cancel 1\nc cancelled 1 accepted\nw settled 1 #9 done refused\nc last 1 CANCELLED #9",
                "c cancel 1\nc cancelled 1 accepted\nw settled 2 #5 done accepted",
            ],
        );
    }
}
