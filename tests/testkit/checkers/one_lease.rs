//! Checks, from watches, that the leases of a package never overlap. Each begins after the previous one ended, has a higher
//! fence, and ends under that fence. A completed package has the fence of the accepted completion.

use std::collections::BTreeMap;

use super::Violation;
use super::package_watches::watches;
use crate::history::{Event, History, Key, Settlement, Verdict};

pub const INVARIANT: &str = "one lease at a time, in the order of the log";

#[derive(Default)]
struct Leases {
    current: Option<u64>,
    highest: u64,
}

pub fn check(history: &History) -> Vec<Violation> {
    let mut violations = Vec::new();
    let mut violation =
        |key: &Key, problem| violations.push(Violation { invariant: INVARIANT, about: key.to_string(), problem });
    let mut completions: BTreeMap<&Key, u64> = BTreeMap::new();
    for record in history.records() {
        if let Event::Settled { key, fence, settlement: Settlement::Done, verdict: Verdict::Accepted, .. } =
            &record.event
        {
            completions.insert(key, *fence);
        }
    }
    for (watch, log) in watches(history) {
        let mut packages: BTreeMap<&Key, Leases> = BTreeMap::new();
        for change in &log.changes {
            let (key, fence) = (change.key, change.fence);
            let leases = packages.entry(key).or_default();
            let current = leases.current.take();
            if change.state == "LEASED" {
                match current {
                    Some(current) if current != fence => {
                        violation(key, format!("lease {fence} began before lease {current} ended ({watch})"));
                    }
                    None if fence <= leases.highest => {
                        violation(key, format!("lease {fence} came after lease {} ({watch})", leases.highest));
                    }
                    _ => {}
                }
                *leases = Leases { current: Some(fence), highest: fence.max(leases.highest) };
                continue;
            }
            if let Some(current) = current.filter(|current| *current != fence) {
                violation(key, format!("lease {current} ended as lease {fence} ({watch})"));
            }
            let accepted = completions.get(key).filter(|_| change.state == "COMPLETED");
            if let Some(accepted) = accepted.filter(|accepted| **accepted != fence) {
                let problem = format!("was completed under fence {fence}, and {accepted} was accepted ({watch})");
                violation(key, problem);
            }
        }
    }
    violations
}

#[cfg(test)]
pub(super) const BAD: &[&str] = &[
    "x watched 1 READY LEASED #5 rev=5\nx watched 1 LEASED LEASED #7 rev=7",
    "x watched 1 READY LEASED #5 rev=5\nx watched 1 LEASED READY #5 rev=6\nx watched 1 READY LEASED #5 rev=7",
    "x watched 1 READY LEASED #5 rev=5\nx watched 1 LEASED READY #5 rev=6\nx watched 1 READY LEASED #4 rev=7",
    "x watched 1 READY LEASED #5 rev=5\nx watched 1 LEASED COMPLETED #9 rev=9",
    "x watched 1 READY LEASED #5 rev=5\nx watched 1 LEASED COMPLETED #5 rev=6\nw settled 1 #4 done accepted",
];

#[cfg(test)]
mod tests {
    use super::super::{accepts, problems};
    use super::check;

    #[test]
    fn two_leases_at_once_are_found() {
        assert_eq!(problems(check, super::BAD[0]), ["lease 7 began before lease 5 ended (x)"]);
        assert_eq!(problems(check, super::BAD[4]), ["was completed under fence 5, and 4 was accepted (x)"]);
    }

    #[test]
    fn consecutive_leases_are_accepted() {
        accepts(
            check,
            &[
                "x watched 1 READY LEASED #5 rev=5\nx watched 1 LEASED READY #5 rev=6\nx watched 1 READY LEASED #7 rev=7\nx watched 1 LEASED COMPLETED #7 rev=8\nw settled 1 #7 done accepted",
                "x watched 1 READY LEASED #5 rev=5\nx watched 2 READY LEASED #6 rev=6\nx watched 1 LEASED DEAD #5 rev=7\nx watched 1 DEAD READY #5 rev=8\nx watched 1 READY LEASED #9 rev=9",
                // Each watch is checked separately.
                "x watched 1 READY LEASED #5 rev=5\ny watched 1 READY LEASED #7 rev=7",
            ],
        );
    }
}
