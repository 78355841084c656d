//! First in, first out among equals: of the packages of one queue and priority that wait since they came, the oldest is
//! leased first. Judged by what a watch told, in the order of the log; a package that was leased or scheduled once has no
//! place in this line any more.

use std::collections::{BTreeMap, BTreeSet};

use super::Violation;
use super::watched::watches;
use crate::history::History;

pub const INVARIANT: &str = "first in, first out among equals";

pub fn check(history: &History) -> Vec<Violation> {
    let mut violations = Vec::new();
    for (watch, told) in watches(history) {
        // By queue and priority: when they came.
        let mut lines: BTreeMap<(&str, u32), BTreeSet<u64>> = BTreeMap::new();
        let mut came = BTreeMap::new();
        for change in &told.changes {
            let line = lines.entry((&change.key.queue, change.priority)).or_default();
            if change.from.is_empty() && change.state == "READY" {
                line.insert(change.revision);
                came.insert(change.key, change.revision);
                continue;
            }
            let Some(came_at) = came.remove(change.key) else { continue };
            if change.state == "LEASED"
                && let Some(first) = line.first()
                && *first < came_at
            {
                let problem =
                    format!("came at revision {came_at} and was leased before what came at {first} ({watch})");
                violations.push(Violation { invariant: INVARIANT, about: change.key.to_string(), problem });
            }
            line.remove(&came_at);
        }
    }
    violations
}

/// Histories that it must reject; see `super::story`.
#[cfg(test)]
pub(super) const BAD: &[&str] = &[
    "x watched 1 NONE READY rev=3\nx watched 2 NONE READY rev=4\nx watched 2 READY LEASED #5 rev=5",
    "x watched 1 NONE READY rev=3 p=9\nx watched 2 NONE READY rev=4 p=9\nx watched 2 READY LEASED #5 rev=5 p=9",
    "x watched 1 NONE READY rev=3\nx watched 2 NONE READY rev=4\nx watched 3 NONE READY rev=5\nx watched 1 READY LEASED #6 rev=6\nx watched 3 READY LEASED #7 rev=7",
    "x watched 1 NONE READY rev=3\nx watched 2 NONE READY rev=4 p=1\nx watched 3 NONE READY rev=5\nx watched 3 READY LEASED #6 rev=6",
    "x watched 1 NONE READY rev=3\nx watched 2 NONE READY rev=4\nx watched 2 READY LEASED #5 rev=5\nx watched 1 READY LEASED #6 rev=6",
];

#[cfg(test)]
mod tests {
    use super::super::{accepts, judge};
    use super::check;

    #[test]
    fn who_jumps_the_line_is_found() {
        let problem = "came at revision 4 and was leased before what came at 3 (x)";
        assert_eq!(judge(check, super::BAD[0]), [problem]);
    }

    #[test]
    fn only_equals_wait_in_one_line() {
        accepts(
            check,
            &[
                "x watched 1 NONE READY rev=3\nx watched 2 NONE READY rev=4\nx watched 1 READY LEASED #5 rev=5\nx watched 2 READY LEASED #6 rev=6",
                "x watched 1 NONE READY rev=3\nx watched 2 NONE READY rev=4 p=9\nx watched 2 READY LEASED #5 rev=5 p=9",
                // The first was cancelled, or waits for its time.
                "x watched 1 NONE READY rev=3\nx watched 2 NONE READY rev=4\nx watched 1 READY CANCELLED rev=5\nx watched 2 READY LEASED #6 rev=6",
                "x watched 1 NONE SCHEDULED rev=3\nx watched 2 NONE READY rev=4\nx watched 2 READY LEASED #6 rev=6",
                // It was leased before, and given back.
                "x watched 1 NONE READY rev=3\nx watched 1 READY LEASED #4 rev=4\nx watched 1 LEASED READY #4 rev=5\nx watched 2 NONE READY rev=6\nx watched 2 READY LEASED #7 rev=7",
            ],
        );
    }
}
