//! Verifies the invariants from scratch. Tests and simulations do so after every step, and `wharf check` on every node.

use std::collections::BTreeMap;

use wharf_base::types::{Fence, PackageId, State as Phase};

use crate::index::queue::{QueueIndex, ReadyOrders};
use crate::index::sessions::Class;
use crate::index::{Index, Timer};
use crate::machine::Machine;
use crate::model::alert::targets;
use crate::model::profile::Profile;
use crate::model::{NONE, QueueNo};
use crate::tables::ids::IdTarget;

impl Machine {
    /// Returns a message for each violated invariant.
    pub fn check(&self) -> Vec<String> {
        let mut violations = self.check_entries();
        let mut expect = |holds: bool, what: &dyn Fn() -> String| {
            if !holds {
                violations.push(what());
            }
        };
        let state = &self.state;
        for (table, sound) in [
            ("packages", state.packages.check()),
            ("queues", state.queues.check()),
            ("sessions", state.sessions.check()),
        ] {
            expect(sound.is_ok(), &|| format!("{table}: {}", sound.clone().err().unwrap_or_default()));
        }

        let mut ids: BTreeMap<(QueueNo, &PackageId), u32> = BTreeMap::new();
        let mut fences: BTreeMap<Fence, u32> = BTreeMap::new();
        for (slot, package) in state.packages.iter() {
            let name = || format!("{}/{} (slot {slot})", package.body.queue(), package.body.id());
            let queue = state.queues.get(package.queue);
            expect(queue.is_some_and(|q| q.name == *package.body.queue()), &|| {
                format!("{}: its queue does not exist", name())
            });
            expect(ids.insert((package.queue, package.body.id()), slot).is_none(), &|| format!("{}: twice", name()));
            expect(package.fence.0 <= state.revision.0, &|| format!("{}: fence {} is too new", name(), package.fence));
            expect(package.settled <= package.fence, &|| format!("{}: settled a lease it never had", name()));
            expect(self.find(package.queue, &package.body.id().into()) == Some(slot), &|| {
                format!("{}: not found by id", name())
            });
            let noted = self.index.of_queue(package.queue).ids.read(self.index.id_entries.at(slot));
            expect(noted == IdTarget::Package(slot), &|| format!("{}: its id entry points to {noted:?}", name()));
            let leased = package.phase == Phase::Leased;
            expect(leased == (package.session != NONE), &|| {
                format!("{}: {:?} with session {}", name(), package.phase, package.session)
            });
            if leased {
                expect(state.sessions.get(package.session).is_some(), &|| {
                    format!("{}: its session does not exist", name())
                });
                expect(fences.insert(package.fence, slot).is_none(), &|| {
                    format!("{}: fence {} twice", name(), package.fence)
                });
                let attached =
                    state.sessions.get(package.session).is_some_and(|session| session.is_attached(state.leader_index));
                let unary = state.sessions.get(package.session).is_some_and(|session| session.unary);
                let alarm = self.index.of_session(package.session).alarm.filter(|alarm| *alarm <= package.ticks);
                let armed = alarm.is_some_and(|due| self.index.timers.contains(&(due, Timer::Lease(package.session))));
                let runs = attached || unary;
                expect(!package.is_running() || armed || !runs, &|| format!("{}: running without a timer", name()));
                expect(!unary || package.is_running(), &|| format!("{}: prefetched without a stream", name()));
            }
            let can_go_forward =
                package.phase == Phase::Completed || (!package.phase.is_finished() && package.body.expire().is_some());
            expect(!(can_go_forward && package.is_rolling_back()), &|| {
                format!("{}: it can end otherwise than by its rollback", name())
            });
            expect(!package.has_outdated_claim(), &|| format!("{}: its claim disagrees with its state", name()));
            let finished = package.phase.is_finished();
            expect(!finished || !package.suspect, &|| format!("{}: finished but still suspect", name()));
            expect(!package.is_removable() || package.body.payload_len() == 0, &|| {
                format!("{}: keeps its payload", name())
            });
        }
        for (number, session) in state.sessions.iter() {
            let session_index = self.index.of_session(number);
            let held = session_index.leases.len();
            expect(session_index.running == self.running_leases(number), &|| {
                format!("session {}: {} running of {held}", session.id, session_index.running)
            });
            let oldest = session_index
                .leases
                .slots()
                .take(session_index.running)
                .all(|slot| state.packages.at(slot).is_running());
            expect(oldest, &|| format!("session {}: its oldest leases are not the running ones", session.id));
            let waits = session.unary && !session.is_attached(state.leader_index);
            expect(!session.draining || held > 0 || waits, &|| {
                format!("session {}: drained but not removed", session.id)
            });
        }
        for (name, alert) in &state.alerts {
            for target in targets(&alert.stored) {
                expect(self.index.queue(target).is_some(), &|| format!("alert {name}: {target} does not exist"));
            }
        }
        for (referrer, name, _) in state.owners.iter() {
            expect(self.reference(referrer, name).is_some(), &|| {
                format!("{referrer:?} {name}: has an owner, but does not exist")
            });
        }
        self.check_scheduling(&mut expect);
        self.compare(&Index::rebuild(state), &mut expect);
        expect(self.undelivered().is_none(), &|| self.undelivered().unwrap_or_default());
        violations
    }

    /// Compares the live index with a rebuilt one.
    fn compare(&self, fresh: &Index, expect: &mut dyn FnMut(bool, &dyn Fn() -> String)) {
        let live = &self.index;
        let mut same = |what: &str, holds: bool| expect(holds, &|| format!("{what} differ from a recount"));
        same("queue names", live.queue_by_name == fresh.queue_by_name);
        same("session ids", live.session_by_id == fresh.session_by_id);
        same("bytes", (live.bytes, live.finished_bytes) == (fresh.bytes, fresh.finished_bytes));
        same("overheads", (live.overhead, live.finished_overhead) == (fresh.overhead, fresh.finished_overhead));
        same("payload bytes", live.payloads == fresh.payloads);
        same("dead jobs", live.deaths == fresh.deaths);
        same("tombstones", live.tombstones == fresh.tombstones);
        same("leases", live.leases == fresh.leases);
        same("queues with finished packages", live.with_finished == fresh.with_finished);
        same("queues in review", live.in_review == fresh.in_review);
        same("queues over retention", live.over_retention == fresh.over_retention);
        same("classes", live.class_by_key.keys().eq(fresh.class_by_key.keys()));
        same("wall clock timers", live.alarms == fresh.alarms);
        same("bytes of attributes", live.attribute_bytes == fresh.attribute_bytes);
        same("patterns of routes", live.patterns.same(&fresh.patterns));
        same("queues with a schema", live.schemas == fresh.schemas);
        same("watches of alerts", live.watches == fresh.watches);
        same("references to queues", live.references == fresh.references);
        same("shared results", live.repeated_result_bytes == fresh.repeated_result_bytes);
        same("quotas", live.quotas == fresh.quotas && live.outdated_usage.is_empty());
        same("parked packages and reservations", live.parking == fresh.parking);
        same("copies and dead letters of jobs", live.jobs == fresh.jobs);
        same("dependents", live.dependents == fresh.dependents);
        same("schedules, batches and expiring attributes", live.catalog == fresh.catalog);
        same("unsettled groups", live.dirty.is_empty());
        same("touched queues", live.touched.is_empty());
        // A timer may have fired without effect while its session was detached.
        let may_differ = |timer: &Timer| match timer {
            Timer::Grace(number) => self.state.sessions.get(*number).is_none_or(|session| {
                self.is_in_failover_grace(*number)
                    || (session.unary && !self.index.of_session(*number).leases.is_empty())
            }),
            // Lease timers may be early. `check` verifies for each lease that its timer is not late.
            Timer::Lease(_) => true,
            _ => false,
        };
        let comparable =
            |index: &Index| index.timers.iter().filter(|(_, timer)| !may_differ(timer)).copied().collect::<Vec<_>>();
        same("timers", comparable(live) == comparable(fresh));
        for (number, queue) in self.state.queues.iter() {
            same("usage totals", live.usage_of(&self.state, number) == fresh.usage_of(&self.state, number));
            let (live, fresh) = (live.of_queue(number), fresh.of_queue(number));
            same(&format!("orders and counts of {}", queue.name), queue_indexes_equal(live, fresh));
        }
        for (number, session) in self.state.sessions.iter() {
            let (held, rebuilt) = (live.of_session(number), fresh.of_session(number));
            let equal = held.leases == rebuilt.leases
                && held.bytes == rebuilt.bytes
                && held.suspects == rebuilt.suspects
                && held.running == rebuilt.running
                && held.rank == rebuilt.rank
                && held.limited == rebuilt.limited
                && held.without_suspect == rebuilt.without_suspect;
            same(&format!("leases of session {}", session.id), equal);
            let credit = |index: &Index| {
                let class: &Class = &index.classes[index.of_session(number).class as usize];
                (class.key.clone(), class.without_suspect.clone(), class.with_suspect.clone(), class.sessions)
            };
            same(&format!("class of session {}", session.id), credit(live) == credit(fresh));
        }
    }

    /// Reports a package that could be leased although its queue is not a candidate for matching.
    fn undelivered(&self) -> Option<String> {
        let idle = self.state.queues.iter().filter(|(number, _)| !self.index.candidates.contains(number));
        let found = idle.filter_map(|(number, queue)| Some((queue, self.choose(number)?))).next();
        let (queue, (head, session)) = found?;
        let id = &self.state.packages.at(head.slot).body.id();
        let session = &self.state.sessions.at(session).id;
        Some(format!("{}/{id} is ready, session {session} has credit, and the queue is not a candidate", queue.name))
    }
}

fn queue_indexes_equal(live: &QueueIndex, fresh: &QueueIndex) -> bool {
    let counts = |queue_index: &QueueIndex| {
        (
            queue_index.scheduled,
            queue_index.retrying,
            queue_index.letters,
            queue_index.suspended,
            queue_index.unread_messages,
            queue_index.ready,
            queue_index.leased,
            queue_index.bytes,
            queue_index.finished_bytes,
            queue_index.sessions,
            queue_index.repeated_result_bytes,
        )
    };
    counts(live) == counts(fresh)
        && live.ids.len() == fresh.ids.len()
        && live.by_seq == fresh.by_seq
        && live.kept == fresh.kept
        && (&live.results, &live.schedule_runs, &live.served_kinds)
            == (&fresh.results, &fresh.schedule_runs, &fresh.served_kinds)
        && live.all == fresh.all
        && kinds(live).eq(kinds(fresh))
        && live.finished == fresh.finished
        && live.dead == fresh.dead
        && live.stranded == fresh.stranded
        && (&live.groups, &live.grouped, &live.unique) == (&fresh.groups, &fresh.grouped, &fresh.unique)
        && (live.limited, live.throttled, &live.buckets, live.bucket_timer)
            == (fresh.limited, fresh.throttled, &fresh.buckets, fresh.bucket_timer)
        && (&live.pauses, live.pause_timer, &live.kind_limits) == (&fresh.pauses, fresh.pause_timer, &fresh.kind_limits)
        && live.classes.len() == fresh.classes.len()
        && (live.finished_timer, live.tombstone_timer, live.idle_timer)
            == (fresh.finished_timer, fresh.tombstone_timer, fresh.idle_timer)
        && (live.watched, live.touched) == (fresh.watched, fresh.touched)
}

/// The index of each kind in comparable form. Whether a queue's only kind has its own lane depends on history.
fn kinds(queue_index: &QueueIndex) -> impl Iterator<Item = (&str, u64, &Profile, &ReadyOrders)> {
    queue_index.kinds.iter().map(move |(name, kind)| (&**name, kind.packages, &kind.profile, queue_index.lane(kind)))
}
