//! Checks that operations on an attribute are linearizable. There must be an order of its sets, deletions and reads in which each
//! takes effect between its request and response, conditional writes find their revision, and revisions increase.

use std::collections::BTreeMap;

use super::Violation;
use super::linearizable::MARGIN_US;
use super::linearizable::search::{Call, Found, Model, search};
use crate::history::{Event, History, Record, Verdict};

pub const INVARIANT: &str = "an attribute is linearizable";

pub fn check(history: &History) -> Vec<Violation> {
    let of = |(name, found, calls): (&str, Found, Vec<Call<Op>>)| {
        let problem = format!("these calls have no valid order: {calls:?}");
        (found == Found::None).then_some(Violation { invariant: INVARIANT, about: name.to_owned(), problem })
    };
    search_all(history).filter_map(of).collect()
}

/// Attributes whose search was cut off.
pub fn undecided(history: &History) -> u64 {
    search_all(history).filter(|(_, found, _)| *found == Found::Undecided).count() as u64
}

fn search_all(history: &History) -> impl Iterator<Item = (&str, Found, Vec<Call<Op>>)> {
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

/// An operation on an attribute, with its outcome.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    /// `revision` is the new revision, or 0 if unknown. A set without a value is a deletion.
    Set {
        value: Option<String>,
        if_revision: Option<u64>,
        revision: u64,
    },
    /// A conditional write was rejected because the attribute did not have this revision.
    Mismatch {
        expected: u64,
    },
    Read {
        value: Option<String>,
        revision: u64,
    },
}

/// What the history shows of an attribute's state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Cell {
    /// None if the attribute does not exist.
    value: Option<String>,
    /// The latest known revision.
    revision: u64,
    /// The attribute has been set since then, at an unknown revision.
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

/// The sequential model of an attribute.
pub struct Attribute;

impl Model for Attribute {
    type State = Cell;
    type Op = Op;

    fn step(&self, cell: &Cell, op: &Op) -> Vec<Cell> {
        let next = match op {
            Op::Set { value, if_revision, revision } => {
                let meets = if_revision.is_none_or(|wanted| cell.may_be_at(wanted));
                let exists = value.is_some() || cell.value.is_some();
                let grows = *revision == 0 || *revision > cell.revision;
                (meets && exists && grows).then(|| Cell {
                    value: value.clone(),
                    revision: cell.revision.max(if_revision.unwrap_or_default()).max(*revision),
                    later: value.is_some() && *revision == 0,
                })
            }
            Op::Mismatch { expected } => (cell.later || !cell.may_be_at(*expected)).then(|| cell.clone()),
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

/// Converts the records of one attribute to calls.
fn calls(records: &[&Record]) -> Vec<Call<Op>> {
    let mut calls: Vec<Option<Call<Op>>> = Vec::new();
    // The position in `calls` of each client's unanswered set.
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
                let with_outcome = calls[place].take().and_then(|call| with_outcome(call, *verdict, *revision, reason));
                calls[place] = with_outcome.map(|call| match verdict {
                    Verdict::Unknown => call,
                    _ => Call { until: Some(at_us + MARGIN_US), ..call },
                });
            }
            Event::Got { value, revision, .. } => {
                let op = Op::Read { value: value.clone(), revision: *revision };
                let from = record.earliest_us().saturating_sub(MARGIN_US);
                calls.push(Some(Call { op, from, until: Some(at_us + MARGIN_US) }));
            }
            _ => {}
        }
    }
    calls.into_iter().flatten().collect()
}

/// Adds the outcome to a call. None if the call had no effect and reveals nothing.
fn with_outcome(call: Call<Op>, verdict: Verdict, new_revision: u64, reason: &str) -> Option<Call<Op>> {
    let Op::Set { value, if_revision, .. } = call.op else { return Some(call) };
    let op = match (verdict, if_revision) {
        (Verdict::Refused, Some(expected)) if reason == "REVISION_MISMATCH" => Op::Mismatch { expected },
        (Verdict::Refused, _) => return None,
        (Verdict::Accepted | Verdict::Unknown, _) => Op::Set { value, if_revision, revision: new_revision },
    };
    Some(Call { op, ..call })
}

#[cfg(test)]
pub(super) const BAD: &[&str] = &[
    // Two conditional writes on one revision.
    "c set n 1 if=0\nc wasset n accepted rev=3\nc set n 2 if=3\nc wasset n accepted rev=4\nd set n 2 if=3\nd wasset n accepted rev=5",
    // A read that does not see what was confirmed.
    "c set n 1 if=0\nc wasset n accepted rev=3\nc got n NONE",
    "c set n 1\nc wasset n accepted rev=3\nc set n 2\nc wasset n accepted rev=4\nc got n 1 rev=3",
    // A read that goes back in time.
    "c set n 1 if=0\nc wasset n unknown\nc got n 1 rev=3\nc got n NONE",
    "c set n 1\nc wasset n accepted rev=5\nc set n 2\nc wasset n accepted rev=4",
    // Rejected although the revision matched.
    "c set n 1 if=0\nc wasset n accepted rev=3\nc set n 2 if=3\nc wasset n refused why=REVISION_MISMATCH",
    // A value that was never set.
    "c got n 7 rev=3",
    // Used after its deletion.
    "c set n 1 if=0\nc wasset n accepted rev=3\nc set n NONE if=3\nc wasset n accepted\nc got n 1 rev=3",
    "c set n 1 if=0\nc wasset n accepted rev=3\nc set n NONE if=3\nc wasset n accepted\nd set n 2 if=3\nd wasset n accepted rev=5",
];

#[cfg(test)]
mod tests {
    use super::super::linearizable::search::MAX_CALLS;
    use super::super::{accepts, story};
    use super::{check, undecided};

    #[test]
    fn linearizable_histories_are_accepted() {
        accepts(
            check,
            &[
                "c set n 1 if=0\nc wasset n accepted rev=3\nc set n 2 if=3\nc wasset n accepted rev=4\nd set n 2 if=3\nd wasset n refused why=REVISION_MISMATCH\nd got n 2 rev=4",
                // A write with an unknown outcome takes effect late, or never.
                "c set n 1 if=0\nc wasset n unknown\nc got n NONE\nc got n 1 rev=7\nc set n 2 if=7\nc wasset n accepted rev=8",
                "c set n 1 if=0\nc wasset n unknown\nd set n 5 if=0\nd wasset n accepted rev=9\nd got n 5 rev=9",
                // The response was not recorded, and another client saw the write.
                "c set n 1 if=0\nd set n 2 if=5\nd wasset n accepted rev=6",
                "c set n 1 if=0\nc wasset n unknown\nd set n 5 if=0\nd wasset n refused why=REVISION_MISMATCH",
                // Deleted and created again.
                "c set n 1 if=0\nc wasset n accepted rev=3\nc set n NONE if=3\nc wasset n accepted\nc got n NONE\nc set n 1 if=0\nc wasset n accepted rev=9",
                // Concurrent, so either may be first.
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
