//! A watch tells every change, once, in order: its revisions grow, each change of a package begins where the one before
//! ended, two watches tell the same of one revision, and what a read showed in its end was told by every watch that was
//! past it.

use std::collections::BTreeMap;

use super::{Violation, is_terminal};
use crate::history::{Event, History, Key, Record};

pub const INVARIANT: &str = "a watch tells every change once, in order";

/// What one watch told.
#[derive(Default)]
pub(super) struct Told<'a> {
    /// The first revision that it had to tell of. None: nobody knows.
    from: Option<u64>,
    /// All up to here was told.
    up_to: u64,
    /// In the order in which they came.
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

impl<'a> Told<'a> {
    /// It told all of this revision.
    pub(super) fn covers(&self, revision: u64) -> bool {
        revision > 0 && self.from.is_some_and(|from| (from..=self.up_to).contains(&revision))
    }

    /// It told all from the first revision to this one.
    pub(super) fn covers_all_to(&self, revision: u64) -> bool {
        self.from == Some(1) && self.up_to >= revision
    }

    /// The change that stands so many after the one at `place`, or before it; Some(None): there is none. None: this watch
    /// cannot tell, for it had not begun or was over.
    pub(super) fn beside(&self, place: usize, by: isize) -> Option<Option<&Change<'a>>> {
        if let Some(change) = place.checked_add_signed(by).and_then(|place| self.changes.get(place)) {
            return Some(Some(change));
        }
        let (first, last) = (self.changes.first()?.revision, self.changes.last()?.revision);
        let known = if by < 0 { self.covers(first.saturating_sub(1)) } else { self.up_to > last };
        known.then_some(None)
    }
}

/// The watches of a history, by name.
pub(super) fn watches(history: &History) -> BTreeMap<&str, Told<'_>> {
    let mut watches: BTreeMap<&str, Told<'_>> = BTreeMap::new();
    for Record { who, event, .. } in history.records() {
        match event {
            Event::Watching { revision } => {
                watches.entry(who).or_default().from = (*revision > 0).then_some(*revision);
            }
            Event::WatchedUpTo { revision } => {
                let told = watches.entry(who).or_default();
                told.up_to = told.up_to.max(*revision);
            }
            Event::Watched { key, revision, from, state, fence, priority, .. } => {
                let told = watches.entry(who).or_default();
                // Where it really began.
                told.from.get_or_insert(*revision);
                told.up_to = told.up_to.max(*revision);
                let (revision, fence, priority) = (*revision, *fence, *priority);
                told.changes.push(Change { key, revision, from, state, fence, priority });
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
    for (watch, told) in &watches {
        let mut last = 0;
        let mut states: BTreeMap<&Key, &str> = BTreeMap::new();
        for change in &told.changes {
            let Change { key, revision, from, state, .. } = *change;
            if revision <= last {
                violation(key, format!("{watch} told revision {revision} after revision {last}"));
            }
            last = last.max(revision);
            match states.insert(key, state) {
                Some(before) if before != from => {
                    violation(key, format!("{watch} told that it was {before}, and then that it went from {from}"));
                }
                None if !from.is_empty() && told.from == Some(1) => {
                    violation(key, format!("{watch} told first that it went from {from}"));
                }
                _ => {}
            }
            let (other, before) = first.entry(revision).or_insert((watch, *change));
            if *before != *change {
                violation(key, format!("{watch} and {other} told different changes as revision {revision}"));
            }
        }
    }
    for (watch, told) in &watches {
        let known: BTreeMap<u64, &Change<'_>> = told.changes.iter().map(|change| (change.revision, change)).collect();
        for (revision, (teller, change)) in first.iter().filter(|(revision, _)| told.covers(**revision)) {
            if !known.contains_key(revision) {
                violation(change.key, format!("{teller} told its revision {revision}, and {watch} did not"));
            }
        }
        for record in history.records() {
            if let Event::Read { key, state: Some(state), revision, .. } = &record.event
                && is_terminal(state)
                && told.covers(*revision)
                && known.get(revision).is_none_or(|change| (change.key, change.state) != (key, state))
            {
                violation(key, format!("was {state} from revision {revision} on, of which {watch} told otherwise"));
            }
        }
    }
    violations
}

/// Histories that it must reject; see `super::story`.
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
    use super::super::{accepts, judge};
    use super::check;

    #[test]
    fn what_a_watch_left_out_is_found() {
        assert_eq!(judge(check, super::BAD[5]), ["x told its revision 3, and y did not"]);
        assert_eq!(judge(check, super::BAD[7]), ["was DEAD from revision 5 on, of which x told otherwise"]);
    }

    #[test]
    fn what_a_watch_need_not_know_is_not_asked_of_it() {
        accepts(
            check,
            &[
                "x watching 1\nx watched 1 NONE READY rev=3\nx watched 1 READY LEASED #4 rev=4\nc last 1 COMPLETED #4 rev=5",
                // From now on.
                "x watching 0\nx watched 1 READY LEASED #4 rev=4\nx watched 1 LEASED COMPLETED #4 rev=5\nc last 1 COMPLETED #4 rev=5",
                "x watching 1\nx watched 1 NONE READY rev=3\nx watched 2 NONE READY rev=6\ny watching 0\ny watched 2 NONE READY rev=6",
                // A lease that was extended.
                "x watching 1\nx watched 1 NONE READY rev=3\nx upto 9\nc read 1 LEASED #4 rev=7",
            ],
        );
    }
}
