//! Checks that a threshold alert matches its queue. It must alternate between raised and cleared, end cleared, and report the
//! number of READY packages that watches show at each firing.

use super::Violation;
use super::package_watches::{WatchLog, watches};
use crate::history::{Crossing, Event, History};

pub const INVARIANT: &str = "an alert of a threshold tells how its queue stands";

pub fn check(history: &History) -> Vec<Violation> {
    let mut violations = Vec::new();
    for record in history.records() {
        let Event::Crossed { name, queue, firings } = &record.event else { continue };
        let mut violation = |problem| violations.push(Violation { invariant: INVARIANT, about: name.clone(), problem });
        for (place, crossing) in firings.iter().enumerate() {
            let number = place + 1;
            if crossing.revision == 0 {
                violation(format!("firing {number} is missing"));
            } else if crossing.raised != place.is_multiple_of(2) {
                violation(format!("firing {number} does not alternate"));
            }
        }
        if !firings.len().is_multiple_of(2) {
            violation("is still raised at the end".to_owned());
        }
        for (watch, seen) in watches(history) {
            for Crossing { raised, ready, revision } in firings.iter().filter(|one| seen.covers_all_to(one.revision)) {
                let actual = ready_at(&seen, queue, *revision);
                // An age alert needs at least one READY package.
                if ready.map_or(*raised && actual == 0, |ready| ready != actual) {
                    let reported = ready.map_or("some".to_owned(), |ready| ready.to_string());
                    violation(format!(
                        "reported {reported} READY packages at revision {revision} instead of {actual} ({watch})"
                    ));
                }
            }
        }
    }
    violations
}

/// The number of READY packages in the queue just before this revision.
fn ready_at(seen: &WatchLog<'_>, queue: &str, revision: u64) -> u64 {
    let before = seen.changes.iter().filter(|change| change.revision < revision && change.key.queue == queue);
    let (mut entered, mut left) = (0_u64, 0);
    for change in before {
        entered += u64::from(change.state == "READY");
        left += u64::from(change.from == "READY");
    }
    entered.saturating_sub(left)
}

#[cfg(test)]
pub(super) const BAD: &[&str] = &[
    "a crossed deep +12@5",
    "a crossed deep +12@5,+13@8",
    "a crossed deep -3@5,+12@8",
    "a crossed deep +12@5,-@0",
    // Fewer were READY, more were READY, and one was in another queue.
    "x watching 1\nx watched 1 NONE READY rev=2\nx watched 2 NONE READY rev=3\nx watched 1 READY LEASED #4 rev=4\nx upto 9\na crossed deep +2@5,-1@7",
    "x watching 1\nx watched 1 NONE READY rev=2\nx watched 2 NONE READY rev=3\nx upto 9\na crossed deep +1@4,-2@7",
    "x watching 1\nx watched 1 NONE READY rev=2\nx watched other/2 NONE READY rev=3\nx upto 9\na crossed deep +2@4,-1@7",
    // An age alert on an empty queue.
    "x watching 1\nx watched 1 NONE READY rev=2\nx watched 1 READY LEASED #3 rev=3\nx upto 9\na crossed long +@4,-@7",
];

#[cfg(test)]
mod tests {
    use super::super::{accepts, problems};
    use super::check;

    #[test]
    fn wrong_firings_are_found() {
        assert_eq!(problems(check, super::BAD[0]), ["is still raised at the end"]);
        assert_eq!(problems(check, super::BAD[1]), ["firing 2 does not alternate"]);
        assert_eq!(problems(check, super::BAD[3]), ["firing 2 is missing"]);
        assert_eq!(problems(check, super::BAD[4]), ["reported 2 READY packages at revision 5 instead of 1 (x)"]);
        assert_eq!(problems(check, super::BAD[7]), ["reported some READY packages at revision 4 instead of 0 (x)"]);
    }

    #[test]
    fn correct_firings_are_accepted() {
        accepts(
            check,
            &[
                "x watching 1\nx watched 1 NONE READY rev=2\nx watched 2 NONE READY rev=3\nx watched a/1 NONE READY rev=4\nx watched 1 READY LEASED #5 rev=5\nx upto 9\na crossed deep +2@4,-1@6",
                "x watching 1\nx watched 1 NONE READY rev=2\nx watched 1 READY LEASED #4 rev=4\nx upto 9\na crossed long +@3,-@5",
                "a crossed deep NONE",
                // The watch ended early or started late.
                "x watching 1\nx watched 1 NONE READY rev=2\na crossed deep +7@4,-1@6",
                "x watching 3\nx watched 1 NONE READY rev=4\nx upto 9\na crossed deep +7@5,-1@6",
            ],
        );
    }
}
