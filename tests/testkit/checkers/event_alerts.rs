//! Checks that an alert counts each event once. No firing of any event alert may be missing. For an alert on dead packages, the
//! counts must add up to the deaths that watches reported since it was created.

use super::Violation;
use super::package_watches::watches;
use crate::history::{Event, History, Incident};

pub const INVARIANT: &str = "an alert tells every event, once";

pub fn check(history: &History) -> Vec<Violation> {
    let mut violations = Vec::new();
    for record in history.records() {
        let Event::Alerted { name, of, queue, since, as_of, counts, .. } = &record.event else { continue };
        let mut violation = |problem| violations.push(Violation { invariant: INVARIANT, about: name.clone(), problem });
        if let Some(missing) = counts.iter().position(|count| *count == 0) {
            violation(format!("firing {} is missing", missing + 1));
            continue;
        }
        if *of != Incident::PackageDied {
            continue;
        }
        let reported: u64 = counts.iter().sum();
        for (watch, seen) in watches(history) {
            let died = seen.changes.iter().filter(|change| {
                change.revision > *since
                    && change.state == "DEAD"
                    && change.from != "DEAD"
                    && change.key.queue == *queue
            });
            let died = died.count() as u64;
            // A watch with partial coverage sees fewer deaths.
            if died > reported || (died < reported && seen.covers_all_to(*as_of)) {
                violation(format!("reported {reported} dead packages instead of {died} ({watch})"));
            }
        }
    }
    violations
}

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
    use super::super::{accepts, problems};
    use super::check;

    #[test]
    fn wrong_counts_and_missing_firings_are_found() {
        assert_eq!(problems(check, super::BAD[0]), ["reported 1 dead packages instead of 2 (x)"]);
        assert_eq!(problems(check, super::BAD[5]), ["firing 2 is missing"]);
    }

    #[test]
    fn correct_counts_are_accepted() {
        accepts(
            check,
            &[
                "a alerted deaths 1,2 since=2 asof=8\nx watching 1\nx watched 1 LEASED DEAD rev=3\nx watched 2 LEASED DEAD rev=4\nx watched 3 READY DEAD rev=5\nx upto 9",
                "a alerted deaths NONE since=2 asof=2\nx watching 1\nx watched 1 LEASED COMPLETED rev=3\nx upto 9",
                // It died before the alert was created.
                "a alerted deaths NONE since=4\nx watching 1\nx watched 1 LEASED DEAD rev=3\nx upto 9",
                // The watch ended early, or began late.
                "a alerted deaths 2 since=2 asof=8\nx watching 1\nx watched 1 LEASED DEAD rev=3",
                "a alerted deaths 2 since=2 asof=8\nx watching 4\nx watched 1 LEASED DEAD rev=4\nx upto 9",
                "a alerted losses 1 of=losses\nx watching 1\nx watched 1 LEASED DEAD rev=3\nx watched 2 LEASED DEAD rev=4\nx upto 9",
            ],
        );
    }
}
