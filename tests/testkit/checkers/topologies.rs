//! Checks that topologies are applied atomically. Each read must show all parts of the latest topology applied by its revision,
//! and none of another. A rejected topology never appears, and revisions increase.

use std::collections::{BTreeMap, BTreeSet};

use super::Violation;
use super::linearizable::MARGIN_US;
use crate::history::{Event, History, Record, Verdict};

pub const INVARIANT: &str = "what is declared is there as a whole, or not at all";

struct Apply<'a> {
    parts: &'a BTreeSet<String>,
    asked_us: u64,
    refused: bool,
    /// The revision at which it took effect, or 0 if unknown.
    revision: u64,
}

/// By the topology's id.
type Applies<'a> = BTreeMap<&'a str, Apply<'a>>;

pub fn check(history: &History) -> Vec<Violation> {
    let applies = applies(history);
    let mut violations = Vec::new();
    let mut violation =
        |who: &str, problem| violations.push(Violation { invariant: INVARIANT, about: who.to_owned(), problem });
    // The time of each response, and the highest revision returned by then.
    let mut returned: Vec<(u64, u64)> = Vec::new();
    for record in history.records() {
        let (asked_us, revision, least) = match &record.event {
            Event::Applied { id, revision: revision @ 1.., .. } => {
                let Some(apply) = applies.get(id.as_str()) else { continue };
                (apply.asked_us, *revision, revision - 1)
            }
            Event::Declared { parts, revision, .. } => {
                if let Some(problem) = check_read(&applies, parts, *revision) {
                    violation(&record.who, problem);
                }
                (record.earliest_us(), *revision, *revision)
            }
            _ => continue,
        };
        let before = returned[..returned.partition_point(|(at_us, _)| at_us + MARGIN_US < asked_us)].last();
        if let Some((_, before)) = before.filter(|(_, before)| *before > least) {
            violation(&record.who, format!("received revision {revision}, when revision {before} was known"));
        }
        let latest = returned.last().map_or(revision, |(_, latest)| revision.max(*latest));
        returned.push((record.at_us, latest));
    }
    violations
}

fn applies(history: &History) -> Applies<'_> {
    let mut applies = Applies::new();
    for Record { at_us, event, .. } in history.records() {
        match event {
            Event::Apply { id, parts } => {
                applies.insert(id, Apply { parts, asked_us: *at_us, refused: false, revision: 0 });
            }
            Event::Applied { id, verdict, revision, .. } => {
                if let Some(apply) = applies.get_mut(id.as_str()) {
                    apply.refused = *verdict == Verdict::Refused;
                    apply.revision = *revision;
                }
            }
            _ => {}
        }
    }
    applies
}

/// Checks the parts that were read at this revision.
fn check_read(applies: &Applies<'_>, parts: &BTreeMap<String, String>, revision: u64) -> Option<String> {
    let by_then = applies.iter().filter(|(_, apply)| (1..=revision).contains(&apply.revision));
    let latest = by_then.max_by_key(|(_, apply)| apply.revision);
    let Some(id) = parts.values().next() else {
        return latest.map(|(latest, _)| format!("nothing existed at revision {revision}, after {latest}"));
    };
    let Some(apply) = applies.get(id.as_str()) else {
        return Some(format!("{id} existed at revision {revision}, but was never applied"));
    };
    if parts.values().any(|other| other != id) || !parts.keys().eq(apply.parts) {
        return Some(format!("{id} was partly applied at revision {revision}: {parts:?}"));
    }
    if apply.refused || apply.revision > revision {
        return Some(format!("{id} existed at revision {revision}, but was rejected or applied later"));
    }
    // An apply whose response was lost may have taken effect at any revision.
    let (latest, _) = latest.filter(|(_, latest)| (1..latest.revision).contains(&apply.revision))?;
    Some(format!("{id} existed at revision {revision}, after {latest}"))
}

#[cfg(test)]
pub(super) const BAD: &[&str] = &[
    // A missing part, a mixture of two topologies, and a part that should have been pruned.
    "d apply m one,two\nd declared one=m rev=3",
    "d apply m one,two\nd apply n one,two\nd declared one=m,two=n rev=4",
    "d apply m one,two\nd applied m accepted rev=3\nd apply n one\nd applied n accepted rev=5\nd declared one=n,two=m rev=5",
    // Rejected, never applied, and visible too early.
    "d apply m one\nd applied m refused\nd declared one=m rev=3",
    "d declared one=m rev=3",
    "d apply m one\ne declared one=m rev=3\nd applied m accepted rev=4",
    // The topology disappears, or an older one returns.
    "d apply m one\nd applied m accepted rev=3\nd declared NONE rev=4",
    "d apply m one\nd applied m accepted rev=3\nd apply n one\nd applied n accepted rev=5\nd declared one=m rev=6",
    // A stale revision.
    "d apply m one\nd applied m accepted rev=5\ne apply n one\ne applied n accepted rev=4",
    "d apply m one\nd applied m accepted rev=5\ne declared NONE rev=4",
];

#[cfg(test)]
mod tests {
    use super::super::{accepts, problems};
    use super::check;

    #[test]
    fn partial_and_stale_topologies_are_found() {
        assert_eq!(problems(check, super::BAD[0]), [r#"m was partly applied at revision 3: {"one": "m"}"#]);
        assert_eq!(problems(check, super::BAD[7]), ["m existed at revision 6, after n"]);
        assert_eq!(problems(check, super::BAD[9]), ["received revision 4, when revision 5 was known"]);
    }

    #[test]
    fn whole_topologies_are_accepted() {
        accepts(
            check,
            &[
                "d declared NONE rev=1\nd apply m one,two\nd applied m accepted rev=3\nd declared one=m,two=m rev=3\ne apply n one\ne applied n accepted rev=6\nd declared one=n rev=9",
                // The first apply's response was lost, and it took effect after the second.
                "d apply m one\nd applied m unknown\nd apply n one\nd applied n accepted rev=5\nd declared one=m rev=6",
                // The read was sent before the apply returned.
                "d apply m one\nd applied m accepted rev=5\ne declared NONE rev=4 asked=1500000",
                "d apply m one\nd applied m refused\nd declared NONE rev=4",
            ],
        );
    }
}
