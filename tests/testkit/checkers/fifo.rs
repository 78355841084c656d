//! Checks, from watches, that packages of one queue and priority are leased in submit order. This covers only packages that have
//! been READY since their creation.

use std::collections::{BTreeMap, BTreeSet};

use super::Violation;
use super::package_watches::watches;
use crate::history::History;

pub const INVARIANT: &str = "first in, first out among equals";

pub fn check(history: &History) -> Vec<Violation> {
    let mut violations = Vec::new();
    for (watch, log) in watches(history) {
        // The creation revisions of the waiting packages, by queue and priority.
        let mut queues: BTreeMap<(&str, u32), BTreeSet<u64>> = BTreeMap::new();
        let mut created = BTreeMap::new();
        for change in &log.changes {
            let waiting = queues.entry((&change.key.queue, change.priority)).or_default();
            if change.from.is_empty() && change.state == "READY" {
                waiting.insert(change.revision);
                created.insert(change.key, change.revision);
                continue;
            }
            let Some(created_at) = created.remove(change.key) else { continue };
            if change.state == "LEASED"
                && let Some(first) = waiting.first()
                && *first < created_at
            {
                let problem =
                    format!("was created at revision {created_at} and overtook the one from {first} ({watch})");
                violations.push(Violation { invariant: INVARIANT, about: change.key.to_string(), problem });
            }
            waiting.remove(&created_at);
        }
    }
    violations
}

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
    use super::super::{accepts, problems};
    use super::check;

    #[test]
    fn an_overtaking_package_is_found() {
        let problem = "was created at revision 4 and overtook the one from 3 (x)";
        assert_eq!(problems(check, super::BAD[0]), [problem]);
    }

    #[test]
    fn only_equivalent_packages_are_ordered() {
        accepts(
            check,
            &[
                "x watched 1 NONE READY rev=3\nx watched 2 NONE READY rev=4\nx watched 1 READY LEASED #5 rev=5\nx watched 2 READY LEASED #6 rev=6",
                "x watched 1 NONE READY rev=3\nx watched 2 NONE READY rev=4 p=9\nx watched 2 READY LEASED #5 rev=5 p=9",
                // The first was cancelled or is scheduled.
                "x watched 1 NONE READY rev=3\nx watched 2 NONE READY rev=4\nx watched 1 READY CANCELLED rev=5\nx watched 2 READY LEASED #6 rev=6",
                "x watched 1 NONE SCHEDULED rev=3\nx watched 2 NONE READY rev=4\nx watched 2 READY LEASED #6 rev=6",
                // The first was leased and released.
                "x watched 1 NONE READY rev=3\nx watched 1 READY LEASED #4 rev=4\nx watched 1 LEASED READY #4 rev=5\nx watched 2 NONE READY rev=6\nx watched 2 READY LEASED #7 rev=7",
            ],
        );
    }
}
