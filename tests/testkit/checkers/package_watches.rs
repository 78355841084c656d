//! Checks that a package watch reports every change once and in order. Revisions must increase, and each change must start from
//! the package's previous state. Watches must agree with each other, and with the final states that reads returned.
//!
//! Other checkers use `watches` as their view of the order of the log.

use std::collections::BTreeMap;

use super::{Violation, is_terminal};
use crate::history::{Event, History, Key, Record};

pub const INVARIANT: &str = "a watch tells every change once, in order";

/// The changes that one watch reported.
#[derive(Default)]
pub(super) struct WatchLog<'a> {
    /// The first revision that it had to report, if known.
    from: Option<u64>,
    /// It has reported everything up to this revision.
    up_to: u64,
    /// In order of arrival.
    pub(super) changes: Vec<Change<'a>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Change<'a> {
    pub(super) key: &'a Key,
    pub(super) revision: u64,
    pub(super) from: &'a str,
    pub(super) state: &'a str,
    pub(super) fence: u64,
    pub(super) priority: u32,
}

impl<'a> WatchLog<'a> {
    /// Whether this revision is in the watched range.
    pub(super) fn covers(&self, revision: u64) -> bool {
        revision > 0 && self.from.is_some_and(|from| (from..=self.up_to).contains(&revision))
    }

    /// Whether the watch covers everything from the first revision to this one.
    pub(super) fn covers_all_to(&self, revision: u64) -> bool {
        self.from == Some(1) && self.up_to >= revision
    }

    /// The change at an offset from the one at `place`. `Some(None)` if there is certainly no such change, and None if it would
    /// be outside the watched range.
    pub(super) fn at_offset(&self, place: usize, by: isize) -> Option<Option<&Change<'a>>> {
        if let Some(change) = place.checked_add_signed(by).and_then(|place| self.changes.get(place)) {
            return Some(Some(change));
        }
        let (first, last) = (self.changes.first()?.revision, self.changes.last()?.revision);
        let known = if by < 0 { self.covers(first.saturating_sub(1)) } else { self.up_to > last };
        known.then_some(None)
    }
}

/// The watches of a history, by name.
pub(super) fn watches(history: &History) -> BTreeMap<&str, WatchLog<'_>> {
    let mut watches: BTreeMap<&str, WatchLog<'_>> = BTreeMap::new();
    for Record { who, event, .. } in history.records() {
        match event {
            Event::Watching { revision } => {
                watches.entry(who).or_default().from = (*revision > 0).then_some(*revision);
            }
            Event::WatchedUpTo { revision } => {
                let log = watches.entry(who).or_default();
                log.up_to = log.up_to.max(*revision);
            }
            Event::Watched { key, revision, from, state, fence, priority, .. } => {
                let log = watches.entry(who).or_default();
                // A watch without a start revision is known to cover only its first change onwards.
                log.from.get_or_insert(*revision);
                log.up_to = log.up_to.max(*revision);
                let (revision, fence, priority) = (*revision, *fence, *priority);
                log.changes.push(Change { key, revision, from, state, fence, priority });
            }
            _ => {}
        }
    }
    watches
}

pub fn check(history: &History) -> Vec<Violation> {
    let mut violations = Vec::new();
    let mut violation =
        |key: &Key, problem| violations.push(Violation { invariant: INVARIANT, about: key.to_string(), problem });
    let watches = watches(history);
    let mut first: BTreeMap<u64, (&str, Change<'_>)> = BTreeMap::new();
    for (watch, log) in &watches {
        let mut last = 0;
        let mut states: BTreeMap<&Key, &str> = BTreeMap::new();
        for change in &log.changes {
            let Change { key, revision, from, state, .. } = *change;
            if revision <= last {
                violation(key, format!("{watch} reported revision {revision} after revision {last}"));
            }
            last = last.max(revision);
            match states.insert(key, state) {
                Some(before) if before != from => {
                    violation(key, format!("{watch} reported the state {before}, and then a change from {from}"));
                }
                None if !from.is_empty() && log.from == Some(1) => {
                    violation(key, format!("{watch} reported a first change from {from}"));
                }
                _ => {}
            }
            let (other, before) = first.entry(revision).or_insert((watch, *change));
            if *before != *change {
                violation(key, format!("{watch} and {other} reported different changes as revision {revision}"));
            }
        }
    }
    for (watch, log) in &watches {
        let known: BTreeMap<u64, &Change<'_>> = log.changes.iter().map(|change| (change.revision, change)).collect();
        for (revision, (reporter, change)) in first.iter().filter(|(revision, _)| log.covers(**revision)) {
            if !known.contains_key(revision) {
                violation(change.key, format!("{reporter} reported revision {revision}, and {watch} did not"));
            }
        }
        for record in history.records() {
            if let Event::Read { key, state: Some(state), revision, .. } = &record.event
                && is_terminal(state)
                && log.covers(*revision)
                && known.get(revision).is_none_or(|change| (change.key, change.state) != (key, state))
            {
                violation(key, format!("was {state} from revision {revision} on, but {watch} reported otherwise"));
            }
        }
    }
    violations
}

#[cfg(test)]
pub(super) const BAD: &[&str] = &[
    "x watching 1\nx watched 1 NONE READY rev=3\nx watched 1 NONE READY rev=3",
    "x watching 1\nx watched 1 NONE READY rev=3\nx watched 2 NONE READY rev=2",
    "x watching 1\nx watched 1 NONE READY rev=3\nx watched 1 LEASED COMPLETED #4 rev=5",
    "x watching 1\nx watched 1 READY LEASED #4 rev=4",
    "x watching 1\nx watched 1 NONE READY rev=3\ny watching 1\ny watched 1 NONE SCHEDULED rev=3",
    "x watching 1\nx watched 1 NONE READY rev=3\ny watching 1\ny upto 9",
    "x watching 1\nx watched 1 NONE READY rev=3\nx upto 9\nc last 1 COMPLETED #4 rev=5",
    "x watching 1\nx upto 9\nc read 1 DEAD #4 rev=5",
];

#[cfg(test)]
mod tests {
    use super::super::{accepts, problems};
    use super::check;

    #[test]
    fn missing_changes_are_found() {
        assert_eq!(problems(check, super::BAD[5]), ["x reported revision 3, and y did not"]);
        assert_eq!(problems(check, super::BAD[7]), ["was DEAD from revision 5 on, but x reported otherwise"]);
    }

    #[test]
    fn changes_that_a_watch_need_not_report_are_not_required() {
        accepts(
            check,
            &[
                "x watching 1\nx watched 1 NONE READY rev=3\nx watched 1 READY LEASED #4 rev=4\nc last 1 COMPLETED #4 rev=5",
                // The watch has no start revision.
                "x watching 0\nx watched 1 READY LEASED #4 rev=4\nx watched 1 LEASED COMPLETED #4 rev=5\nc last 1 COMPLETED #4 rev=5",
                "x watching 1\nx watched 1 NONE READY rev=3\nx watched 2 NONE READY rev=6\ny watching 0\ny watched 2 NONE READY rev=6",
                // A lease that was extended.
                "x watching 1\nx watched 1 NONE READY rev=3\nx upto 9\nc read 1 LEASED #4 rev=7",
            ],
        );
    }
}
