//! What an alert told adds up: each package that died since it stands is told of once, over all its firings. Judged by what
//! watches told. Of no alert a firing is missing.

use super::Violation;
use super::watched::watches;
use crate::history::{Event, History, Incident};

pub const INVARIANT: &str = "an alert tells every event, once";

pub fn check(history: &History) -> Vec<Violation> {
    let mut violations = Vec::new();
    for record in history.records() {
        let Event::Alerted { name, of, queue, since, as_of, counts, .. } = &record.event else { continue };
        let mut violation = |problem| violations.push(Violation { invariant: INVARIANT, about: name.clone(), problem });
        if let Some(missing) = counts.iter().position(|count| *count == 0) {
            violation(format!("its firing {} is not there", missing + 1));
            continue;
        }
        if *of != Incident::PackageDied {
            continue;
        }
        let told: u64 = counts.iter().sum();
        for (watch, seen) in watches(history) {
            let died = seen.changes.iter().filter(|change| {
                change.revision > *since
                    && change.state == "DEAD"
                    && change.from != "DEAD"
                    && change.key.queue == *queue
            });
            let died = died.count() as u64;
            // A watch that did not tell all knows of fewer.
            if died > told || (died < told && seen.covers_all_to(*as_of)) {
                violation(format!("told of {told} that died, and it were {died} ({watch})"));
            }
        }
    }
    violations
}

/// Histories that it must reject; see `super::story`.
#[cfg(test)]
pub(super) const BAD: &[&str] = &[
    "a alerted deaths 1 since=2\nx watching 1\nx watched 1 LEASED DEAD rev=3\nx watched 2 LEASED DEAD rev=4",
    "a alerted deaths NONE since=2\nx watching 1\nx watched 1 LEASED DEAD rev=3",
    "a alerted deaths 2 since=2 asof=5\nx watching 1\nx watched 1 LEASED DEAD rev=3\nx upto 9",
    "a alerted deaths 1 since=3 asof=5\nx watching 1\nx watched 1 LEASED DEAD rev=3\nx upto 9",
    "a alerted deaths 1 since=2 asof=5\nx watching 1\nx watched other/1 LEASED DEAD rev=3\nx upto 9",
    "a alerted deaths 1,0,1 since=2",
    "a alerted losses 1,0 of=losses",
];

#[cfg(test)]
mod tests {
    use super::super::{accepts, judge};
    use super::check;

    #[test]
    fn what_was_not_told_is_found() {
        assert_eq!(judge(check, super::BAD[0]), ["told of 1 that died, and it were 2 (x)"]);
        assert_eq!(judge(check, super::BAD[5]), ["its firing 2 is not there"]);
    }

    #[test]
    fn what_adds_up_is_accepted() {
        accepts(
            check,
            &[
                "a alerted deaths 1,2 since=2 asof=8\nx watching 1\nx watched 1 LEASED DEAD rev=3\nx watched 2 LEASED DEAD rev=4\nx watched 3 READY DEAD rev=5\nx upto 9",
                "a alerted deaths NONE since=2 asof=2\nx watching 1\nx watched 1 LEASED COMPLETED rev=3\nx upto 9",
                // It died before there was an alert.
                "a alerted deaths NONE since=4\nx watching 1\nx watched 1 LEASED DEAD rev=3\nx upto 9",
                // The watch ended early, or began late.
                "a alerted deaths 2 since=2 asof=8\nx watching 1\nx watched 1 LEASED DEAD rev=3",
                "a alerted deaths 2 since=2 asof=8\nx watching 4\nx watched 1 LEASED DEAD rev=4\nx upto 9",
                "a alerted losses 1 of=losses\nx watching 1\nx watched 1 LEASED DEAD rev=3\nx watched 2 LEASED DEAD rev=4\nx upto 9",
            ],
        );
    }
}
