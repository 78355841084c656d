//! Counters equal a recount: whenever a node counts again what its state holds, it finds what the state says
//! (`machine/queries/check.rs`). Nodes that agree with each other may all be wrong.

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

/// Histories that it must reject; see `super::story`.
#[cfg(test)]
pub(super) const BAD: &[&str] = &[
    "t state node-1 ab at=5 broken=leased",
    // All agree.
    "t state node-1 ab at=5 broken=bytes\nt state node-2 ab at=5 broken=bytes\nt state node-3 ab at=5 broken=bytes",
    // It was right before, or is later, or another is.
    "t state node-1 ab at=5\nt state node-1 cd at=9 broken=ready",
    "t state node-1 ab at=5 broken=ready\nt state node-1 cd at=9",
    "t state node-1 ab at=5\nt state node-2 ab at=5 broken=fence",
];

#[cfg(test)]
mod tests {
    use super::super::{accepts, judge};
    use super::check;

    #[test]
    fn wrong_counters_are_found() {
        assert_eq!(judge(check, super::BAD[0]), ["a recount at index 5 finds: leased"]);
        assert_eq!(judge(check, super::BAD[1]).len(), 3);
    }

    #[test]
    fn whether_nodes_agree_is_not_asked_here() {
        accepts(check, &["t state node-1 ab at=5\nt state node-2 cd at=5"]);
    }
}
