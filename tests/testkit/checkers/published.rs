//! What is published is in all its queues or in none: its copies come in one step, one right after the other; of what was
//! refused there is none, and what was confirmed is there. Judged by what watches told.

use std::collections::BTreeMap;

use super::Violation;
use super::watched::{Told, watches};
use crate::history::{Event, History, Verdict};

pub const INVARIANT: &str = "what is published is in all its queues, or in none";

/// What was published, with the queues where it is to go.
pub(super) fn publishes(history: &History) -> BTreeMap<&str, &[String]> {
    let publish = history.records().iter().filter_map(|record| match &record.event {
        Event::Publish { id, queues, .. } => Some((id.as_str(), queues.as_slice())),
        _ => None,
    });
    publish.collect()
}

/// By id, the places of copies among the changes that a watch told.
pub(super) fn copies<'a>(told: &Told<'a>, publishes: &BTreeMap<&'a str, &[String]>) -> BTreeMap<&'a str, Vec<usize>> {
    let mut copies: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
    for (place, change) in told.changes.iter().enumerate().filter(|(_, change)| change.from.is_empty()) {
        let id = change.key.id.as_str();
        if publishes.get(id).is_some_and(|queues| queues.contains(&change.key.queue)) {
            copies.entry(id).or_default().push(place);
        }
    }
    copies
}

/// How the calls that published something were answered.
#[derive(Default)]
struct Answers {
    calls: u64,
    refused: u64,
    confirmed_us: Option<u64>,
}

pub fn check(history: &History) -> Vec<Violation> {
    let mut violations = Vec::new();
    let mut violation =
        |id: &str, problem| violations.push(Violation { invariant: INVARIANT, about: id.to_owned(), problem });
    let mut answers: BTreeMap<&str, Answers> = BTreeMap::new();
    // When the state was read, and its revision then: all that was confirmed before is in it.
    let mut reads: Vec<(u64, u64)> = Vec::new();
    for record in history.records() {
        match &record.event {
            Event::Publish { id, .. } => answers.entry(id).or_default().calls += 1,
            Event::Published { id, verdict: Verdict::Refused, .. } => answers.entry(id).or_default().refused += 1,
            Event::Published { id, verdict: Verdict::Accepted, .. } => {
                answers.entry(id).or_default().confirmed_us.get_or_insert(record.at_us);
            }
            Event::Read { as_of: as_of @ 1.., .. } => reads.push((record.tells_of_us(), *as_of)),
            _ => {}
        }
    }
    reads.sort_unstable();
    let publishes = publishes(history);
    for (watch, told) in watches(history) {
        let copies = copies(&told, &publishes);
        for (id, queues) in &publishes {
            let answers = &answers[id];
            let Some((first, last)) = copies.get(id).and_then(|places| Some((*places.first()?, *places.last()?)))
            else {
                let read =
                    answers.confirmed_us.and_then(|at| reads.get(reads.partition_point(|(asked, _)| *asked <= at)));
                if let Some((_, as_of)) = read.filter(|(_, as_of)| told.covers_all_to(*as_of)) {
                    violation(id, format!("was confirmed, and is nowhere at revision {as_of} ({watch})"));
                }
                continue;
            };
            let revision = told.changes[first].revision;
            if answers.refused == answers.calls {
                violation(id, format!("was refused, and is there from revision {revision} on ({watch})"));
            }
            let count = copies[id].len();
            let together = count == queues.len() && last - first == count - 1;
            // Others may lie beyond what the watch told.
            let known = told.beside(first, -1).is_some() && told.beside(last, 1).is_some();
            if !together && known {
                let queues = queues.join(", ");
                violation(
                    id,
                    format!("came to {count} queues from revision {revision} on, not to {queues} at once ({watch})"),
                );
            }
        }
    }
    violations
}

/// Histories that it must reject; see `super::story`.
#[cfg(test)]
pub(super) const BAD: &[&str] = &[
    "p publish 1 a,b\nx watching 1\nx watched a/1 NONE READY rev=3\nx upto 9",
    "p publish 1 a,b\nx watching 1\nx watched b/1 NONE READY rev=3\nx watched 2 NONE READY rev=4",
    "p publish 1 a,b\nx watching 1\nx watched a/1 NONE READY rev=3\nx watched 2 NONE READY rev=4\nx watched b/1 NONE READY rev=5\nx upto 9",
    "p publish 1 a,b,c\nx watching 1\nx watched a/1 NONE READY rev=3\nx watched b/1 NONE READY rev=4\nx upto 9",
    "p publish 1 a\np published 1 refused\nx watching 1\nx watched a/1 NONE READY rev=3",
    "p publish 1 a\np published 1 accepted\nc read 2 NONE asof=9\nx watching 1\nx upto 9",
];

#[cfg(test)]
mod tests {
    use super::super::{accepts, judge};
    use super::check;

    #[test]
    fn a_part_of_a_publish_is_found() {
        let problem = "came to 1 queues from revision 3 on, not to a, b at once (x)";
        assert_eq!(judge(check, super::BAD[0]), [problem]);
        assert_eq!(judge(check, super::BAD[5]), ["was confirmed, and is nowhere at revision 9 (x)"]);
    }

    #[test]
    fn all_or_none_is_accepted() {
        accepts(
            check,
            &[
                "p publish 1 a,b\np published 1 accepted\nc read 2 NONE asof=9\nx watching 1\nx watched a/1 NONE READY rev=3\nx watched b/1 NONE READY rev=4\nx upto 9",
                "p publish 1 a,b\np published 1 refused\nx watching 1\nx upto 9",
                "p publish 1 a,b\np published 1 unknown\nx watching 1\nx upto 9",
                // Refused, and taken when it was tried again.
                "p publish 1 a\np published 1 refused\np publish 1 a\np published 1 accepted\nx watching 1\nx watched a/1 NONE READY rev=3",
                // The watch began in between, or ended there.
                "p publish 1 a,b\nx watching 4\nx watched b/1 NONE READY rev=4\nx upto 9",
                "p publish 1 a,b\nx watching 1\nx watched a/1 NONE READY rev=3",
                // Read before it was confirmed.
                "p publish 1 a\nc read 2 NONE asof=9\np published 1 accepted\nx watching 1\nx upto 9",
            ],
        );
    }
}
