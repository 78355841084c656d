//! Checks that replicas have the same state hash at the same log index.

use std::collections::BTreeMap;

use super::Violation;
use crate::history::{Event, History};

pub const INVARIANT: &str = "nodes at one index have one state";

pub fn check(history: &History) -> Vec<Violation> {
    let mut violations = Vec::new();
    // The first node and hash recorded for each index.
    let mut first: BTreeMap<u64, (&str, &str)> = BTreeMap::new();
    for record in history.records() {
        let Event::State { node, index, hash, .. } = &record.event else { continue };
        let (other, known) = *first.entry(*index).or_insert((node, hash));
        if known != hash {
            let problem = format!("has the state {hash} at index {index}, and {other} has {known}");
            violations.push(Violation { invariant: INVARIANT, about: node.clone(), problem });
        }
    }
    violations
}

#[cfg(test)]
pub(super) const BAD: &[&str] = &[
    "t state node-1 ab at=5\nt state node-2 cd at=5",
    "t state node-1 ab at=5\nt state node-2 ab at=5\nt state node-3 cd at=5",
    // They agreed before.
    "t state node-1 ab at=5\nt state node-2 ab at=5\nt state node-1 cd at=9\nt state node-2 ef at=9",
    // They agree again later; a node disagrees with itself.
    "t state node-1 ab at=5\nt state node-2 cd at=5\nt state node-1 ef at=9\nt state node-2 ef at=9",
    "t state node-1 ab at=5\nt state node-1 cd at=5",
];

#[cfg(test)]
mod tests {
    use super::super::{accepts, problems};
    use super::check;

    #[test]
    fn diverged_states_are_found() {
        assert_eq!(problems(check, super::BAD[0]), ["has the state cd at index 5, and node-1 has ab"]);
        assert_eq!(problems(check, super::BAD[2]), ["has the state ef at index 9, and node-1 has cd"]);
    }

    #[test]
    fn states_at_different_indexes_may_differ() {
        accepts(
            check,
            &["t state node-1 ab at=5\nt state node-2 ab at=5\nt state node-1 cd at=7\nt state node-3 ef at=8"],
        );
    }
}
