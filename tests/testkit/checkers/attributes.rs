//! What clients see of an attribute is linearizable: sets, deletions and reads can be put in an order of effects, each between
//! its call and its answer, in which who named a revision found the attribute at it, and revisions grow.

use std::collections::BTreeMap;

use super::Violation;
use super::linearizable::MARGIN_US;
use super::linearizable::search::{Call, Found, Model, search};
use crate::history::{Event, History, Record, Verdict};

pub const INVARIANT: &str = "an attribute is linearizable";

pub fn check(history: &History) -> Vec<Violation> {
    let of = |(name, found, calls): (&str, Found, Vec<Call<Op>>)| {
        let problem = format!("no order of these explains them: {calls:?}");
        (found == Found::None).then_some(Violation { invariant: INVARIANT, about: name.to_owned(), problem })
    };
    judge_all(history).filter_map(of).collect()
}

/// Attributes whose search was cut off.
pub fn undecided(history: &History) -> u64 {
    judge_all(history).filter(|(_, found, _)| *found == Found::Undecided).count() as u64
}

fn judge_all(history: &History) -> impl Iterator<Item = (&str, Found, Vec<Call<Op>>)> {
    let mut attributes: BTreeMap<&str, Vec<&Record>> = BTreeMap::new();
    for record in history.records() {
        if let Event::Set { name, .. } | Event::WasSet { name, .. } | Event::Got { name, .. } = &record.event {
            attributes.entry(name).or_default().push(record);
        }
    }
    attributes.into_iter().map(|(name, records)| {
        let calls = calls(&records);
        (name, search(&Attribute, Cell::default(), &calls), calls)
    })
}

/// What was asked of an attribute, with the answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    /// `revision` is what it had from then on; 0: nobody knows. Without a value it was deleted.
    Set {
        value: Option<String>,
        if_revision: Option<u64>,
        revision: u64,
    },
    /// It was refused, for the attribute was not at this revision.
    Elsewhere {
        than: u64,
    },
    Read {
        value: Option<String>,
        revision: u64,
    },
}

/// An attribute, as far as histories tell.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Cell {
    /// None: it is not there.
    value: Option<String>,
    /// The latest that is known.
    revision: u64,
    /// It was set since then, by somebody who was not told under which.
    later: bool,
}

impl Cell {
    fn may_be_at(&self, revision: u64) -> bool {
        match (&self.value, self.later) {
            (None, _) => revision == 0,
            (Some(_), false) => revision == self.revision,
            (Some(_), true) => revision > self.revision,
        }
    }
}

/// See the module.
pub struct Attribute;

impl Model for Attribute {
    type State = Cell;
    type Op = Op;

    fn step(&self, cell: &Cell, op: &Op) -> Vec<Cell> {
        let next = match op {
            Op::Set { value, if_revision, revision } => {
                let meets = if_revision.is_none_or(|wanted| cell.may_be_at(wanted));
                let there = value.is_some() || cell.value.is_some();
                let grows = *revision == 0 || *revision > cell.revision;
                (meets && there && grows).then(|| Cell {
                    value: value.clone(),
                    revision: cell.revision.max(if_revision.unwrap_or_default()).max(*revision),
                    later: value.is_some() && *revision == 0,
                })
            }
            Op::Elsewhere { than } => (cell.later || !cell.may_be_at(*than)).then(|| cell.clone()),
            Op::Read { value: None, .. } => cell.value.is_none().then(|| cell.clone()),
            Op::Read { value, revision } => (cell.value == *value && cell.may_be_at(*revision)).then(|| Cell {
                revision: *revision,
                later: false,
                ..cell.clone()
            }),
        };
        next.into_iter().collect()
    }
}

/// The calls that these records, of one attribute, tell of.
fn calls(records: &[&Record]) -> Vec<Call<Op>> {
    let mut calls: Vec<Option<Call<Op>>> = Vec::new();
    // By whom, and where in `calls`: each waits for its answer.
    let mut sets: BTreeMap<&str, usize> = BTreeMap::new();
    for record in records {
        let at_us = record.at_us;
        match &record.event {
            Event::Set { value, if_revision, .. } => {
                sets.insert(&record.who, calls.len());
                let op = Op::Set { value: value.clone(), if_revision: *if_revision, revision: 0 };
                calls.push(Some(Call { op, from: at_us.saturating_sub(MARGIN_US), until: None }));
            }
            Event::WasSet { verdict, revision, reason, .. } => {
                let Some(place) = sets.remove(record.who.as_str()) else { continue };
                let answered = calls[place].take().and_then(|call| answered(call, *verdict, *revision, reason));
                calls[place] = answered.map(|call| match verdict {
                    Verdict::Unknown => call,
                    _ => Call { until: Some(at_us + MARGIN_US), ..call },
                });
            }
            Event::Got { value, revision, .. } => {
                let op = Op::Read { value: value.clone(), revision: *revision };
                let from = record.tells_of_us().saturating_sub(MARGIN_US);
                calls.push(Some(Call { op, from, until: Some(at_us + MARGIN_US) }));
            }
            _ => {}
        }
    }
    calls.into_iter().flatten().collect()
}

/// The call with what is known of it now. None: it did nothing, and tells nothing.
fn answered(call: Call<Op>, verdict: Verdict, told: u64, reason: &str) -> Option<Call<Op>> {
    let Op::Set { value, if_revision, .. } = call.op else { return Some(call) };
    let op = match (verdict, if_revision) {
        (Verdict::Refused, Some(than)) if reason == "REVISION_MISMATCH" => Op::Elsewhere { than },
        (Verdict::Refused, _) => return None,
        (Verdict::Accepted | Verdict::Unknown, _) => Op::Set { value, if_revision, revision: told },
    };
    Some(Call { op, ..call })
}

/// Histories that it must reject; see `super::story`.
#[cfg(test)]
pub(super) const BAD: &[&str] = &[
    // Two of them, under one revision.
    "c set n 1 if=0\nc wasset n accepted rev=3\nc set n 2 if=3\nc wasset n accepted rev=4\nd set n 2 if=3\nd wasset n accepted rev=5",
    // A read that does not see what was confirmed.
    "c set n 1 if=0\nc wasset n accepted rev=3\nc got n NONE",
    "c set n 1\nc wasset n accepted rev=3\nc set n 2\nc wasset n accepted rev=4\nc got n 1 rev=3",
    // It goes back in time.
    "c set n 1 if=0\nc wasset n unknown\nc got n 1 rev=3\nc got n NONE",
    "c set n 1\nc wasset n accepted rev=5\nc set n 2\nc wasset n accepted rev=4",
    // Refused without a reason.
    "c set n 1 if=0\nc wasset n accepted rev=3\nc set n 2 if=3\nc wasset n refused why=REVISION_MISMATCH",
    // From nowhere.
    "c got n 7 rev=3",
    // Deleted, and there.
    "c set n 1 if=0\nc wasset n accepted rev=3\nc set n NONE if=3\nc wasset n accepted\nc got n 1 rev=3",
    "c set n 1 if=0\nc wasset n accepted rev=3\nc set n NONE if=3\nc wasset n accepted\nd set n 2 if=3\nd wasset n accepted rev=5",
];

#[cfg(test)]
mod tests {
    use super::super::linearizable::search::MAX_CALLS;
    use super::super::{accepts, story};
    use super::{check, undecided};

    #[test]
    fn what_may_be_is_accepted() {
        accepts(
            check,
            &[
                "c set n 1 if=0\nc wasset n accepted rev=3\nc set n 2 if=3\nc wasset n accepted rev=4\nd set n 2 if=3\nd wasset n refused why=REVISION_MISMATCH\nd got n 2 rev=4",
                // Unknown, and there after all; or never.
                "c set n 1 if=0\nc wasset n unknown\nc got n NONE\nc got n 1 rev=7\nc set n 2 if=7\nc wasset n accepted rev=8",
                "c set n 1 if=0\nc wasset n unknown\nd set n 5 if=0\nd wasset n accepted rev=9\nd got n 5 rev=9",
                // Nobody recorded the answer, and somebody else met what it set.
                "c set n 1 if=0\nd set n 2 if=5\nd wasset n accepted rev=6",
                "c set n 1 if=0\nc wasset n unknown\nd set n 5 if=0\nd wasset n refused why=REVISION_MISMATCH",
                // Deleted, and made anew.
                "c set n 1 if=0\nc wasset n accepted rev=3\nc set n NONE if=3\nc wasset n accepted\nc got n NONE\nc set n 1 if=0\nc wasset n accepted rev=9",
                // At once: either may be first.
                "c set n 1\nd got n NONE asked=1500000\nc wasset n accepted rev=3",
                "c set n 1\nc wasset n refused why=ATTRIBUTES_FULL\nc got n NONE",
            ],
        );
    }

    #[test]
    fn too_many_calls_are_not_decided() {
        assert_eq!(undecided(&story(&"c got n NONE\n".repeat(MAX_CALLS))), 0);
        assert_eq!(undecided(&story(&"c got n NONE\n".repeat(MAX_CALLS + 1))), 1);
    }
}
