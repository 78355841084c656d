//! Checks that no node's recount (`machine/queries/check.rs`) finds a wrong counter. Comparing replicas would miss that, because
//! they can all be wrong in the same way.

use super::Violation;
use crate::history::{Event, History};

pub const INVARIANT: &str = "counters equal a recount";

pub fn check(history: &History) -> Vec<Violation> {
    let mut violations = Vec::new();
    for record in history.records() {
        let Event::State { node, index, broken, .. } = &record.event else { continue };
        if !broken.is_empty() {
            let problem = format!("a recount at index {index} finds: {}", broken.join("; "));
            violations.push(Violation { invariant: INVARIANT, about: node.clone(), problem });
        }
    }
    violations
}

#[cfg(test)]
pub(super) const BAD: &[&str] = &[
    "t state node-1 ab at=5 broken=leased",
    // All agree.
    "t state node-1 ab at=5 broken=bytes\nt state node-2 ab at=5 broken=bytes\nt state node-3 ab at=5 broken=bytes",
    // A correct recount earlier, later or on another node does not excuse it.
    "t state node-1 ab at=5\nt state node-1 cd at=9 broken=ready",
    "t state node-1 ab at=5 broken=ready\nt state node-1 cd at=9",
    "t state node-1 ab at=5\nt state node-2 ab at=5 broken=fence",
];

#[cfg(test)]
mod tests {
    use super::super::{accepts, problems};
    use super::check;

    #[test]
    fn wrong_counters_are_found() {
        assert_eq!(problems(check, super::BAD[0]), ["a recount at index 5 finds: leased"]);
        assert_eq!(problems(check, super::BAD[1]).len(), 3);
    }

    #[test]
    fn differences_between_nodes_are_ignored() {
        accepts(check, &["t state node-1 ab at=5\nt state node-2 cd at=5"]);
    }
}
