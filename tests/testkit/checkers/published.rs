//! Checks, from watches, that a publish is atomic across its queues. Its copies must be consecutive changes. A rejected publish
//! has none, and a confirmed one has all.

use std::collections::BTreeMap;

use super::Violation;
use super::package_watches::{WatchLog, watches};
use crate::history::{Event, History, Verdict};

pub const INVARIANT: &str = "what is published is in all its queues, or in none";

/// The destination queues of each publish, by id.
pub(super) fn publishes(history: &History) -> BTreeMap<&str, &[String]> {
    let publish = history.records().iter().filter_map(|record| match &record.event {
        Event::Publish { id, queues, .. } => Some((id.as_str(), queues.as_slice())),
        _ => None,
    });
    publish.collect()
}

/// The positions of each publish's copies among a watch's changes, by id.
pub(super) fn copies<'a>(
    log: &WatchLog<'a>,
    publishes: &BTreeMap<&'a str, &[String]>,
) -> BTreeMap<&'a str, Vec<usize>> {
    let mut copies: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
    for (place, change) in log.changes.iter().enumerate().filter(|(_, change)| change.from.is_empty()) {
        let id = change.key.id.as_str();
        if publishes.get(id).is_some_and(|queues| queues.contains(&change.key.queue)) {
            copies.entry(id).or_default().push(place);
        }
    }
    copies
}

/// The outcomes of the attempts to publish one id.
#[derive(Default)]
struct Outcomes {
    calls: u64,
    refused: u64,
    confirmed_us: Option<u64>,
}

pub fn check(history: &History) -> Vec<Violation> {
    let mut violations = Vec::new();
    let mut violation =
        |id: &str, problem| violations.push(Violation { invariant: INVARIANT, about: id.to_owned(), problem });
    let mut outcomes: BTreeMap<&str, Outcomes> = BTreeMap::new();
    // The time and revision of each read. That revision includes every publish confirmed earlier.
    let mut reads: Vec<(u64, u64)> = Vec::new();
    for record in history.records() {
        match &record.event {
            Event::Publish { id, .. } => outcomes.entry(id).or_default().calls += 1,
            Event::Published { id, verdict: Verdict::Refused, .. } => outcomes.entry(id).or_default().refused += 1,
            Event::Published { id, verdict: Verdict::Accepted, .. } => {
                outcomes.entry(id).or_default().confirmed_us.get_or_insert(record.at_us);
            }
            Event::Read { as_of: as_of @ 1.., .. } => reads.push((record.earliest_us(), *as_of)),
            _ => {}
        }
    }
    reads.sort_unstable();
    let publishes = publishes(history);
    for (watch, log) in watches(history) {
        let copies = copies(&log, &publishes);
        for (id, queues) in &publishes {
            let outcomes = &outcomes[id];
            let Some((first, last)) = copies.get(id).and_then(|places| Some((*places.first()?, *places.last()?)))
            else {
                let read =
                    outcomes.confirmed_us.and_then(|at| reads.get(reads.partition_point(|(asked, _)| *asked <= at)));
                if let Some((_, as_of)) = read.filter(|(_, as_of)| log.covers_all_to(*as_of)) {
                    violation(id, format!("was confirmed, but has no copy at revision {as_of} ({watch})"));
                }
                continue;
            };
            let revision = log.changes[first].revision;
            if outcomes.refused == outcomes.calls {
                violation(id, format!("was refused, but exists from revision {revision} on ({watch})"));
            }
            let count = copies[id].len();
            let together = count == queues.len() && last - first == count - 1;
            // Other copies may be outside the range that the watch covers.
            let known = log.at_offset(first, -1).is_some() && log.at_offset(last, 1).is_some();
            if !together && known {
                let queues = queues.join(", ");
                violation(
                    id,
                    format!("reached {count} queues from revision {revision} on, not {queues} at once ({watch})"),
                );
            }
        }
    }
    violations
}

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
    use super::super::{accepts, problems};
    use super::check;

    #[test]
    fn partial_and_missing_publishes_are_found() {
        let problem = "reached 1 queues from revision 3 on, not a, b at once (x)";
        assert_eq!(problems(check, super::BAD[0]), [problem]);
        assert_eq!(problems(check, super::BAD[5]), ["was confirmed, but has no copy at revision 9 (x)"]);
    }

    #[test]
    fn all_or_none_is_accepted() {
        accepts(
            check,
            &[
                "p publish 1 a,b\np published 1 accepted\nc read 2 NONE asof=9\nx watching 1\nx watched a/1 NONE READY rev=3\nx watched b/1 NONE READY rev=4\nx upto 9",
                "p publish 1 a,b\np published 1 refused\nx watching 1\nx upto 9",
                "p publish 1 a,b\np published 1 unknown\nx watching 1\nx upto 9",
                // Rejected, and accepted on a retry.
                "p publish 1 a\np published 1 refused\np publish 1 a\np published 1 accepted\nx watching 1\nx watched a/1 NONE READY rev=3",
                // The watch started or ended between the copies.
                "p publish 1 a,b\nx watching 4\nx watched b/1 NONE READY rev=4\nx upto 9",
                "p publish 1 a,b\nx watching 1\nx watched a/1 NONE READY rev=3",
                // Read before it was confirmed.
                "p publish 1 a\nc read 2 NONE asof=9\np published 1 accepted\nx watching 1\nx upto 9",
            ],
        );
    }
}
