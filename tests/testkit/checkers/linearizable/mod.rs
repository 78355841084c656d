//! Checks that operations on a package are linearizable. There must be an order of its submits, cancels, settlements and reads
//! that the sequential [`Package`] model allows, in which each takes effect between its request and response.
//!
//! A history shows only some of what the cluster does by itself, such as granting or expiring leases, so the model allows those
//! changes at any time. A completion, however, needs a worker's settlement.
//!
//! Invariants: times are compared with a margin, because the recorders' clocks differ. A package whose search is cut off neither
//! passes nor fails ([`undecided`]).

pub mod search;

use self::search::{Call, Found, Model, search};
use super::Violation;
use crate::history::{Answer, Event, History, Key, Record, Settlement, Verdict};

pub const INVARIANT: &str = "a package is linearizable";

/// An upper bound on the difference between two recorders' clocks.
pub(super) const MARGIN_US: u64 = 2_000;

pub fn check(history: &History) -> Vec<Violation> {
    let of = |(key, found, calls): (Key, Found, Vec<Call<Op>>)| {
        let problem = format!("these calls have no valid order: {calls:?}");
        (found == Found::None).then_some(Violation { invariant: INVARIANT, about: key.to_string(), problem })
    };
    search_all(history).filter_map(of).collect()
}

/// Packages whose search was cut off.
pub fn undecided(history: &History) -> u64 {
    search_all(history).filter(|(_, found, _)| *found == Found::Undecided).count() as u64
}

fn search_all(history: &History) -> impl Iterator<Item = (Key, Found, Vec<Call<Op>>)> {
    history.packages().into_iter().map(|(key, records)| {
        let calls = calls(&records);
        (key.clone(), search(&Package, State::Absent, &calls), calls)
    })
}

/// An operation on a package, with its outcome.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    /// True if the package was new, false if it was a duplicate, and None if that is unknown.
    Submit(Option<bool>),
    /// A completion if `done`, and otherwise a failure or release.
    Settle {
        fence: u64,
        done: bool,
    },
    /// A lease with this fence was given to a worker.
    Lease {
        fence: u64,
    },
    Cancel,
    /// None: not found.
    Read(Option<(String, u64)>),
}

/// What the history shows of a package's state.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum State {
    Absent,
    /// `fence` is the highest one seen, and `over` says whether that lease has ended.
    Open {
        fence: u64,
        over: bool,
    },
    Ended {
        state: String,
        fence: u64,
    },
}

const CANCELLED: &str = "CANCELLED";

/// The sequential model of a package.
pub struct Package;

impl Model for Package {
    type State = State;
    type Op = Op;

    fn step(&self, state: &State, op: &Op) -> Vec<State> {
        let next = match (op, state) {
            // A duplicate may be of the client's own submit, because the SDK retries.
            (Op::Submit(_), State::Absent) => Some(State::Open { fence: 0, over: true }),
            (Op::Submit(Some(false) | None), State::Open { .. } | State::Ended { .. }) => Some(state.clone()),
            (Op::Lease { fence }, State::Open { .. }) if may_hold(state, *fence) => {
                Some(State::Open { fence: *fence, over: false })
            }
            (Op::Settle { fence, done: true }, _) if may_hold(state, *fence) => {
                Some(State::Ended { state: "COMPLETED".into(), fence: *fence })
            }
            (Op::Settle { fence, done: false }, _) if may_hold(state, *fence) => {
                Some(State::Open { fence: *fence, over: true })
            }
            // A repeated settlement gets the same response and has no effect.
            (Op::Settle { fence, done: true }, State::Ended { fence: by, .. }) if fence == by => Some(state.clone()),
            (Op::Settle { fence, done: false }, State::Open { fence: last, over: true }) if fence == last => {
                Some(state.clone())
            }
            (Op::Cancel, State::Open { fence, .. }) => Some(State::Ended { state: CANCELLED.into(), fence: *fence }),
            (Op::Cancel, State::Ended { state: end, .. }) => (end == CANCELLED).then(|| state.clone()),
            (Op::Read(None), State::Absent) => Some(State::Absent),
            // There may have been an unrecorded lease before the cancel.
            (Op::Read(Some((seen, fence))), State::Ended { state: end, fence: by })
                if end == CANCELLED && fence > by =>
            {
                (seen == end).then(|| State::Ended { state: end.clone(), fence: *fence })
            }
            (Op::Read(Some((seen, fence))), State::Ended { state: end, fence: by }) => {
                (seen == end && (fence == by || *fence == 0)).then(|| state.clone())
            }
            (Op::Read(Some((seen, fence))), State::Open { fence: last, .. }) => read_open(state, *last, seen, *fence),
            _ => None,
        };
        next.into_iter().collect()
    }
}

/// Whether a worker can hold this lease now, possibly after unrecorded changes.
fn may_hold(state: &State, fence: u64) -> bool {
    matches!(state, State::Open { fence: last, over } if fence > *last || (fence == *last && !over))
}

/// The state after a read of a package that was unfinished so far. None if the read is impossible.
fn read_open(state: &State, last: u64, seen: &str, fence: u64) -> Option<State> {
    match seen {
        "LEASED" => may_hold(state, fence).then_some(State::Open { fence, over: false }),
        // This needs a settlement, which is a call of its own.
        "COMPLETED" => None,
        // A read without a fence says nothing about the lease.
        _ if fence != 0 && fence < last => None,
        "DEAD" | "CANCELLED" | "EXPIRED" => Some(State::Ended { state: seen.to_owned(), fence: fence.max(last) }),
        _ => Some(State::Open { fence: fence.max(last), over: true }),
    }
}

/// Converts the records of one package to calls.
fn calls(records: &[&Record]) -> Vec<Call<Op>> {
    let mut calls: Vec<Call<Op>> = Vec::new();
    // Unanswered requests, with their client and position in `calls`.
    let mut submits: Vec<(&str, usize)> = Vec::new();
    let mut cancels: Vec<(&str, usize)> = Vec::new();
    let mut settles: Vec<(&str, u64, Settlement, usize)> = Vec::new();
    let mut refused: Vec<usize> = Vec::new();
    if !records.iter().any(|record| matches!(record.event, Event::Submit { .. })) {
        // It was published, or derived from another package.
        calls.push(Call { op: Op::Submit(None), from: 0, until: None });
    }
    for record in records {
        let (who, at_us) = (record.who.as_str(), record.at_us);
        match &record.event {
            Event::Submit { .. } => {
                submits.push((who, calls.len()));
                calls.push(Call { op: Op::Submit(None), from: at_us.saturating_sub(MARGIN_US), until: None });
            }
            Event::Submitted { answer, .. } => {
                let Some(place) = submits.iter().position(|(by, _)| *by == who) else { continue };
                let call = submits.remove(place).1;
                match answer {
                    Answer::Ok | Answer::Duplicate => {
                        calls[call].op = Op::Submit(Some(*answer == Answer::Ok));
                        calls[call].until = Some(at_us + MARGIN_US);
                    }
                    Answer::Refused => refused.push(call),
                    Answer::Unknown => {}
                }
            }
            Event::Cancel { .. } => {
                cancels.push((who, calls.len()));
                calls.push(Call { op: Op::Cancel, from: at_us.saturating_sub(MARGIN_US), until: None });
            }
            Event::Cancelled { verdict, .. } => {
                let Some(place) = cancels.iter().position(|(by, _)| *by == who) else { continue };
                let call = cancels.remove(place).1;
                match verdict {
                    Verdict::Accepted => calls[call].until = Some(at_us + MARGIN_US),
                    Verdict::Refused => refused.push(call),
                    Verdict::Unknown => {}
                }
            }
            Event::Delivered { fence, .. } => {
                let op = Op::Lease { fence: *fence };
                // A frozen worker records a delivery late, so the lease can have begun at any earlier time.
                calls.push(Call { op, from: 0, until: Some(at_us + MARGIN_US) });
            }
            Event::End { fence, settlement, .. } => {
                settles.push((who, *fence, *settlement, calls.len()));
                let op = Op::Settle { fence: *fence, done: *settlement == Settlement::Done };
                calls.push(Call { op, from: at_us.saturating_sub(MARGIN_US), until: None });
            }
            Event::Settled { fence, settlement, verdict, .. } => {
                let same =
                    |(by, of, how, _): &(&str, u64, Settlement, usize)| (*by, of, how) == (who, fence, settlement);
                let place = settles.iter().position(same).map(|place| settles.remove(place).3);
                let place = place.unwrap_or_else(|| {
                    // The request was not recorded.
                    let op = Op::Settle { fence: *fence, done: *settlement == Settlement::Done };
                    calls.push(Call { op, from: 0, until: None });
                    calls.len() - 1
                });
                match verdict {
                    Verdict::Accepted => calls[place].until = Some(at_us + MARGIN_US),
                    Verdict::Refused => refused.push(place),
                    Verdict::Unknown => {}
                }
            }
            Event::Read { state, fence, .. } => {
                let op = Op::Read(state.clone().map(|state| (state, *fence)));
                let from = record.earliest_us().saturating_sub(MARGIN_US);
                // If the time of the request is unknown, only the margin applies.
                let from = if record.earliest_us() == at_us { from.min(at_us.saturating_sub(MARGIN_US)) } else { from };
                calls.push(Call { op, from, until: Some(at_us + MARGIN_US) });
            }
            _ => {}
        }
    }
    // Rejected calls had no effect.
    let mut place = 0;
    calls.retain(|_| {
        place += 1;
        !refused.contains(&(place - 1))
    });
    calls
}

#[cfg(test)]
pub(super) const BAD: &[&str] = &[
    // A read that does not see what was confirmed before.
    "c submit 1\nc ok 1\nc read 1 NONE",
    // A read that goes back in time.
    "c submit 1\nc unknown 1\nc read 1 READY\nc read 1 NONE",
    // Created twice.
    "c submit 1\nc ok 1\nd submit 1\nd ok 1",
    // A read that goes back in time after a duplicate.
    "c submit 1\nc duplicate 1\nc read 1 READY\nc read 1 NONE",
    // A completion without a settlement.
    "c submit 1\nc ok 1\nw deliver 1 #5 attempt=1\nc read 1 COMPLETED #5",
    // A stale read after an accepted completion.
    "c submit 1\nc ok 1\nw deliver 1 #5 attempt=1\nw end 1 #5 done\nw settled 1 #5 done accepted\nc read 1 LEASED #5",
    // Accepted with a fence that a read had shown to be over.
    "c submit 1\nc ok 1\nw deliver 1 #5 attempt=1\nc read 1 LEASED #9\nw end 1 #5 done\nw settled 1 #5 done accepted",
    // A lease that comes back after its failure was accepted.
    "c submit 1\nc ok 1\nw deliver 1 #5 attempt=1\nw end 1 #5 fail\nw settled 1 #5 fail accepted\nc read 1 LEASED #5",
    // A cancel without effect, and one that was accepted after the completion.
    "c submit 1\nc ok 1\nc cancel 1\nc cancelled 1 accepted\nc read 1 READY",
    "c submit 1\nc ok 1\nw deliver 1 #5 attempt=1\nw end 1 #5 done\nw settled 1 #5 done accepted\nc cancel 1\nc cancelled 1 accepted",
    // Two completions.
    "c submit 1\nc ok 1\nw deliver 1 #5 attempt=1\nw end 1 #5 done\nw settled 1 #5 done accepted\nv end 1 #9 done\nv settled 1 #9 done accepted",
];

#[cfg(test)]
mod tests {
    use super::super::{problems, story};
    use super::{check, undecided};

    #[test]
    fn linearizable_histories_are_accepted() {
        for good in [
            "c submit 1\nc ok 1\nw deliver 1 #5 attempt=1\nw end 1 #5 done\nw settled 1 #5 done accepted\nc last 1 COMPLETED #5",
            // A submit with an unknown outcome takes effect late, or never.
            "c submit 1\nc unknown 1\nc read 1 NONE\nc read 1 READY",
            "c submit 1\nc unknown 1\nc last 1 NONE",
            "c submit 1\nc unknown 1\nc submit 1\nc duplicate 1\nc last 1 READY",
            // The response to a completion was lost.
            "c submit 1\nc ok 1\nw deliver 1 #5 attempt=1\nw end 1 #5 done\nt fault w killed\nc last 1 COMPLETED #5",
            // A lease expires without a record, and another follows.
            "c submit 1\nc ok 1\nw deliver 1 #5 attempt=1\nc read 1 LEASED #5\nc read 1 READY #5\nc read 1 LEASED #9",
            // A frozen worker records a delivery late.
            "c submit 1\nc ok 1\nv deliver 1 #9 attempt=2\nv end 1 #9 done\nv settled 1 #9 done accepted\nw deliver 1 #5 attempt=1",
            // Rejected calls have no effect.
            "c submit 1\nc refused 1\nc read 1 NONE\nc submit 1\nc ok 1\nc last 1 READY",
            "c submit 1\nc ok 1\nw deliver 1 #5 attempt=1\nw end 1 #5 done\nw settled 1 #5 done refused\nc read 1 LEASED #9",
            // A cancel that is accepted, rejected or has an unknown outcome.
            "c submit 1\nc ok 1\nc cancel 1\nc cancelled 1 accepted\nc cancel 1\nc cancelled 1 accepted\nc last 1 CANCELLED #9",
            "c submit 1\nc ok 1\nc cancel 1\nw deliver 1 #5 attempt=1\nc cancelled 1 refused\nw end 1 #5 done\nw settled 1 #5 done accepted\nc last 1 COMPLETED #5",
            "c submit 1\nc ok 1\nc cancel 1\nc cancelled 1 unknown\nc read 1 READY\nc last 1 CANCELLED",
            // A child.
            "w deliver 1 #5 attempt=1\nw end 1 #5 done\nw settled 1 #5 done accepted\nc last 1 COMPLETED #5",
            // It died without a settlement.
            "c submit 1\nc ok 1\nw deliver 1 #5 attempt=1\nt fault w killed\nc last 1 DEAD #5",
            // The read was sent before the confirmation and returned after it.
            "c submit 1\nc ok 1\nr read 1 NONE asked=1500000\nc last 1 READY",
        ] {
            assert_eq!(problems(check, good), [""; 0], "{good}");
            assert_eq!(undecided(&story(good)), 0);
        }
    }
}
