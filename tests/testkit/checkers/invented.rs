//! Nothing is invented: what is delivered, read or watched was submitted, by a call that was not refused; or it was published,
//! or made by a completion, or is a letter, or the firing of an alert.

use std::collections::BTreeSet;

use super::Violation;
use crate::history::{Answer, Event, History};

pub const INVARIANT: &str = "nothing is invented";

pub fn check(history: &History) -> Vec<Violation> {
    let mut violations = Vec::new();
    let ids = ids(history);
    for (key, records) in history.packages() {
        let submitted = records.iter().any(|record| matches!(record.event, Event::Submit { .. }));
        let made = !submitted && comes_of(&key.id, &ids);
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
                // A watch may tell of it before its client has written that it submits it.
                Event::Watched { .. } if submitted => continue,
                Event::Watched { .. } => "watched",
                Event::Delivered { .. } => "delivered",
                Event::Read { state: Some(_), .. } => "read",
                _ => continue,
            };
            if !made && submits == 0 {
                problem = Some(format!("was {seen} before anybody submitted it"));
            } else if !made && refused == submits {
                problem = Some(format!("was refused, and {seen}"));
            }
        }
        if let Some(problem) = problem {
            violations.push(Violation { invariant: INVARIANT, about: key.to_string(), problem });
        }
    }
    violations
}

/// The ids of all that somebody made.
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

/// It is one of these, or a letter or firing of such a one: the same id, perhaps with a number.
fn comes_of(id: &str, ids: &BTreeSet<&str>) -> bool {
    ids.contains(id) || id.match_indices('#').any(|(end, _)| ids.contains(&id[..end]))
}

/// Histories that it must reject; see `super::story`.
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
    use super::super::judge;
    use super::check;

    #[test]
    fn unknown_outcomes_may_come_true() {
        assert!(judge(check, "c submit 1\nc unknown 1\nw deliver 1 #5 attempt=1").is_empty());
        assert!(judge(check, "c submit 1\nw deliver 1 #5 attempt=1\nc ok 1").is_empty());
        assert!(judge(check, "c submit 1\nc refused 1\nc submit 1\nc ok 1\nw deliver 1 #5 attempt=1").is_empty());
        assert!(judge(check, "c read 1 NONE").is_empty());
        let made = "c submit 1\nx watched 1 NONE READY rev=3\nx watched a/1#7 NONE READY rev=4\np publish 2 b\nx watched b/2 NONE READY rev=5\nw end 1 #5 done makes=m/3\nx watched m/3 NONE READY rev=6";
        assert!(judge(check, made).is_empty());
    }
}
