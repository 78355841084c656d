//! Checks that an attribute watch reports every change once and in order. Its revisions must increase, and between its first and
//! last event it must agree with everything that clients and other watches saw.

use std::collections::BTreeMap;

use super::Violation;
use crate::history::{Event, History, Record, Verdict};

pub const INVARIANT: &str = "a watch of attributes tells every change once, in order";

/// An attribute's name and its new value, which is None for a deletion.
type Value<'a> = (&'a str, Option<&'a str>);

pub fn check(history: &History) -> Vec<Violation> {
    let mut violations = Vec::new();
    let mut violation =
        |name: &str, problem| violations.push(Violation { invariant: INVARIANT, about: name.to_owned(), problem });
    let mut watches: BTreeMap<&str, BTreeMap<u64, Value<'_>>> = BTreeMap::new();
    // The change at each revision, and its first observer.
    let mut known: BTreeMap<u64, (&str, Value<'_>)> = BTreeMap::new();
    let mut requested: BTreeMap<(&str, &str), Option<&str>> = BTreeMap::new();
    for Record { who, event, .. } in history.records() {
        let (revision, value): (u64, Value<'_>) = match event {
            Event::AttributeWatched { name, value, revision } => {
                let log = watches.entry(who).or_default();
                if let Some((last, _)) = log.last_key_value().filter(|(last, _)| *last >= revision) {
                    violation(name, format!("{who} reported revision {revision} after revision {last}"));
                }
                log.insert(*revision, (name, value.as_deref()));
                (*revision, (name, value.as_deref()))
            }
            Event::Set { name, value, .. } => {
                requested.insert((who, name), value.as_deref());
                continue;
            }
            Event::WasSet { name, verdict: Verdict::Accepted, revision: revision @ 1.., .. } => {
                let Some(value) = requested.get(&(who.as_str(), name.as_str())) else { continue };
                (*revision, (name, *value))
            }
            Event::Got { name, value: Some(value), revision: revision @ 1.., .. } => (*revision, (name, Some(value))),
            _ => continue,
        };
        known.entry(revision).or_insert((who, value));
    }
    for (watch, log) in &watches {
        let (Some((first, _)), Some((last, _))) = (log.first_key_value(), log.last_key_value()) else {
            continue;
        };
        for (revision, (who, value)) in known.range(first..=last) {
            if log.get(revision) != Some(value) {
                let actual = log.get(revision).map_or("nothing".to_owned(), |value| format!("{value:?}"));
                violation(value.0, format!("{who} saw {value:?} at revision {revision}, and {watch} saw {actual}"));
            }
        }
    }
    violations
}

#[cfg(test)]
pub(super) const BAD: &[&str] = &[
    "x told n 1 rev=3\nx told n 1 rev=3",
    "x told n 2 rev=4\nx told n 1 rev=3",
    "c set n 2 if=3\nc wasset n accepted rev=4\nx told n 1 rev=3\nx told n 3 rev=5",
    "c got n 2 rev=4\nx told n 1 rev=3\nx told n 3 rev=5",
    "x told n 1 rev=3\nx told n NONE rev=4\nx told n 3 rev=5\ny told n 1 rev=3\ny told n 3 rev=5",
    "c got n 7 rev=3\nx told n 1 rev=3",
    "x told n 1 rev=3\ny told m 1 rev=3",
];

#[cfg(test)]
mod tests {
    use super::super::{accepts, problems};
    use super::check;

    #[test]
    fn reordered_and_missing_changes_are_found() {
        assert_eq!(problems(check, super::BAD[1]), ["x reported revision 3 after revision 4"]);
        let problem = r#"c saw ("n", Some("2")) at revision 4, and x saw nothing"#;
        assert_eq!(problems(check, super::BAD[3]), [problem]);
    }

    #[test]
    fn changes_outside_the_watched_range_are_not_required() {
        accepts(
            check,
            &[
                "c set n 1\nc wasset n accepted rev=3\nx told n 1 rev=3\nx told n NONE rev=4\nc got n NONE\nx told n 2 rev=5",
                "c got n 1 rev=3\nc got n 9 rev=9\nx told n 2 rev=4\nx told n 3 rev=5",
                "c set n 1\nc wasset n unknown\nx told n 2 rev=4",
            ],
        );
    }
}
