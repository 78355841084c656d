//! Checks that a listener receives each publish once and in order while its stream lasts. Up to the last publish that it
//! received, it must not miss one that another listener or a watch saw.

use std::collections::{BTreeMap, BTreeSet};

use super::Violation;
use super::package_watches::watches;
use super::published::{copies, publishes};
use crate::history::{Event, History, Record};

pub const INVARIANT: &str = "who listens hears what is published once, in order";

/// What a listener received on one stream.
struct Stream<'a> {
    who: &'a str,
    /// The stream covers all publishes after this revision.
    since: u64,
    /// In order of arrival.
    heard: Vec<(u64, &'a str)>,
}

fn streams(history: &History) -> Vec<Stream<'_>> {
    let mut streams: Vec<Stream<'_>> = Vec::new();
    let mut latest: BTreeMap<&str, usize> = BTreeMap::new();
    for Record { who, event, .. } in history.records() {
        match event {
            Event::Listening { revision } => {
                latest.insert(who, streams.len());
                streams.push(Stream { who, since: *revision, heard: Vec::new() });
            }
            Event::Heard { id, revision } => {
                if let Some(stream) = latest.get(who.as_str()) {
                    streams[*stream].heard.push((*revision, id));
                }
            }
            _ => {}
        }
    }
    streams
}

pub fn check(history: &History) -> Vec<Violation> {
    let mut violations = Vec::new();
    let mut violation =
        |id: &str, problem| violations.push(Violation { invariant: INVARIANT, about: id.to_owned(), problem });
    let streams = streams(history);
    // The id and first observer of the publish at each revision. A publish has the revision of its last copy.
    let mut known: BTreeMap<u64, (&str, &str)> = BTreeMap::new();
    let publishes = publishes(history);
    for (watch, log) in watches(history) {
        for (id, places) in copies(&log, &publishes) {
            let last = places.last().filter(|_| places.len() == publishes[id].len());
            known.extend(last.map(|last| (log.changes[*last].revision, (id, watch))));
        }
    }
    for Stream { who, heard, .. } in &streams {
        let mut last = 0;
        for (revision, id) in heard {
            if *revision <= last {
                violation(id, format!("was received by {who} at revision {revision}, after revision {last}"));
            }
            last = last.max(*revision);
            let (other, by) = *known.entry(*revision).or_insert((*id, *who));
            if other != *id {
                violation(id, format!("was received by {who} at revision {revision}, where {by} saw {other}"));
            }
        }
    }
    for Stream { who, since, heard } in &streams {
        let revisions: BTreeSet<u64> = heard.iter().map(|(revision, _)| *revision).collect();
        let last = revisions.last().copied().unwrap_or_default();
        let missed = known.iter().filter(|(revision, _)| (since + 1..last).contains(revision));
        for (revision, (id, by)) in missed.filter(|(revision, _)| !revisions.contains(revision)) {
            let since = format!("listened from revision {since} on and received revision {last}");
            violation(id, format!("{who} {since}, but missed revision {revision}, which {by} saw"));
        }
    }
    violations
}

#[cfg(test)]
pub(super) const BAD: &[&str] = &[
    "l listening 1\nl heard 1 rev=5\nl heard 1 rev=5",
    "l listening 1\nl heard 2 rev=6\nl heard 1 rev=5",
    "l listening 1\nm listening 1\nl heard 1 rev=3\nl heard 2 rev=5\nl heard 3 rev=7\nm heard 1 rev=3\nm heard 3 rev=7",
    "p publish 1 a,b\nx watching 1\nx watched a/1 NONE READY rev=3\nx watched b/1 NONE READY rev=4\nl listening 1\nl heard 2 rev=9",
    "l listening 1\nm listening 1\nl heard 1 rev=3\nm heard 2 rev=3",
    "l listening 1\nl heard 1 rev=3\nl listening 4\nl heard 3 rev=7\nm listening 1\nm heard 1 rev=3\nm heard 2 rev=5\nm heard 3 rev=7",
];

#[cfg(test)]
mod tests {
    use super::super::{accepts, problems};
    use super::check;

    #[test]
    fn duplicate_and_missed_publishes_are_found() {
        assert_eq!(problems(check, super::BAD[0]), ["was received by l at revision 5, after revision 5"]);
        let missed = "m listened from revision 1 on and received revision 7, but missed revision 5, which l saw";
        assert_eq!(problems(check, super::BAD[2]), [missed]);
    }

    #[test]
    fn publishes_outside_a_stream_may_be_missed() {
        accepts(
            check,
            &[
                "p publish 1 a\nx watching 1\nx watched a/1 NONE READY rev=3\nl listening 1\nl heard 1 rev=3\nl heard 2 rev=5",
                // The stream broke, and the next node is behind.
                "l listening 1\nl heard 1 rev=3\nl heard 2 rev=5\nl listening 2\nl heard 1 rev=3\nm listening 4\nm heard 2 rev=5\nm heard 3 rev=6",
                // Publishes before the stream started, and ones that may still arrive.
                "m listening 1\nm heard 1 rev=3\nm heard 2 rev=5\nm heard 3 rev=7\nl listening 4\nl heard 2 rev=5",
            ],
        );
    }
}
