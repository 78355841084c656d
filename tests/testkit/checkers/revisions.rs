//! Checks monotonic reads. A client's read that was sent after another returned must not show an older revision of the state or
//! of the package, whichever nodes serve them.

use std::collections::BTreeMap;

use super::Violation;
use crate::history::{Event, History, Key};

/// The time of each response, and the highest revision returned by then.
type Shown = Vec<(u64, u64)>;

pub const INVARIANT: &str = "what one reader is shown never goes back";

pub fn check(history: &History) -> Vec<Violation> {
    let mut violations = Vec::new();
    // By reader and package. None stands for the revision of the whole state.
    let mut shown: BTreeMap<(&str, Option<&Key>), Shown> = BTreeMap::new();
    for record in history.records() {
        let Event::Read { key, revision, as_of, .. } = &record.event else { continue };
        for (what, revision) in [(Some(key), *revision), (None, *as_of)].into_iter().filter(|(_, known)| *known > 0) {
            let answers = shown.entry((&record.who, what)).or_default();
            let before = answers.partition_point(|(at_us, _)| *at_us <= record.earliest_us());
            let known = before.checked_sub(1).map_or(0, |last| answers[last].1);
            if revision < known {
                let of = if what.is_some() { "as of" } else { "from a state of" };
                let problem = format!("was shown to {} {of} revision {revision}, after revision {known}", record.who);
                violations.push(Violation { invariant: INVARIANT, about: key.to_string(), problem });
            }
            let highest = answers.last().map_or(0, |(_, highest)| *highest);
            answers.push((record.at_us, highest.max(revision)));
        }
    }
    violations
}

#[cfg(test)]
pub(super) const BAD: &[&str] = &[
    "c read 1 READY rev=5\nc read 1 READY rev=4",
    "c read 1 LEASED #5 rev=5\nc last 1 READY rev=3",
    "c read 1 READY rev=5\nc read 2 READY rev=9\nc read 1 READY rev=3",
    "c read 1 READY rev=5\nc read 1 READY rev=7\nc read 1 READY rev=6",
    "c read 1 READY rev=5\nc read 1 LEASED #4 rev=4 asked=1500000",
    // Another package, from an older state.
    "c read 1 READY rev=5 asof=9\nc read 2 READY rev=3 asof=7",
];

#[cfg(test)]
mod tests {
    use super::super::{accepts, problems};
    use super::check;

    #[test]
    fn a_decreasing_revision_is_found() {
        assert_eq!(problems(check, super::BAD[3]), ["was shown to c as of revision 6, after revision 7"]);
        assert_eq!(problems(check, super::BAD[5]), ["was shown to c from a state of revision 7, after revision 9"]);
    }

    #[test]
    fn concurrent_reads_and_different_readers_may_differ() {
        accepts(
            check,
            &[
                "c read 1 READY rev=5\nc read 1 READY rev=5\nc last 1 COMPLETED #7 rev=9",
                // Sent before the first read returned.
                "c read 1 READY rev=5\nc read 1 READY rev=4 asked=500000",
                "c read 1 READY rev=5 asof=8\nd read 1 READY rev=4 asof=7\nc read 2 READY rev=3 asof=8",
                // The package was removed.
                "c read 1 COMPLETED #4 rev=5\nc last 1 NONE",
            ],
        );
    }
}
