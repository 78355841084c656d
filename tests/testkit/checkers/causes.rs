//! Finds in a history the possible reasons why a lease ended without a completion. The `redelivery` and `attempts` checkers are
//! based on it.

use std::collections::{BTreeMap, BTreeSet};

use wharf_base::types::limits;

use crate::history::{Delivery, Event, Fault, History, Key, Record, Settlement, Verdict};

/// After a cut heals, a connection that lost bytes can stay silent until one end times out.
const LINGERS_US: u64 = limits::WORKER_SILENCE_MS * 1_000;

/// How long the cluster waits for the response to a recall before it reclaims prefetched packages.
const RECALL_US: u64 = limits::RECALL_TIMEOUT_MS * 1_000;
/// A worker that is silent for this long loses its session.
const SESSION_LOST_US: u64 = (limits::WORKER_SILENCE_MS + limits::DEFAULT_SESSION_GRACE_MS) * 1_000;

/// An index of the events in a history that can end a lease.
#[derive(Default)]
pub struct Causes<'a> {
    leases: BTreeMap<(&'a Key, u64), Lease>,
    /// Faults of each target, in order of time.
    faults: BTreeMap<&'a str, Vec<(u64, Fault)>>,
    exits: BTreeMap<&'a str, u64>,
    /// By worker and fence: when the worker ended the lease, and when it received the response.
    ends: BTreeMap<&'a str, BTreeMap<u64, (u64, Option<u64>)>>,
    workers: BTreeSet<&'a str>,
    /// Queues in which some leases can expire.
    expiring: BTreeSet<&'a str>,
    /// The expiry times of extended leases.
    extended: BTreeMap<(&'a Key, u64), u64>,
    /// The leases that watches reported, with their workers.
    granted: BTreeMap<&'a Key, BTreeMap<u64, &'a str>>,
    /// A watch has a gap, so `granted` may be incomplete.
    has_watch_gap: bool,
}

#[derive(Clone, Copy, Debug, Default)]
struct Lease {
    failed: bool,
    /// The cluster accepted the failure.
    failure_accepted: bool,
    released: bool,
    begun: bool,
    /// Reclaimed before its handler started.
    reclaimed: bool,
    completion_refused: bool,
    /// A watch reported that it ended in the state SCHEDULED.
    scheduled: bool,
}

/// Why a lease ended. More than one may apply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cause {
    Failed,
    Released,
    /// Prefetch that the cluster took back.
    Reclaimed,
    /// The worker drained or exited cleanly.
    Left,
    /// The worker was killed, frozen or cut off.
    WorkerFaulted,
    /// The lease expired.
    Expired,
}

impl Cause {
    /// Whether it may count as an attempt.
    pub fn may_be_charged(self) -> bool {
        matches!(self, Cause::Failed | Cause::WorkerFaulted | Cause::Expired)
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
                Event::Lost { key, fence, .. } => lease(key, *fence, |lease| lease.reclaimed = !lease.begun),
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
                Event::Settled { key, fence, settlement: Settlement::Done, verdict: Verdict::Refused, .. } => {
                    lease(key, *fence, |lease| lease.completion_refused = true);
                }
                Event::Watched { key, from, state, fence, .. } if from == "LEASED" && state == "SCHEDULED" => {
                    lease(key, *fence, |lease| lease.scheduled = true);
                }
                Event::Fault { target, fault } => {
                    causes.faults.entry(target).or_default().push((record.at_us, *fault));
                }
                Event::Attached { .. } => drop(causes.workers.insert(&record.who)),
                Event::Delivered { key, runs_out_us: 1.., .. } => drop(causes.expiring.insert(&key.queue)),
                Event::Extended { key, fence, runs_out_us, .. } => {
                    let until_us = causes.extended.entry((key, *fence)).or_default();
                    *until_us = (*until_us).max(*runs_out_us);
                }
                Event::Watched { key, state, fence, worker, .. } if state == "LEASED" => {
                    causes.granted.entry(key).or_default().insert(*fence, worker);
                }
                Event::Watching { revision: 0 } => causes.has_watch_gap = true,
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
            // The cluster ended the lease, or knows that it has ended.
            Event::Settled { fence, .. } | Event::Lost { fence, .. } => {
                ends.entry(*fence).or_insert((record.at_us, None)).1 = Some(record.at_us);
            }
            _ => {}
        }
    }

    /// The causes that may have ended the lease `fence` by `until_us`.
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
        // An expired lease looks the same, but costs an attempt, which the `attempts` checker then reports.
        let is_parked = lease.completion_refused && lease.scheduled;
        add(Cause::Released, lease.released || is_parked);
        add(Cause::Reclaimed, lease.reclaimed || self.has_unacknowledged_settlement(worker, fence, until_us));
        let runs_out_us = self.extended.get(&(key, fence)).copied().unwrap_or_default().max(delivery.runs_out_us);
        add(Cause::Expired, (1..=until_us).contains(&runs_out_us));
        add(Cause::Left, self.exits.get(worker).is_some_and(|at| (from_us..=until_us).contains(at)));
        let (mut faulty_since, mut cut_off) = (None, false);
        for (at_us, fault) in self.faults.get(worker).into_iter().flatten() {
            match fault {
                // A fault that ended before the lease began is no cause. A frozen worker records its deliveries late.
                Fault::Healed if at_us + u64::from(cut_off) * LINGERS_US < from_us.min(until_us) => {
                    (faulty_since, cut_off) = (None, false);
                }
                Fault::Healed => {}
                Fault::Drained => add(Cause::Left, *at_us <= until_us),
                Fault::Killed | Fault::Frozen | Fault::CutOff => {
                    faulty_since = faulty_since.or(Some(*at_us));
                    cut_off |= *fault == Fault::CutOff;
                }
            }
        }
        add(Cause::WorkerFaulted, faulty_since.is_some_and(|at| at <= until_us));
        why
    }

    /// Whether the worker had ended an older lease whose settlement stayed unacknowledged for long. The cluster then still
    /// regards the lease `fence` as prefetched, and may reclaim it.
    fn has_unacknowledged_settlement(&self, worker: &str, fence: u64, until_us: u64) -> bool {
        let older = self.ends.get(worker).into_iter().flat_map(|ends| ends.range(..fence));
        older.map(|(_, times)| times).any(|(ended_us, acked_us)| {
            (ended_us + RECALL_US..ended_us + SESSION_LOST_US).contains(&until_us)
                && acked_us.is_none_or(|acked_us| acked_us > until_us)
        })
    }

    /// An upper bound on the package's unrecorded leases that may count as attempts: the worker had a fault, the response to a
    /// unary lease was lost, or the worker records nothing.
    pub fn unseen(&self, key: &'a Key, seen: &BTreeMap<u64, Vec<Delivery<'_>>>) -> u32 {
        let granted = self.granted.get(key).into_iter().flatten();
        let expired = granted.filter(|(fence, by)| !self.workers.contains(*by) && !seen.contains_key(*fence)).count();
        let any = self.has_watch_gap && self.expiring.contains(key.queue.as_str());
        self.worker_faults() + if any { u32::MAX / 2 } else { expired as u32 }
    }

    fn worker_faults(&self) -> u32 {
        let is_fault = |fault: &&(u64, Fault)| matches!(fault.1, Fault::Killed | Fault::Frozen | Fault::CutOff);
        let of_workers = self.faults.iter().filter(|(target, _)| self.workers.contains(*target));
        of_workers.map(|(_, faults)| faults.iter().filter(is_fault).count() as u32).sum()
    }

    /// Whether the cluster accepted a failure of this lease.
    pub fn failure_accepted(&self, key: &'a Key, fence: u64) -> bool {
        self.leases.get(&(key, fence)).is_some_and(|lease| lease.failure_accepted)
    }
}
