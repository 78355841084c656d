//! Why a package is not being worked on: what the state says, for people.

use std::sync::Arc;

use wharf_base::types::{PackageId, QueueName, State as Phase, Wall};

use super::state::{Package, QueueNo, SessionNo, Slot};
use super::tables::ready::Head;
use super::{Machine, Reject, Result};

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
struct Takers {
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
    /// Why the package is not being worked on. Looks at every session of its queue.
    pub fn explain(&self, queue: &str, id: &str) -> Result<Explanation> {
        let number = self.queue_no(queue)?;
        let named = id.into();
        let Some(slot) = self.find(number, &named) else {
            let not_found = || Reject::PackageNotFound { queue: queue.to_owned(), id: id.to_owned() };
            let grave = self.find_grave(number, &named).ok_or_else(not_found)?;
            return Ok(Explanation { state: grave.phase, reasons: vec![Why::Finished] });
        };
        let package = self.state.packages.at(slot);
        let until = self.state.wall.plus(package.ticks.since(self.state.ticks));
        let reasons = match package.phase {
            Phase::Ready => self.what_keeps(number, slot, package),
            Phase::Scheduled if package.awaited().next().is_some() => package.why_awaiting(),
            Phase::Scheduled if package.ticks.0 == 0 => {
                vec![Why::NotBefore { until: package.body.not_before().unwrap_or_default() }]
            }
            Phase::Scheduled => vec![Why::Backoff { until, attempts: package.attempts }],
            Phase::Leased => vec![self.who_has(package, until)],
            Phase::Dead => {
                let moved_to = package.carried().and_then(|carried| carried.moved_to.clone());
                vec![moved_to.map_or(Why::Failed, |to| Why::Moved { to })]
            }
            _ => vec![Why::Finished],
        };
        Ok(Explanation { state: package.phase, reasons })
    }

    fn who_has(&self, package: &Package, until: Wall) -> Why {
        let worker = self.state.sessions.at(package.session).worker.clone();
        if package.in_hand() {
            return Why::InHand { worker, until };
        }
        let leases = &self.index.held(package.session).leases;
        Why::Prefetched { worker, before: leases.count_before(package.fence.0) }
    }

    fn what_keeps(&self, number: QueueNo, slot: Slot, package: &Package) -> Vec<Why> {
        let (queue, line) = (self.state.queues.at(number), self.index.line(number));
        let mut reasons = Vec::new();
        if queue.deleting {
            reasons.push(Why::QueueDeleting);
        }
        if queue.paused {
            reasons.push(Why::QueuePaused);
        }
        let limit = queue.settings.max_in_flight;
        if limit > 0 && line.leased >= u64::from(limit) {
            reasons.push(Why::QueueCap { limit });
        }
        reasons.extend(self.why_held_back(slot));
        let takers = self.takers(number, package);
        let away = takers.detached + takers.between_calls;
        let kept = away + takers.draining + takers.silent + takers.full + takers.busy_with_suspect;
        if takers.subscribe == 0 {
            reasons.push(Why::NoWorkers);
        } else if kept + takers.free == 0 {
            reasons.push(Why::KindNotTaken { kind: package.body.kind().clone(), workers: takers.subscribe });
        } else if takers.free == 0 {
            let each = [
                (takers.full, Why::NoCredit { workers: takers.full }),
                (takers.busy_with_suspect, Why::Suspect { workers: takers.busy_with_suspect }),
                (takers.between_calls, Why::BetweenCalls { workers: takers.between_calls }),
                (takers.silent, Why::Silent { workers: takers.silent }),
                (takers.draining, Why::Draining { workers: takers.draining }),
                (takers.detached, Why::Detached { workers: takers.detached }),
            ];
            reasons.extend(each.into_iter().filter(|(workers, _)| *workers > 0).map(|(_, why)| why));
        }
        let Some(seq) = package.position() else { return reasons };
        let head = Head { level: package.level, seq, slot };
        let (higher, older) = line.all.of(package.suspect).before(&head);
        if higher + older > 0 {
            reasons.push(Why::Behind { higher, older });
        } else if reasons.is_empty() {
            reasons.push(Why::Next);
        }
        reasons
    }

    fn takers(&self, queue: QueueNo, package: &Package) -> Takers {
        let mut takers = Takers::default();
        let sessions = self.state.sessions.iter();
        for (number, session) in sessions.filter(|(_, session)| session.queues.binary_search(&queue).is_ok()) {
            takers.subscribe += 1;
            if session.takes(package) {
                *self.what_keeps_it(number, package.suspect, &mut takers) += 1;
            }
        }
        takers
    }

    fn what_keeps_it<'a>(&self, number: SessionNo, suspect: bool, takers: &'a mut Takers) -> &'a mut usize {
        let (session, hold) = (self.state.sessions.at(number), self.index.held(number));
        let is_attached = session.is_attached(self.state.leader_index);
        if !is_attached && !session.unary {
            &mut takers.detached
        } else if session.draining {
            &mut takers.draining
        } else if !is_attached {
            &mut takers.between_calls
        } else if session.silent {
            &mut takers.silent
        } else if hold.place.is_none() {
            &mut takers.full
        } else if suspect && !hold.clean {
            &mut takers.busy_with_suspect
        } else {
            &mut takers.free
        }
    }
}
