//! What a completion submits comes in its own step: all its children stand right before the end of their parent, in order,
//! and none stands elsewhere. Judged by what watches told.

use std::collections::BTreeMap;

use super::Violation;
use super::watched::watches;
use crate::history::{Event, History, Key, Settlement};

pub const INVARIANT: &str = "children come with their parent's completion, all or none";

pub fn check(history: &History) -> Vec<Violation> {
    let mut violations = Vec::new();
    let mut violation =
        |key: &Key, problem| violations.push(Violation { invariant: INVARIANT, about: key.to_string(), problem });
    // What the completion of each lease was to submit, and of which leases each child was to come.
    let mut planned: BTreeMap<(&Key, u64), &[Key]> = BTreeMap::new();
    let mut parents: BTreeMap<&Key, Vec<(&Key, u64)>> = BTreeMap::new();
    for record in history.records() {
        if let Event::End { key, fence, settlement: Settlement::Done, children } = &record.event {
            planned.insert((key, *fence), children);
            children.iter().for_each(|child| parents.entry(child).or_default().push((key, *fence)));
        }
    }
    for (watch, told) in watches(history) {
        for (place, change) in told.changes.iter().enumerate() {
            let revision = change.revision;
            let lease = (change.key, change.fence);
            let children = planned.get(&lease).filter(|_| change.state == "COMPLETED").copied().unwrap_or_default();
            for (back, child) in (1..).zip(children.iter().rev()) {
                let came = told.beside(place, -back);
                if came.is_some_and(|came| !came.is_some_and(|came| came.from.is_empty() && came.key == child)) {
                    violation(
                        child,
                        format!("did not come with {}, completed at revision {revision} ({watch})", lease.0),
                    );
                }
            }
            let leases = parents.get(change.key).filter(|_| change.from.is_empty()).map_or(&[][..], Vec::as_slice);
            let alone = |lease: &(&Key, u64)| {
                let siblings = planned[lease];
                let own = siblings.iter().position(|child| child == change.key).unwrap_or_default();
                let end = told.beside(place, (siblings.len() - own) as isize);
                end.is_some_and(|end| {
                    !end.is_some_and(|end| (end.key, end.fence) == *lease && end.state == "COMPLETED")
                })
            };
            if !leases.is_empty() && leases.iter().all(alone) {
                violation(change.key, format!("came at revision {revision} without its parent's completion ({watch})"));
            }
        }
    }
    violations
}

/// Histories that it must reject; see `super::story`. Children are `m/ID`.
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
    use super::super::{accepts, judge};
    use super::check;

    #[test]
    fn children_that_are_missing_or_alone_are_found() {
        assert_eq!(judge(check, super::BAD[0]), ["did not come with q/1, completed at revision 6 (x)"]);
        assert_eq!(judge(check, super::BAD[4]), ["came at revision 6 without its parent's completion (x)"]);
    }

    #[test]
    fn all_or_none_is_accepted() {
        accepts(
            check,
            &[
                "w end 1 #5 done makes=m/a,m/b\nx watching 1\nx watched m/a NONE READY rev=6\nx watched m/b NONE READY rev=7\nx watched 1 LEASED COMPLETED #5 rev=8",
                // Refused: another had the lease by then, and made its own.
                "w end 1 #5 done makes=m/a\nv end 1 #9 done makes=m/b\nx watching 1\nx watched m/b NONE READY rev=10\nx watched 1 LEASED COMPLETED #9 rev=11\nx upto 20",
                // The same child of either attempt.
                "w end 1 #5 done makes=m/a\nv end 1 #9 done makes=m/a\nx watching 1\nx watched m/a NONE READY rev=10\nx watched 1 LEASED COMPLETED #9 rev=11",
                // The watch began in between, or was over.
                "w end 1 #5 done makes=m/a\nx watching 7\nx watched 1 LEASED COMPLETED #5 rev=7",
                "w end 1 #5 done makes=m/a\nx watching 1\nx watched m/a NONE READY rev=6",
            ],
        );
    }
}
