//! Checks that every confirmed package is in a final state at the last read. Only for tests that let all work finish.

use super::{Violation, is_terminal};
use crate::history::{Event, History};

pub const INVARIANT: &str = "everything confirmed is finished at the end";

pub fn check(history: &History) -> Vec<Violation> {
    let confirmed = history.confirmed();
    let mut violations = Vec::new();
    for record in history.records() {
        if let Event::Read { key, state: Some(state), last: true, .. } = &record.event
            && confirmed.contains(key)
            && !is_terminal(state)
        {
            violations.push(Violation { invariant: INVARIANT, about: key.to_string(), problem: format!("is {state}") });
        }
    }
    violations
}

#[cfg(test)]
pub(super) const BAD: &[&str] = &[
    "c submit 1\nc ok 1\nc last 1 LEASED",
    "c submit 1\nc ok 1\nc last 1 READY",
    "c submit 1\nc ok 1\nc last 1 DELAYED",
    "c submit 1\nc unknown 1\nc submit 1\nc duplicate 1\nc last 1 LEASED",
    "c submit 1\nc ok 1\nc submit 2\nc ok 2\nc last 1 COMPLETED\nc last 2 READY",
];

#[cfg(test)]
mod tests {
    use super::super::problems;
    use super::check;

    #[test]
    fn unfinished_packages_are_found() {
        assert_eq!(problems(check, super::BAD[0]), ["is LEASED"]);
        assert!(problems(check, "c submit 1\nc ok 1\nc read 1 LEASED\nc last 1 DEAD").is_empty());
        assert!(problems(check, "c submit 1\nc unknown 1\nc last 1 READY").is_empty());
    }
}
