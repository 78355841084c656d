//! Checks, from watches, that children are created atomically with their parent's completion. They must all appear directly
//! before it, in order, and nowhere else.

use std::collections::BTreeMap;

use super::Violation;
use super::package_watches::watches;
use crate::history::{Event, History, Key, Settlement};

pub const INVARIANT: &str = "children come with their parent's completion, all or none";

pub fn check(history: &History) -> Vec<Violation> {
    let mut violations = Vec::new();
    let mut violation =
        |key: &Key, problem| violations.push(Violation { invariant: INVARIANT, about: key.to_string(), problem });
    // The children that each lease's completion submits, and the leases that submit each child.
    let mut planned: BTreeMap<(&Key, u64), &[Key]> = BTreeMap::new();
    let mut parents: BTreeMap<&Key, Vec<(&Key, u64)>> = BTreeMap::new();
    for record in history.records() {
        if let Event::End { key, fence, settlement: Settlement::Done, children } = &record.event {
            planned.insert((key, *fence), children);
            children.iter().for_each(|child| parents.entry(child).or_default().push((key, *fence)));
        }
    }
    for (watch, log) in watches(history) {
        for (place, change) in log.changes.iter().enumerate() {
            let revision = change.revision;
            let lease = (change.key, change.fence);
            let children = planned.get(&lease).filter(|_| change.state == "COMPLETED").copied().unwrap_or_default();
            for (back, child) in (1..).zip(children.iter().rev()) {
                let other = log.at_offset(place, -back);
                if other.is_some_and(|other| !other.is_some_and(|other| other.from.is_empty() && other.key == child)) {
                    violation(
                        child,
                        format!("was not created with {}, completed at revision {revision} ({watch})", lease.0),
                    );
                }
            }
            let leases = parents.get(change.key).filter(|_| change.from.is_empty()).map_or(&[][..], Vec::as_slice);
            let is_orphan = |lease: &(&Key, u64)| {
                let siblings = planned[lease];
                let own = siblings.iter().position(|child| child == change.key).unwrap_or_default();
                let end = log.at_offset(place, (siblings.len() - own) as isize);
                end.is_some_and(|end| {
                    !end.is_some_and(|end| (end.key, end.fence) == *lease && end.state == "COMPLETED")
                })
            };
            if !leases.is_empty() && leases.iter().all(is_orphan) {
                violation(change.key, format!("exists at revision {revision} without its parent completing ({watch})"));
            }
        }
    }
    violations
}

/// Children are `m/ID`.
#[cfg(test)]
pub(super) const BAD: &[&str] = &[
    "w end 1 #5 done makes=m/a\nx watching 1\nx watched 1 LEASED COMPLETED #5 rev=6\nx upto 9",
    "w end 1 #5 done makes=m/a,m/b\nx watching 1\nx watched m/a NONE READY rev=6\nx watched 1 LEASED COMPLETED #5 rev=7",
    "w end 1 #5 done makes=m/a,m/b\nx watching 1\nx watched m/b NONE READY rev=6\nx watched m/a NONE READY rev=7\nx watched 1 LEASED COMPLETED #5 rev=8",
    "w end 1 #5 done makes=m/a\nx watching 1\nx watched m/a NONE READY rev=6\nx watched 1 LEASED READY #5 rev=7",
    "w end 1 #5 done makes=m/a\nx watching 1\nx watched m/a NONE READY rev=6\nx upto 9",
    "w end 1 #5 done makes=m/a\nx watching 1\nx watched m/a NONE READY rev=6\nx watched 2 NONE READY rev=7\nx watched 1 LEASED COMPLETED #5 rev=8",
    "w end 1 #5 done makes=m/a\nv end 1 #9 done\nx watching 1\nx watched m/a NONE READY rev=6\nx watched 1 LEASED COMPLETED #9 rev=10",
];

#[cfg(test)]
mod tests {
    use super::super::{accepts, problems};
    use super::check;

    #[test]
    fn missing_and_orphaned_children_are_found() {
        assert_eq!(problems(check, super::BAD[0]), ["was not created with q/1, completed at revision 6 (x)"]);
        assert_eq!(problems(check, super::BAD[4]), ["exists at revision 6 without its parent completing (x)"]);
    }

    #[test]
    fn all_or_none_is_accepted() {
        accepts(
            check,
            &[
                "w end 1 #5 done makes=m/a,m/b\nx watching 1\nx watched m/a NONE READY rev=6\nx watched m/b NONE READY rev=7\nx watched 1 LEASED COMPLETED #5 rev=8",
                // The first completion was rejected, and the next lease created its own child.
                "w end 1 #5 done makes=m/a\nv end 1 #9 done makes=m/b\nx watching 1\nx watched m/b NONE READY rev=10\nx watched 1 LEASED COMPLETED #9 rev=11\nx upto 20",
                // Both attempts submit the same child.
                "w end 1 #5 done makes=m/a\nv end 1 #9 done makes=m/a\nx watching 1\nx watched m/a NONE READY rev=10\nx watched 1 LEASED COMPLETED #9 rev=11",
                // The watch started or ended between the two changes.
                "w end 1 #5 done makes=m/a\nx watching 7\nx watched 1 LEASED COMPLETED #5 rev=7",
                "w end 1 #5 done makes=m/a\nx watching 1\nx watched m/a NONE READY rev=6",
            ],
        );
    }
}
