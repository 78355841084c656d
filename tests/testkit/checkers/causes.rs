//! Why a lease may have ended without a completion, as far as the history tells. What redelivery and
//! blame are judged by.

use std::collections::{BTreeMap, BTreeSet};

use wharf_base::types::limits;

use crate::history::{Delivery, Event, Fault, History, Key, Record, Settlement, Verdict};

/// A link that lost bytes may stay dumb after it heals, until one of its ends gives the connection up.
const LINGERS_US: u64 = limits::WORKER_SILENCE_MS * 1_000;

/// Prefetch is asked for so long before it is taken back.
const RECALL_US: u64 = limits::RECALL_ANSWER_MS * 1_000;
/// Who is not heard for so long holds nothing any more.
const FORGOTTEN_US: u64 = (limits::WORKER_SILENCE_MS + limits::DEFAULT_SESSION_GRACE_MS) * 1_000;

/// What a history knows of its leases.
#[derive(Default)]
pub struct Causes<'a> {
    leases: BTreeMap<(&'a Key, u64), Lease>,
    /// Faults of each target, in order of time.
    faults: BTreeMap<&'a str, Vec<(u64, Fault)>>,
    exits: BTreeMap<&'a str, u64>,
    /// Of each worker, by fence: when it ended a lease, and when it heard the answer.
    ends: BTreeMap<&'a str, BTreeMap<u64, (u64, Option<u64>)>>,
    workers: BTreeSet<&'a str>,
    /// Queues of which some leases run out by themselves.
    run_out: BTreeSet<&'a str>,
    /// Until when leases last that were extended.
    extended: BTreeMap<(&'a Key, u64), u64>,
    /// Leases of which a watch told, with who got them.
    granted: BTreeMap<&'a Key, BTreeMap<u64, &'a str>>,
    /// A watch could not tell of some.
    some_untold: bool,
}

/// What happened to one lease.
#[derive(Clone, Copy, Debug, Default)]
struct Lease {
    failed: bool,
    /// The cluster said yes to the failure.
    failure_accepted: bool,
    released: bool,
    begun: bool,
    /// Taken back before it was begun.
    taken_unstarted: bool,
}

/// Why a lease ended. More than one may apply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cause {
    Failed,
    Released,
    /// Prefetch that the cluster took back.
    Reclaimed,
    /// The worker went, in good order.
    Left,
    /// Killed, frozen or cut off.
    WorkerSuffered,
    /// Its time was up, and nobody extended it.
    RanOut,
}

impl Cause {
    /// Whether it may count as an attempt.
    pub fn may_be_charged(self) -> bool {
        matches!(self, Cause::Failed | Cause::WorkerSuffered | Cause::RanOut)
    }
}

impl<'a> Causes<'a> {
    pub fn of(history: &'a History) -> Self {
        let mut causes = Self::default();
        for record in history.records() {
            causes.note_end(record);
            let mut lease = |key: &'a Key, fence: u64, change: fn(&mut Lease)| {
                change(causes.leases.entry((key, fence)).or_default());
            };
            match &record.event {
                Event::Begin { key, fence } => lease(key, *fence, |lease| lease.begun = true),
                Event::Lost { key, fence, .. } => lease(key, *fence, |lease| lease.taken_unstarted = !lease.begun),
                Event::End { key, fence, settlement: Settlement::Fail, .. } => {
                    lease(key, *fence, |lease| lease.failed = true)
                }
                Event::End { key, fence, settlement: Settlement::Release, .. }
                | Event::Settled { key, fence, settlement: Settlement::Release, .. } => {
                    lease(key, *fence, |lease| lease.released = true);
                }
                Event::Settled { key, fence, settlement: Settlement::Fail, verdict, .. } => match verdict {
                    Verdict::Accepted => lease(key, *fence, |lease| {
                        lease.failed = true;
                        lease.failure_accepted = true;
                    }),
                    _ => lease(key, *fence, |lease| lease.failed = true),
                },
                Event::Fault { target, fault } => {
                    causes.faults.entry(target).or_default().push((record.at_us, *fault));
                }
                Event::Attached { .. } => drop(causes.workers.insert(&record.who)),
                Event::Delivered { key, runs_out_us: 1.., .. } => drop(causes.run_out.insert(&key.queue)),
                Event::Extended { key, fence, runs_out_us, .. } => {
                    let until_us = causes.extended.entry((key, *fence)).or_default();
                    *until_us = (*until_us).max(*runs_out_us);
                }
                Event::Watched { key, state, fence, worker, .. } if state == "LEASED" => {
                    causes.granted.entry(key).or_default().insert(*fence, worker);
                }
                Event::Watching { revision: 0 } => causes.some_untold = true,
                Event::Exited => drop(causes.exits.insert(&record.who, record.at_us)),
                _ => {}
            }
        }
        causes
    }

    fn note_end(&mut self, record: &'a Record) {
        let ends = self.ends.entry(&record.who).or_default();
        match &record.event {
            Event::End { fence, .. } => ends.entry(*fence).or_insert((record.at_us, None)).0 = record.at_us,
            // The cluster ended it, or knows that it has ended.
            Event::Settled { fence, .. } | Event::Lost { fence, .. } => {
                ends.entry(*fence).or_insert((record.at_us, None)).1 = Some(record.at_us);
            }
            _ => {}
        }
    }

    /// What may have ended the lease `fence`, which was delivered so, by `until_us`.
    pub fn why(&self, key: &'a Key, fence: u64, delivery: &Delivery<'_>, until_us: u64) -> BTreeSet<Cause> {
        let lease = self.leases.get(&(key, fence)).copied().unwrap_or_default();
        let (worker, from_us) = (delivery.worker, delivery.at_us);
        let mut why = BTreeSet::new();
        let mut add = |cause, applies: bool| {
            if applies {
                why.insert(cause);
            }
        };
        add(Cause::Failed, lease.failed);
        add(Cause::Released, lease.released);
        add(Cause::Reclaimed, lease.taken_unstarted || self.owed(worker, fence, until_us));
        let runs_out_us = self.extended.get(&(key, fence)).copied().unwrap_or_default().max(delivery.runs_out_us);
        add(Cause::RanOut, (1..=until_us).contains(&runs_out_us));
        add(Cause::Left, self.exits.get(worker).is_some_and(|at| (from_us..=until_us).contains(at)));
        let (mut ill_since, mut cut_off) = (None, false);
        for (at_us, fault) in self.faults.get(worker).into_iter().flatten() {
            match fault {
                // What was over before the lease began explains nothing. Who lay frozen hears of it late.
                Fault::Healed if at_us + u64::from(cut_off) * LINGERS_US < from_us.min(until_us) => {
                    (ill_since, cut_off) = (None, false);
                }
                Fault::Healed => {}
                Fault::Drained => add(Cause::Left, *at_us <= until_us),
                Fault::Killed | Fault::Frozen | Fault::CutOff => {
                    ill_since = ill_since.or(Some(*at_us));
                    cut_off |= *fault == Fault::CutOff;
                }
            }
        }
        add(Cause::WorkerSuffered, ill_since.is_some_and(|at| at <= until_us));
        why
    }

    /// The worker had ended an older lease, and the cluster had not heard of it for long: what it began then was
    /// still prefetch to the cluster, which may take that back.
    fn owed(&self, worker: &str, fence: u64, until_us: u64) -> bool {
        let older = self.ends.get(worker).into_iter().flat_map(|ends| ends.range(..fence));
        older.map(|(_, times)| times).any(|(ended_us, heard_us)| {
            (ended_us + RECALL_US..ended_us + FORGOTTEN_US).contains(&until_us)
                && heard_us.is_none_or(|heard_us| heard_us > until_us)
        })
    }

    /// Leases of a package that may have counted though nobody recorded them: their worker was ill, the answer of its
    /// call was lost and the lease ran out, or it is one that records nothing.
    pub fn unseen(&self, key: &'a Key, seen: &BTreeMap<u64, Vec<Delivery<'_>>>) -> u32 {
        let granted = self.granted.get(key).into_iter().flatten();
        let ran_out = granted.filter(|(fence, by)| !self.workers.contains(*by) && !seen.contains_key(*fence)).count();
        let any = self.some_untold && self.run_out.contains(key.queue.as_str());
        self.ill() + if any { u32::MAX / 2 } else { ran_out as u32 }
    }

    fn ill(&self) -> u32 {
        let ill = |fault: &&(u64, Fault)| matches!(fault.1, Fault::Killed | Fault::Frozen | Fault::CutOff);
        let of_workers = self.faults.iter().filter(|(target, _)| self.workers.contains(*target));
        of_workers.map(|(_, faults)| faults.iter().filter(ill).count() as u32).sum()
    }

    /// The cluster confirmed that the holder failed it.
    pub fn failure_accepted(&self, key: &'a Key, fence: u64) -> bool {
        self.leases.get(&(key, fence)).is_some_and(|lease| lease.failure_accepted)
    }
}
