//! Checks that no confirmed package is lost: every read after the confirmation must find it. Each confirmed package must also
//! have a final read, or a loss could go unnoticed.

use super::Violation;
use crate::history::{Answer, Event, History};

pub const INVARIANT: &str = "nothing confirmed is lost";
/// A requirement on the test, not on the cluster.
pub(super) const READ: &str = "everything confirmed is read at the end";

pub fn check(history: &History) -> Vec<Violation> {
    let mut violations = Vec::new();
    for (key, records) in history.packages() {
        let confirmed_at = records.iter().find_map(|record| match record.event {
            Event::Submitted { answer: Answer::Ok | Answer::Duplicate, .. } => Some(record.at_us),
            _ => None,
        });
        let Some(confirmed_at) = confirmed_at else { continue };
        let mut read_last = false;
        let mut gone = false;
        for record in records.iter().filter(|record| record.earliest_us() > confirmed_at) {
            if let Event::Read { state, last, .. } = &record.event {
                read_last |= last;
                gone |= state.is_none();
            }
        }
        let (invariant, problem) = match (gone, read_last) {
            (true, _) => (INVARIANT, "was confirmed, and a later read did not find it"),
            (false, false) => (READ, "was confirmed, but has no final read"),
            _ => continue,
        };
        violations.push(Violation { invariant, about: key.to_string(), problem: problem.to_owned() });
    }
    violations
}

#[cfg(test)]
pub(super) const BAD: &[&str] = &[
    "c submit 1\nc ok 1\nc last 1 NONE",
    "c submit 1\nc duplicate 1\nc read 1 NONE\nc last 1 READY",
    "c submit 1\nc ok 1\nc read 1 READY",
    "c submit 1\nc ok 1\nc read 1 COMPLETED\nc last 1 NONE",
    "c submit 1\nc unknown 1\nc submit 1\nc ok 1\nc last 1 NONE",
    "c submit 1\nc ok 1\nr read 1 NONE asked=2500000\nc last 1 READY",
];

#[cfg(test)]
mod tests {
    use super::super::problems;
    use super::check;

    #[test]
    fn a_read_asked_before_the_confirm_may_not_find_it() {
        let story = "c submit 1\nc ok 1\nr read 1 NONE asked=1500000\nc last 1 READY";
        assert!(problems(check, story).is_empty());
    }

    #[test]
    fn unconfirmed_packages_may_be_missing() {
        assert!(problems(check, "c submit 1\nc unknown 1\nc last 1 NONE").is_empty());
        assert!(problems(check, "c submit 1\nc refused 1").is_empty());
        assert!(problems(check, "c read 1 NONE\nc submit 1\nc ok 1\nc last 1 LEASED").is_empty());
    }
}
