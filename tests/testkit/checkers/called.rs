//! A call is answered with the end of the very package that it submitted: as watches told it, and with the result of
//! the completion that was accepted. Once its caller waits no more the package is cancelled, unless it had ended before.

use super::watched::watches;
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
                if let Some(open) = open_in_the_end(&records).filter(|_| was_taken(&records, record.at_us)) {
                    violation(format!("{} waits no more, and it is {open} in the end", record.who));
                }
                continue;
            };
            if !is_terminal(state) {
                violation(format!("{} was answered when it was {state}", record.who));
            }
            if state == "COMPLETED" && !is_accepted(&records, *fence, result) {
                violation(format!("{} was answered with `{result}` under fence {fence}", record.who));
            }
            for (watch, told) in watches.iter().filter(|(_, told)| told.covers(*revision)) {
                let mut changes = told.changes.iter().filter(|change| change.revision == *revision);
                if !changes.any(|change| change.key == key && change.state == state) {
                    let who = &record.who;
                    violation(format!(
                        "{who} was answered {state} from revision {revision} on, {watch} told otherwise"
                    ));
                }
            }
        }
    }
    violations
}

/// The cluster had confirmed the package by then.
fn was_taken(records: &[&Record], by_us: u64) -> bool {
    let confirms = |event: &Event| matches!(event, Event::Submitted { answer: Answer::Ok | Answer::Duplicate, .. });
    records.iter().any(|record| record.at_us <= by_us && confirms(&record.event))
}

/// The state in which the last read found it, unless it has ended.
fn open_in_the_end<'a>(records: &[&'a Record]) -> Option<&'a str> {
    records.iter().find_map(|record| match &record.event {
        Event::Read { state: Some(state), last: true, .. } if !is_terminal(state) => Some(state.as_str()),
        _ => None,
    })
}

/// A worker ended the lease with this result, if it is still known, and no other completion was accepted.
fn is_accepted(records: &[&Record], fence: u64, result: &str) -> bool {
    let made = records.iter().any(|record| match record.event {
        Event::End { fence: by, settlement: Settlement::Done, .. } => {
            by == fence && (result.is_empty() || result == format!("{}#{by}", record.who))
        }
        _ => false,
    });
    let other = records.iter().any(|record| match record.event {
        Event::Settled { fence: by, settlement: Settlement::Done, verdict: Verdict::Accepted, .. } => by != fence,
        _ => false,
    });
    made && !other
}

/// Histories that it must reject; see `super::story`.
#[cfg(test)]
pub(super) const BAD: &[&str] = &[
    "c submit 1\nc ok 1\nc called 1 LEASED #5 rev=5",
    // A result that nobody made, and one that was refused.
    "c submit 1\nw end 1 #5 done\nc called 1 COMPLETED #5 by=v#5 rev=6",
    "c submit 1\nw end 1 #5 done\nv end 1 #9 done\nv settled 1 #9 done accepted\nc called 1 COMPLETED #5 by=w#5 rev=10",
    // Another end, and the end of another.
    "c submit 1\nx watching 1\nx watched 1 LEASED DEAD #5 rev=6\nc called 1 CANCELLED rev=6",
    "c submit 1\nx watching 1\nx watched 2 READY CANCELLED rev=6\nc called 1 CANCELLED rev=6",
    // Nobody waits for it, and it is still to be worked on.
    "c submit 1\nc ok 1\nc called 1 NONE\nc last 1 READY",
];

#[cfg(test)]
mod tests {
    use super::super::{accepts, judge};
    use super::check;

    #[test]
    fn wrong_answers_and_forgotten_calls_are_found() {
        assert_eq!(judge(check, super::BAD[1]), ["c was answered with `v#5` under fence 5"]);
        assert_eq!(judge(check, super::BAD[4]), ["c was answered CANCELLED from revision 6 on, x told otherwise"]);
        assert_eq!(judge(check, super::BAD[5]), ["c waits no more, and it is READY in the end"]);
    }

    #[test]
    fn true_answers_are_accepted() {
        accepts(
            check,
            &[
                "c submit 1\nw end 1 #5 done\nw settled 1 #5 done accepted\nx watching 1\nx watched 1 LEASED COMPLETED #5 rev=6\nc called 1 COMPLETED #5 by=w#5 rev=6",
                // Its worker never heard that it was accepted; the watch was over.
                "c submit 1\nw end 1 #5 done\nx watching 1\nx upto 5\nc called 1 COMPLETED #5 by=w#5 rev=6",
                "c submit 1\nx watching 1\nx watched 1 LEASED DEAD #5 rev=6\nc called 1 DEAD #5 rev=6",
                "c submit 1\nc ok 1\nc called 1 NONE\nc last 1 CANCELLED",
                "c submit 1\nc ok 1\nc called 1 NONE\nc last 1 COMPLETED #5 by=w#5",
                // It may have come after its call was over.
                "c submit 1\nc unknown 1\nc called 1 NONE\nc last 1 READY",
            ],
        );
    }
}
