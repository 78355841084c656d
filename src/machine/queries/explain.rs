//! Explains why a package is not running.

use std::sync::Arc;

use wharf_base::types::{PackageId, QueueName, State as Phase, Wall};

use crate::index::group::{Blocked, Offers};
use crate::machine::Machine;
use crate::model::package::Package;
use crate::model::reject::{Reject, Result};
use crate::model::{QueueNo, SessionNo, Slot};
use crate::scheduling::deadlock::Search;
use crate::tables::ready::Head;

impl Package {
    pub(crate) fn why_awaiting(&self) -> Vec<Why> {
        let (before, after): (Vec<_>, Vec<_>) =
            self.each_input().filter(|input| input.awaits != 0).partition(|input| input.is_predecessor);
        let first = after.first().map(|first| Why::Dependency {
            queue: first.queue.clone(),
            id: first.id.clone(),
            count: after.len(),
        });
        first.into_iter().chain(before.first().map(|input| Why::UniqueKeyBusy { id: input.id.clone() })).collect()
    }
}

/// A package's state and what blocks it, most significant reason first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Explanation {
    pub state: Phase,
    pub reasons: Vec<Why>,
}

/// A reason for a package's current state. Unless noted, `workers` counts those that subscribe to its queue and kind.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Why {
    /// It is finished, or only its tombstone remains.
    Finished,
    /// It is DEAD until it is retried, redriven or purged.
    Failed,
    /// It is DEAD, and was copied to another queue.
    Moved {
        to: Arc<str>,
    },
    /// It is running, under a lease that expires at `until`.
    InHand {
        worker: Arc<str>,
        until: Wall,
    },
    /// It is leased to a worker whose slots are all held by handlers that have outlived their timeout.
    WithStuckWorker {
        worker: Arc<str>,
    },
    /// A worker has prefetched it, behind `before` other packages.
    Prefetched {
        worker: Arc<str>,
        before: usize,
    },
    /// It is backing off after a failed attempt.
    Backoff {
        until: Wall,
        attempts: u32,
    },
    /// It was submitted with a start time in the future.
    NotBefore {
        until: Wall,
    },
    QueuePaused,
    QueueDeleting,
    /// The queue has reached its `max_in_flight`.
    QueueCap {
        limit: u32,
    },
    /// No worker subscribes to the queue.
    NoWorkers,
    /// The queue has `workers` subscribers, but none accepts this kind.
    KindNotTaken {
        kind: Arc<str>,
        workers: usize,
    },
    /// Workers are disconnected.
    Detached {
        workers: usize,
    },
    /// Unary workers have no call in progress.
    BetweenCalls {
        workers: usize,
    },
    /// Workers are draining.
    Draining {
        workers: usize,
    },
    /// Workers let a lease expire, and get no deliveries until their next message.
    Silent {
        workers: usize,
    },
    /// Handlers that should have stopped hold all slots of these workers.
    Stuck {
        workers: usize,
    },
    /// Workers have used all their credit.
    NoCredit {
        workers: usize,
    },
    /// It was running when a worker died. A worker may hold only one such package, and these already do.
    Suspect {
        workers: usize,
    },
    /// Packages are ahead of it: those with a higher priority, and older ones with the same priority.
    Behind {
        higher: u64,
        older: u64,
    },
    /// An earlier package of its group must start, or finish, first.
    GroupBlocked {
        group: Arc<str>,
        by: PackageId,
        state: Phase,
    },
    /// Its group has as many leases as its concurrency allows.
    GroupCap {
        group: Arc<str>,
        limit: u32,
    },
    /// The rate limit of its group, or else of its queue, allows the next start then.
    RateLimited {
        group: Option<Arc<str>>,
        until: Wall,
    },
    /// It waits for `count` packages, of which this is the first.
    Dependency {
        queue: QueueName,
        id: Arc<str>,
        count: usize,
    },
    /// It is debounced, and waits for the previous package with its key.
    UniqueKeyBusy {
        id: Arc<str>,
    },
    /// Its handler has suspended it, or it is parked. Its run or [`Machine::shortage_of`] has the details.
    Suspended,
    /// This awaited child cannot start before its parent finishes, because a setting or a restore has changed the order.
    Deadlocked {
        queue: String,
        id: String,
    },
    /// Nothing blocks it, unless [`Machine::restrictions`] does.
    Next,
}

/// A queue's subscribers. Those that accept a package's kind are also counted by availability.
#[derive(Default)]
struct WorkerCounts {
    subscribed: usize,
    free: usize,
    detached: usize,
    between_calls: usize,
    draining: usize,
    silent: usize,
    stuck: usize,
    full: usize,
    busy_with_suspect: usize,
}

impl Machine {
    /// Explains why a package is not running. Scans all sessions.
    pub fn explain(&self, queue: &str, id: &str) -> Result<Explanation> {
        let number = self.queue_no(queue)?;
        let named = id.into();
        let Some(slot) = self.find(number, &named) else {
            let not_found = || Reject::PackageNotFound { queue: queue.to_owned(), id: id.to_owned() };
            let tombstone = self.find_tombstone(number, &named).ok_or_else(not_found)?;
            return Ok(Explanation { state: tombstone.phase, reasons: vec![Why::Finished] });
        };
        let package = self.state.packages.at(slot);
        let until = self.state.wall.plus(package.ticks.since(self.state.ticks));
        let reasons = match package.phase {
            Phase::Ready => self.why_waiting(number, slot, package),
            Phase::Scheduled if package.is_suspended() => {
                self.why_deadlocked(slot).into_iter().chain([Why::Suspended]).collect()
            }
            Phase::Scheduled if package.awaits_inputs() => package.why_awaiting(),
            Phase::Scheduled if package.ticks.0 == 0 => {
                vec![Why::NotBefore { until: package.body.not_before().unwrap_or_default() }]
            }
            Phase::Scheduled => vec![Why::Backoff { until, attempts: package.attempts }],
            Phase::Leased => vec![self.why_leased(package, until)],
            Phase::Dead => {
                let moved_to = package.carried().and_then(|carried| carried.moved_to.clone());
                vec![moved_to.map_or(Why::Failed, |to| Why::Moved { to })]
            }
            _ => vec![Why::Finished],
        };
        Ok(Explanation { state: package.phase, reasons })
    }

    fn why_deadlocked(&self, parent: Slot) -> Option<Why> {
        let mut search = Search::new(self, parent);
        let child = self.state.packages.at(parent).awaited_children().find(|child| {
            let verdict = self.locate(&child.queue, &child.id).map(|slot| search.check_stored("", slot));
            matches!(verdict, Some(Err(Reject::WouldDeadlock { is_certain: true, .. })))
        })?;
        Some(Why::Deadlocked { queue: child.queue.clone(), id: child.id.clone() })
    }

    fn why_leased(&self, package: &Package, until: Wall) -> Why {
        let session = self.state.sessions.at(package.session);
        let worker = session.worker.clone();
        if session.stuck {
            return Why::WithStuckWorker { worker };
        }
        if package.is_running() {
            return Why::InHand { worker, until };
        }
        let leases = &self.index.of_session(package.session).leases;
        Why::Prefetched { worker, before: leases.count_before(package.fence.0) }
    }

    fn why_waiting(&self, number: QueueNo, slot: Slot, package: &Package) -> Vec<Why> {
        let (queue, queue_index) = (self.state.queues.at(number), self.index.of_queue(number));
        let mut reasons = Vec::new();
        if queue.deleting {
            reasons.push(Why::QueueDeleting);
        }
        if queue.paused {
            reasons.push(Why::QueuePaused);
        }
        let limit = queue.settings.max_in_flight;
        if limit > 0 && queue_index.leased >= u64::from(limit) {
            reasons.push(Why::QueueCap { limit });
        }
        reasons.extend(self.why_held_back(slot));
        let counts = self.count_workers(number, package);
        let away = counts.detached + counts.between_calls;
        let unavailable =
            away + counts.draining + counts.silent + counts.stuck + counts.full + counts.busy_with_suspect;
        if counts.subscribed == 0 {
            reasons.push(Why::NoWorkers);
        } else if unavailable + counts.free == 0 {
            reasons.push(Why::KindNotTaken { kind: package.body.kind().clone(), workers: counts.subscribed });
        } else if counts.free == 0 {
            let each = [
                (counts.stuck, Why::Stuck { workers: counts.stuck }),
                (counts.full, Why::NoCredit { workers: counts.full }),
                (counts.busy_with_suspect, Why::Suspect { workers: counts.busy_with_suspect }),
                (counts.between_calls, Why::BetweenCalls { workers: counts.between_calls }),
                (counts.silent, Why::Silent { workers: counts.silent }),
                (counts.draining, Why::Draining { workers: counts.draining }),
                (counts.detached, Why::Detached { workers: counts.detached }),
            ];
            reasons.extend(each.into_iter().filter(|(workers, _)| *workers > 0).map(|(_, why)| why));
        }
        let Some(seq) = package.position() else {
            // Only a review of the groups is still to reach it.
            return if reasons.is_empty() { vec![Why::Next] } else { reasons };
        };
        let head = Head { level: package.level, seq, slot };
        let (higher, older) = queue_index.all.of(package.suspect).before(&head);
        if higher + older > 0 {
            reasons.push(Why::Behind { higher, older });
        } else if reasons.is_empty() {
            reasons.push(Why::Next);
        }
        reasons
    }

    /// Why its group or a rate limit keeps a READY package from starting.
    pub(crate) fn why_held_back(&self, slot: Slot) -> Vec<Why> {
        let package = self.state.packages.at(slot);
        let (queue, mut reasons) = (self.state.queues.at(package.queue), Vec::new());
        let key = package.body.group();
        if let Some((key, group)) = key.and_then(|key| self.index.of_queue(package.queue).groups.get_key_value(key)) {
            let limited_kind =
                |slot: Slot| queue.settings.kind_concurrency.get_key_value(&**self.state.packages.at(slot).body.kind());
            let ahead = |next: Offers| {
                next.iter().copied().find(|next| limited_kind(*next) == limited_kind(slot)).unwrap_or(next[0])
            };
            match group.next(key, &queue.settings, &self.index.of_queue(package.queue).served_kinds).map(ahead) {
                Ok(next) if self.state.packages.at(next).seq >= package.seq => {
                    let by = self.promised_in_group(package).filter(|by| by.seq < package.seq);
                    let blocked = |id| Why::GroupBlocked { group: key.clone(), by: id, state: Phase::Ready };
                    reasons.extend(by.map(|by| blocked(by.body.id().clone())));
                }
                Ok(by) | Err(Blocked::Behind(by)) => {
                    let by = self.state.packages.at(by);
                    reasons.push(Why::GroupBlocked { group: key.clone(), by: by.body.id().clone(), state: by.phase });
                }
                Err(Blocked::Full | Blocked::NothingReady) => {
                    reasons.push(Why::GroupCap { group: key.clone(), limit: queue.settings.concurrency_of(key) });
                }
            }
        }
        for group in key.map(Some).into_iter().chain([None]) {
            if let Some(bucket) = queue.buckets.get(group.map_or("", |key| &**key)).filter(|bucket| bucket.empty) {
                reasons
                    .push(Why::RateLimited { group: group.cloned(), until: self.state.clocks().wall_of(bucket.due) });
            }
        }
        reasons
    }

    fn count_workers(&self, queue: QueueNo, package: &Package) -> WorkerCounts {
        let mut counts = WorkerCounts::default();
        let sessions = self.state.sessions.iter();
        for (number, session) in sessions.filter(|(_, session)| session.queues.binary_search(&queue).is_ok()) {
            counts.subscribed += 1;
            if session.takes(package) {
                *self.counter_for(number, package.suspect, &mut counts) += 1;
            }
        }
        counts
    }

    fn counter_for<'a>(&self, number: SessionNo, suspect: bool, counts: &'a mut WorkerCounts) -> &'a mut usize {
        let (session, session_index) = (self.state.sessions.at(number), self.index.of_session(number));
        let is_attached = session.is_attached(self.state.leader_index);
        if !is_attached && !session.unary {
            &mut counts.detached
        } else if session.draining {
            &mut counts.draining
        } else if !is_attached {
            &mut counts.between_calls
        } else if session.stuck {
            &mut counts.stuck
        } else if session.silent {
            &mut counts.silent
        } else if (session.runs_batches && session_index.suspects > 0)
            || (!suspect && self.awaits_suspect(&self.index.classes[session_index.class as usize]))
        {
            &mut counts.busy_with_suspect
        } else if session_index.rank.is_none() {
            &mut counts.full
        } else if suspect && !session_index.without_suspect {
            &mut counts.busy_with_suspect
        } else {
            &mut counts.free
        }
    }
}
