//! Checks that every package that is delivered, read or watched has an origin: a submit that was not rejected, a publish, a
//! completion that created it as a child, a reply or forwarded result, or an alert's firing.

use std::collections::BTreeSet;

use super::Violation;
use crate::history::{Answer, Event, History};

pub const INVARIANT: &str = "nothing is invented";

pub fn check(history: &History) -> Vec<Violation> {
    let mut violations = Vec::new();
    let ids = ids(history);
    for (key, records) in history.packages() {
        let submitted = records.iter().any(|record| matches!(record.event, Event::Submit { .. }));
        let derived = !submitted && derives_from(&key.id, &ids);
        let (mut submits, mut refused) = (0, 0);
        let mut problem = None;
        for record in records {
            let seen = match &record.event {
                Event::Submit { .. } => {
                    submits += 1;
                    continue;
                }
                Event::Submitted { answer: Answer::Refused, .. } => {
                    refused += 1;
                    continue;
                }
                // A watch can report a package before the client has recorded its submit.
                Event::Watched { .. } if submitted => continue,
                Event::Watched { .. } => "watched",
                Event::Delivered { .. } => "delivered",
                Event::Read { state: Some(_), .. } => "read",
                _ => continue,
            };
            if !derived && submits == 0 {
                problem = Some(format!("was {seen} before it was submitted"));
            } else if !derived && refused == submits {
                problem = Some(format!("was refused, and {seen}"));
            }
        }
        if let Some(problem) = problem {
            violations.push(Violation { invariant: INVARIANT, about: key.to_string(), problem });
        }
    }
    violations
}

/// The ids of all submits, publishes, alerts and children.
fn ids(history: &History) -> BTreeSet<&str> {
    let mut ids = BTreeSet::new();
    for record in history.records() {
        match &record.event {
            Event::Submit { key, .. } => drop(ids.insert(key.id.as_str())),
            Event::Publish { id, .. } | Event::Alert { name: id } => drop(ids.insert(id.as_str())),
            Event::End { children, .. } => ids.extend(children.iter().map(|child| child.id.as_str())),
            _ => {}
        }
    }
    ids
}

/// Whether `id` is one of `ids`, or derives from one by a `#` suffix.
fn derives_from(id: &str, ids: &BTreeSet<&str>) -> bool {
    ids.contains(id) || id.match_indices('#').any(|(end, _)| ids.contains(&id[..end]))
}

#[cfg(test)]
pub(super) const BAD: &[&str] = &[
    "w deliver 1 #5 attempt=1",
    "c submit 1\nc refused 1\nw deliver 1 #5 attempt=1",
    "c submit 1\nc refused 1\nc last 1 READY",
    "c read 1 READY",
    "c submit 1\nc ok 1\nw deliver 2 #5 attempt=1",
    "w deliver 1 #5 attempt=1\nc submit 1\nc ok 1",
    "c submit 1\nc ok 1\nx watched 2 NONE READY rev=3",
];

#[cfg(test)]
mod tests {
    use super::super::problems;
    use super::check;

    #[test]
    fn a_submit_with_an_unknown_outcome_may_take_effect() {
        assert!(problems(check, "c submit 1\nc unknown 1\nw deliver 1 #5 attempt=1").is_empty());
        assert!(problems(check, "c submit 1\nw deliver 1 #5 attempt=1\nc ok 1").is_empty());
        assert!(problems(check, "c submit 1\nc refused 1\nc submit 1\nc ok 1\nw deliver 1 #5 attempt=1").is_empty());
        assert!(problems(check, "c read 1 NONE").is_empty());
        let derived = "c submit 1\nx watched 1 NONE READY rev=3\nx watched a/1#7 NONE READY rev=4\np publish 2 b\nx watched b/2 NONE READY rev=5\nw end 1 #5 done makes=m/3\nx watched m/3 NONE READY rev=6";
        assert!(problems(check, derived).is_empty());
    }
}
