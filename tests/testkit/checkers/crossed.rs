//! An alert of a threshold tells how its queue stands: that it was crossed and that this is over, in turn, until nothing waits
//! any more; and each time what watches told of the queue then.

use super::Violation;
use super::watched::{Told, watches};
use crate::history::{Crossing, Event, History};

pub const INVARIANT: &str = "an alert of a threshold tells how its queue stands";

pub fn check(history: &History) -> Vec<Violation> {
    let mut violations = Vec::new();
    for record in history.records() {
        let Event::Crossed { name, queue, told } = &record.event else { continue };
        let mut violation = |problem| violations.push(Violation { invariant: INVARIANT, about: name.clone(), problem });
        for (place, crossing) in told.iter().enumerate() {
            let number = place + 1;
            if crossing.revision == 0 {
                violation(format!("its firing {number} is not there"));
            } else if crossing.raised != place.is_multiple_of(2) {
                violation(format!("its firing {number} is out of turn"));
            }
        }
        if !told.len().is_multiple_of(2) {
            violation("all has ended, and it does not tell so".to_owned());
        }
        for (watch, seen) in watches(history) {
            for Crossing { raised, ready, revision } in told.iter().filter(|one| seen.covers_all_to(one.revision)) {
                let there = ready_at(&seen, queue, *revision);
                // Who waits for long is there, too.
                if ready.map_or(*raised && there == 0, |ready| ready != there) {
                    let says = ready.map_or("some".to_owned(), |ready| ready.to_string());
                    violation(format!(
                        "told of {says} that wait at revision {revision}, and it were {there} ({watch})"
                    ));
                }
            }
        }
    }
    violations
}

/// So many packages of the queue were READY when this revision came.
fn ready_at(seen: &Told<'_>, queue: &str, revision: u64) -> u64 {
    let before = seen.changes.iter().filter(|change| change.revision < revision && change.key.queue == queue);
    let (mut came, mut went) = (0_u64, 0);
    for change in before {
        came += u64::from(change.state == "READY");
        went += u64::from(change.from == "READY");
    }
    came.saturating_sub(went)
}

/// Histories that it must reject; see `super::story`.
#[cfg(test)]
pub(super) const BAD: &[&str] = &[
    "a crossed deep +12@5",
    "a crossed deep +12@5,+13@8",
    "a crossed deep -3@5,+12@8",
    "a crossed deep +12@5,-@0",
    // Fewer waited, more did, and some of another queue.
    "x watching 1\nx watched 1 NONE READY rev=2\nx watched 2 NONE READY rev=3\nx watched 1 READY LEASED #4 rev=4\nx upto 9\na crossed deep +2@5,-1@7",
    "x watching 1\nx watched 1 NONE READY rev=2\nx watched 2 NONE READY rev=3\nx upto 9\na crossed deep +1@4,-2@7",
    "x watching 1\nx watched 1 NONE READY rev=2\nx watched other/2 NONE READY rev=3\nx upto 9\na crossed deep +2@4,-1@7",
    // Nothing waited for long, for nothing was there.
    "x watching 1\nx watched 1 NONE READY rev=2\nx watched 1 READY LEASED #3 rev=3\nx upto 9\na crossed long +@4,-@7",
];

#[cfg(test)]
mod tests {
    use super::super::{accepts, judge};
    use super::check;

    #[test]
    fn what_was_not_so_is_found() {
        assert_eq!(judge(check, super::BAD[0]), ["all has ended, and it does not tell so"]);
        assert_eq!(judge(check, super::BAD[1]), ["its firing 2 is out of turn"]);
        assert_eq!(judge(check, super::BAD[3]), ["its firing 2 is not there"]);
        assert_eq!(judge(check, super::BAD[4]), ["told of 2 that wait at revision 5, and it were 1 (x)"]);
        assert_eq!(judge(check, super::BAD[7]), ["told of some that wait at revision 4, and it were 0 (x)"]);
    }

    #[test]
    fn what_was_so_is_accepted() {
        accepts(
            check,
            &[
                "x watching 1\nx watched 1 NONE READY rev=2\nx watched 2 NONE READY rev=3\nx watched a/1 NONE READY rev=4\nx watched 1 READY LEASED #5 rev=5\nx upto 9\na crossed deep +2@4,-1@6",
                "x watching 1\nx watched 1 NONE READY rev=2\nx watched 1 READY LEASED #4 rev=4\nx upto 9\na crossed long +@3,-@5",
                "a crossed deep NONE",
                // The watch was over, or began late.
                "x watching 1\nx watched 1 NONE READY rev=2\na crossed deep +7@4,-1@6",
                "x watching 3\nx watched 1 NONE READY rev=4\nx upto 9\na crossed deep +7@5,-1@6",
            ],
        );
    }
}
