//! Why a package is not being worked on: what the state says, for people.

use std::sync::Arc;

use wharf_base::types::{PackageId, QueueName, State as Phase, Wall};

use crate::index::group::Blocked;
use crate::machine::Machine;
use crate::model::package::Package;
use crate::model::reject::{Reject, Result};
use crate::model::{QueueNo, SessionNo, Slot};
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

/// A package's state, and what stands in its way, the hardest first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Explanation {
    pub state: Phase,
    pub reasons: Vec<Why>,
}

/// One thing that keeps a package from being worked on, or that says it is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Why {
    /// It has ended; of a tombstone no more is known.
    Finished,
    /// It is DEAD, and stays until somebody decides.
    Failed,
    /// It is DEAD, and lives on as this copy among the dead letters.
    Moved {
        to: Arc<str>,
    },
    /// It is being worked on, until its lease ends.
    InHand {
        worker: Arc<str>,
        until: Wall,
    },
    /// Its worker has it, and works on so many others before.
    Prefetched {
        worker: Arc<str>,
        before: usize,
    },
    /// It rests after a failed attempt.
    Backoff {
        until: Wall,
        attempts: u32,
    },
    /// Its submitter said so.
    NotBefore {
        until: Wall,
    },
    QueuePaused,
    QueueDeleting,
    /// As many are leased as the queue's `max_in_flight` allows.
    QueueCap {
        limit: u32,
    },
    /// No worker subscribes to the queue.
    NoWorkers,
    /// So many workers subscribe to the queue, none to this kind.
    KindNotTaken {
        kind: Arc<str>,
        workers: usize,
    },
    /// Of the workers that would take it, so many have no stream at present.
    Detached {
        workers: usize,
    },
    /// … work by calls, none of which is under way.
    BetweenCalls {
        workers: usize,
    },
    /// … finish what they hold and leave.
    Draining {
        workers: usize,
    },
    /// … let a lease time out, and get nothing until they are heard from.
    Silent {
        workers: usize,
    },
    /// … hold as much as they asked for.
    NoCredit {
        workers: usize,
    },
    /// It was in hand when a worker died; … hold another such package, and one at a time is enough.
    Suspect {
        workers: usize,
    },
    /// So many of its queue go before it, of higher priority or older in its own.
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
    /// Its group has as many leases as `group_concurrency` allows.
    GroupCap {
        group: Arc<str>,
        limit: u32,
    },
    /// The rate limit of its group, or else of its queue, allows the next start then.
    RateLimited {
        group: Option<Arc<str>>,
        until: Wall,
    },
    /// It waits for so many packages, of which this is the first.
    Dependency {
        queue: QueueName,
        id: Arc<str>,
        count: usize,
    },
    /// It is debounced, and waits for the previous package with its key.
    UniqueKeyBusy {
        id: Arc<str>,
    },
    /// Nothing stands in its way.
    Next,
}

/// Workers that would take a package, by what keeps them.
#[derive(Default)]
struct WorkerCounts {
    subscribe: usize,
    free: usize,
    detached: usize,
    between_calls: usize,
    draining: usize,
    silent: usize,
    full: usize,
    busy_with_suspect: usize,
}

impl Machine {
    /// Why its group or a rate limit keeps a READY package from starting.
    pub(crate) fn why_held_back(&self, slot: Slot) -> Vec<Why> {
        let package = self.state.packages.at(slot);
        let (queue, mut reasons) = (self.state.queues.at(package.queue), Vec::new());
        let key = package.body.group();
        if let Some((key, group)) = key.and_then(|key| self.index.of_queue(package.queue).groups.get_key_value(key)) {
            match group.next(&queue.settings, &self.index.of_queue(package.queue).served_kinds) {
                Ok(next) if self.state.packages.at(next).seq >= package.seq => {}
                Ok(by) | Err(Blocked::Behind(by)) => {
                    let by = self.state.packages.at(by);
                    reasons.push(Why::GroupBlocked { group: key.clone(), by: by.body.id().clone(), state: by.phase });
                }
                Err(Blocked::Full | Blocked::NothingReady) => {
                    reasons.push(Why::GroupCap { group: key.clone(), limit: queue.settings.group_concurrency });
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

    /// Why the package is not being worked on. Looks at every session of its queue.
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
            Phase::Scheduled if package.awaited().next().is_some() => package.why_awaiting(),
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

    fn why_leased(&self, package: &Package, until: Wall) -> Why {
        let worker = self.state.sessions.at(package.session).worker.clone();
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
        let workers_for = self.workers_for(number, package);
        let away = workers_for.detached + workers_for.between_calls;
        let kept = away + workers_for.draining + workers_for.silent + workers_for.full + workers_for.busy_with_suspect;
        if workers_for.subscribe == 0 {
            reasons.push(Why::NoWorkers);
        } else if kept + workers_for.free == 0 {
            reasons.push(Why::KindNotTaken { kind: package.body.kind().clone(), workers: workers_for.subscribe });
        } else if workers_for.free == 0 {
            let each = [
                (workers_for.full, Why::NoCredit { workers: workers_for.full }),
                (workers_for.busy_with_suspect, Why::Suspect { workers: workers_for.busy_with_suspect }),
                (workers_for.between_calls, Why::BetweenCalls { workers: workers_for.between_calls }),
                (workers_for.silent, Why::Silent { workers: workers_for.silent }),
                (workers_for.draining, Why::Draining { workers: workers_for.draining }),
                (workers_for.detached, Why::Detached { workers: workers_for.detached }),
            ];
            reasons.extend(each.into_iter().filter(|(workers, _)| *workers > 0).map(|(_, why)| why));
        }
        let Some(seq) = package.position() else { return reasons };
        let head = Head { level: package.level, seq, slot };
        let (higher, older) = queue_index.all.of(package.suspect).before(&head);
        if higher + older > 0 {
            reasons.push(Why::Behind { higher, older });
        } else if reasons.is_empty() {
            reasons.push(Why::Next);
        }
        reasons
    }

    fn workers_for(&self, queue: QueueNo, package: &Package) -> WorkerCounts {
        let mut workers_for = WorkerCounts::default();
        let sessions = self.state.sessions.iter();
        for (number, session) in sessions.filter(|(_, session)| session.queues.binary_search(&queue).is_ok()) {
            workers_for.subscribe += 1;
            if session.takes(package) {
                *self.counter_for(number, package.suspect, &mut workers_for) += 1;
            }
        }
        workers_for
    }

    fn counter_for<'a>(&self, number: SessionNo, suspect: bool, workers_for: &'a mut WorkerCounts) -> &'a mut usize {
        let (session, session_index) = (self.state.sessions.at(number), self.index.of_session(number));
        let is_attached = session.is_attached(self.state.leader_index);
        if !is_attached && !session.unary {
            &mut workers_for.detached
        } else if session.draining {
            &mut workers_for.draining
        } else if !is_attached {
            &mut workers_for.between_calls
        } else if session.silent {
            &mut workers_for.silent
        } else if session_index.place.is_none() {
            &mut workers_for.full
        } else if suspect && !session_index.without_suspect {
            &mut workers_for.busy_with_suspect
        } else {
            &mut workers_for.free
        }
    }
}
