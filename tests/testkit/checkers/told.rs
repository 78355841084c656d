//! A watch of attributes tells every change, once, in order: its revisions grow, and between the first and the last that it
//! told, nothing is missing or different of which a client or another watch knows.

use std::collections::BTreeMap;

use super::Violation;
use crate::history::{Event, History, Record, Verdict};

pub const INVARIANT: &str = "a watch of attributes tells every change once, in order";

/// An attribute's name, and its value from a revision on; none: it was deleted.
type Value<'a> = (&'a str, Option<&'a str>);

pub fn check(history: &History) -> Vec<Violation> {
    let mut violations = Vec::new();
    let mut violation =
        |name: &str, problem| violations.push(Violation { invariant: INVARIANT, about: name.to_owned(), problem });
    let mut watches: BTreeMap<&str, BTreeMap<u64, Value<'_>>> = BTreeMap::new();
    // Who said first what happened at a revision, and what that is.
    let mut known: BTreeMap<u64, (&str, Value<'_>)> = BTreeMap::new();
    let mut asked: BTreeMap<(&str, &str), Option<&str>> = BTreeMap::new();
    for Record { who, event, .. } in history.records() {
        let (revision, value): (u64, Value<'_>) = match event {
            Event::Told { name, value, revision } => {
                let told = watches.entry(who).or_default();
                if let Some((last, _)) = told.last_key_value().filter(|(last, _)| *last >= revision) {
                    violation(name, format!("{who} told revision {revision} after revision {last}"));
                }
                told.insert(*revision, (name, value.as_deref()));
                (*revision, (name, value.as_deref()))
            }
            Event::Set { name, value, .. } => {
                asked.insert((who, name), value.as_deref());
                continue;
            }
            Event::WasSet { name, verdict: Verdict::Accepted, revision: revision @ 1.., .. } => {
                let Some(value) = asked.get(&(who.as_str(), name.as_str())) else { continue };
                (*revision, (name, *value))
            }
            Event::Got { name, value: Some(value), revision: revision @ 1.., .. } => (*revision, (name, Some(value))),
            _ => continue,
        };
        known.entry(revision).or_insert((who, value));
    }
    for (watch, told) in &watches {
        let (Some((first, _)), Some((last, _))) = (told.first_key_value(), told.last_key_value()) else { continue };
        for (revision, (who, value)) in known.range(first..=last) {
            if told.get(revision) != Some(value) {
                let says = told.get(revision).map_or("nothing".to_owned(), |told| format!("{told:?}"));
                violation(value.0, format!("{who} knows of {value:?} at revision {revision}, and {watch} told {says}"));
            }
        }
    }
    violations
}

/// Histories that it must reject; see `super::story`.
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
    use super::super::{accepts, judge};
    use super::check;

    #[test]
    fn what_a_watch_left_out_is_found() {
        assert_eq!(judge(check, super::BAD[1]), ["x told revision 3 after revision 4"]);
        let problem = r#"c knows of ("n", Some("2")) at revision 4, and x told nothing"#;
        assert_eq!(judge(check, super::BAD[3]), [problem]);
    }

    #[test]
    fn what_was_before_and_comes_after_is_not_asked_of_it() {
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
