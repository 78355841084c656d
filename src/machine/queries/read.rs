//! Owned views of packages, queues, sessions and the cluster, for the API, dispatch and metrics.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use wharf_base::proto::internal::{ClusterSettings, MemberSettings, NewPackage};
use wharf_base::types::{Blob, Epoch, Fence, NodeId, QueueName, Revision, State as Phase, Ticks, Wall};

use crate::machine::Machine;
use crate::model::effect::{Delivery, SessionId};
use crate::model::package::Carried;
use crate::model::queue::phases;
use crate::model::reject::{Reject, Result};
use crate::model::run::Run;
use crate::model::view::{PackageView, QueueView, SessionStatus, SessionView, Summary};
use crate::model::{QueueNo, SessionNo, Slot, version};
use crate::tables::pattern;
use crate::tables::tombstones::Tombstone;

/// Limits the idle sessions of a class that are counted when rebalancing prefetched leases.
const MAX_IDLE: usize = 64;

impl PackageView {
    pub(super) fn removed(queue: QueueName, id: &str, state: Phase, fence: Fence) -> Self {
        Self {
            body: None,
            queue,
            id: id.into(),
            state,
            priority: 0,
            max_attempts: 0,
            attempts: 0,
            fence,
            worker: None,
            session: None,
            lease_expire: None,
            due: None,
            finish: None,
            checkpoint: Blob::default(),
            result: Blob::default(),
            result_content_type: "".into(),
            result_evicted: false,
            moved_to: None,
            last_failure: None,
            inputs: None,
            run: None,
            seq: 0,
            create_revision: Revision(0),
            revision: Revision(0),
        }
    }
}

impl Machine {
    /// Returns a package, or a partial view from its tombstone.
    pub fn package(&self, queue: &str, id: &str) -> Result<PackageView> {
        let number = self.queue_no(queue)?;
        let named = id.into();
        if let Some(slot) = self.find_by_any_id(number, &named) {
            return Ok(self.package_view(slot));
        }
        match self.find_tombstone(number, &named) {
            Some(tombstone) => Ok(self.tombstone_view(number, id, tombstone)),
            None => Err(Reject::PackageNotFound { queue: queue.to_owned(), id: id.to_owned() }),
        }
    }

    /// The run of a stored package.
    pub fn run_of(&self, queue: &str, id: &str) -> Option<&Run> {
        self.state.packages.at(self.locate(queue, id)?).run().map(AsRef::as_ref)
    }

    /// The numbers of schedules, and of open or sealed batches.
    pub fn scheduling_counts(&self) -> (usize, usize) {
        (self.state.schedules.len(), self.state.batches.len() - self.index.catalog.ended_batches.len())
    }

    /// The messages in the mailboxes of a queue's unfinished packages.
    pub fn unread_messages(&self, queue: &str) -> u64 {
        self.index.queue(queue).map_or(0, |queue| self.index.of_queue(queue).unread_messages)
    }

    pub fn route_count(&self) -> usize {
        self.state.routes.len()
    }

    /// The number of queues with a payload schema.
    pub fn schemas(&self) -> u64 {
        self.index.schemas
    }

    /// The schema that a new package's payload must satisfy. `None` if the queue has none, or if the package is a
    /// duplicate, which must get its original answer.
    pub fn schema_for(&self, new: &NewPackage) -> Option<Bytes> {
        let number = self.queue_no(&new.queue).ok()?;
        let schema = &self.state.queues.at(number).settings.payload_schema;
        if schema.is_empty() {
            return None;
        }
        let named = new.id.as_str().into();
        let known = match self.find(number, &named) {
            Some(slot) => Some(self.state.packages.at(slot).content_hash),
            None => self.find_tombstone(number, &named).map(|tombstone| tombstone.content_hash),
        };
        (known != Some(new.content_hash)).then(|| schema.clone())
    }

    pub(crate) fn package_view(&self, slot: Slot) -> PackageView {
        let package = self.state.packages.at(slot);
        let body = &package.body;
        let settings = &self.state.queues.at(package.queue).settings;
        let session = self.state.sessions.get(package.session);
        let extra = package.extra.as_deref();
        let carried = package.carried().map(|carried| Carried::clone(carried)).unwrap_or_default();
        let wall_of = |ticks: Ticks| self.state.wall.plus(ticks.since(self.state.ticks));
        PackageView {
            queue: body.queue().clone(),
            id: body.id().clone(),
            state: package.phase,
            priority: body.priority().map_or(settings.default_priority, u32::from),
            max_attempts: body.max_attempts().unwrap_or(settings.max_attempts),
            attempts: package.attempts,
            fence: package.fence,
            worker: session
                .map(|session| session.worker.clone())
                .or_else(|| extra.and_then(|extra| extra.worker.clone())),
            session: session.map(|session| session.id.clone()),
            lease_expire: package.is_running().then(|| wall_of(package.ticks)),
            due: match package.ticks.0 {
                _ if package.phase != Phase::Scheduled => None,
                0 => package.due(),
                _ => Some(wall_of(package.ticks)),
            },
            finish: package.phase.is_finished().then(|| extra.map_or(Wall(0), |extra| extra.finish)),
            checkpoint: carried.checkpoint,
            result: carried.result,
            result_content_type: carried.result_content_type.unwrap_or_else(|| "".into()),
            result_evicted: extra.is_some_and(|extra| extra.result_evicted),
            moved_to: carried.moved_to,
            last_failure: carried.failure.as_deref().cloned(),
            inputs: carried.inputs,
            run: package.visible_run(),
            seq: package.seq,
            create_revision: package.create_revision,
            revision: package.revision(),
            body: Some(package.body.clone()),
        }
    }

    pub(super) fn tombstone_view(&self, queue: QueueNo, id: &str, tombstone: Tombstone) -> PackageView {
        PackageView::removed(self.state.queues.at(queue).name.clone(), id, tombstone.phase, tombstone.fence)
    }

    pub fn queue(&self, name: &str) -> Result<QueueView> {
        self.queue_no(name).map(|number| self.queue_view(number))
    }

    /// The queues whose names start with `prefix`, sorted by name.
    pub fn queues(&self, prefix: &str) -> Vec<QueueView> {
        self.queues_after(prefix, None, usize::MAX)
    }

    /// Up to `max` queues whose names start with `prefix` and sort after `after`.
    pub fn queues_after(&self, prefix: &str, after: Option<&str>, max: usize) -> Vec<QueueView> {
        let from = match after.filter(|after| *after >= prefix) {
            Some(after) => Bound::Excluded(after),
            None => Bound::Included(prefix),
        };
        let names = self.index.queue_by_name.range::<str, _>((from, Bound::Unbounded));
        let selected = names.take_while(|(name, _)| name.as_str().starts_with(prefix)).take(max);
        selected.map(|(_, number)| self.queue_view(*number)).collect()
    }

    pub(crate) fn queue_view(&self, number: QueueNo) -> QueueView {
        let queue = self.state.queues.at(number);
        let queue_index = self.index.of_queue(number);
        let oldest = self.index.ready_since(&self.state, queue.name.as_str());
        QueueView {
            name: queue.name.clone(),
            settings: queue.settings.to_proto(),
            paused: queue.paused,
            sealed: queue.sealed,
            ended: queue.sealed && queue_index.live() == 0,
            revision: queue.revision,
            scheduled: queue_index.scheduled,
            ready: queue_index.ready,
            leased: queue_index.leased,
            completed: queue.completed,
            dead: queue_index.dead.len() as u64,
            cancelled: queue.cancelled,
            expired: queue.expired,
            submitted: queue.submitted,
            bytes: queue_index.bytes
                - if self.state.has(version::SHARED_RESULTS) { queue_index.repeated_result_bytes } else { 0 },
            oldest_ready_age_ms: oldest.map_or(0, |since| self.state.wall.since(since)),
            workers: queue_index.sessions,
            lease_ends: queue.lease_ends,
            groups: queue_index.groups.len() as u64,
            throttled: queue_index.throttled,
            retrying: queue_index.retrying,
            suspended: queue_index.suspended,
        }
    }

    pub fn session(&self, session: &str) -> Result<SessionView> {
        self.session_no(session).map(|number| self.session_view(number))
    }

    /// The sessions that subscribe to `queue`, or all sessions, sorted by id.
    pub fn sessions(&self, queue: Option<&str>) -> Vec<SessionView> {
        self.sessions_after(queue, None, usize::MAX)
    }

    /// Like [`Machine::sessions`], but returns up to `max` whose ids sort after `after`.
    pub fn sessions_after(&self, queue: Option<&str>, after: Option<&str>, max: usize) -> Vec<SessionView> {
        let queue = match queue.map(|name| self.queue_no(name)) {
            Some(Err(_)) => return Vec::new(),
            Some(Ok(number)) => Some(number),
            None => None,
        };
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let numbers = self.index.session_by_id.range::<str, _>((from, Bound::Unbounded)).map(|(_, number)| *number);
        let selected = numbers.filter(|number| {
            queue.is_none_or(|queue| self.state.sessions.at(*number).queues.binary_search(&queue).is_ok())
        });
        selected.take(max).map(|number| self.session_view(number)).collect()
    }

    pub(crate) fn session_view(&self, number: SessionNo) -> SessionView {
        let session = self.state.sessions.at(number);
        let session_index = self.index.of_session(number);
        // A unary session is detached between its calls, and must still learn that it is draining.
        let status = if session.draining && (session.unary || session.is_attached(self.state.leader_index)) {
            SessionStatus::Draining
        } else if !session.is_attached(self.state.leader_index) {
            SessionStatus::Detached
        } else if session.stuck {
            SessionStatus::Stuck
        } else if session.silent {
            SessionStatus::Silent
        } else {
            SessionStatus::Attached
        };
        SessionView {
            session: session.id.clone(),
            worker: session.worker.clone(),
            epoch: session.epoch,
            status,
            queues: session.queues.iter().map(|queue| self.state.queues.at(*queue).name.clone()).collect(),
            kinds: session.all_kinds(),
            labels: session.labels.clone(),
            max_in_flight: session.max_in_flight,
            max_in_flight_bytes: session.max_in_flight_bytes,
            concurrency: session.concurrency,
            leased: session_index.leases.len() as u32,
            leased_bytes: session_index.bytes,
            prefetched: (session_index.leases.len() - session_index.running) as u32,
            open: session.open,
        }
    }

    /// The highest fence that the session has acknowledged. 0 if there is none, or no such session.
    pub fn received(&self, session: &str) -> Fence {
        self.session_no(session).map_or(Fence(0), |number| self.state.sessions.at(number).received)
    }

    /// The session's leases, oldest first, for dispatch to resend after a rebuild.
    pub fn held(&self, session: &str) -> Vec<Delivery> {
        let Ok(number) = self.session_no(session) else { return Vec::new() };
        self.index.of_session(number).leases.slots().map(|slot| self.delivery(slot)).collect()
    }

    /// The packages of a session's oldest leases.
    pub fn held_packages(&self, session: &str, max: usize) -> Vec<PackageView> {
        let Ok(number) = self.session_no(session) else { return Vec::new() };
        self.index.of_session(number).leases.slots().take(max).map(|slot| self.package_view(slot)).collect()
    }

    /// The queues to which a redrive can return the dead letters of the queue with this canonical name.
    pub fn dead_letter_sources(&self, queue: &str) -> Vec<QueueName> {
        self.index.queue_by_name.keys().filter(|source| self.is_source_of(source, queue)).cloned().collect()
    }

    /// Whether the pattern of any route matches a subject.
    pub fn has_route_for(&self, subject: &str) -> bool {
        pattern::check_subject(subject).is_ok() && !self.index.patterns.matching(subject).is_empty()
    }

    /// Whether a submit creates its queue.
    pub fn creates_queues(&self) -> bool {
        self.state.cluster.auto_create_queues
    }

    /// The fence and holder of a leased package, if it is leased.
    pub fn holder(&self, queue: &str, id: &str) -> Option<(Fence, SessionId)> {
        let slot = self.find(self.queue_no(queue).ok()?, &id.into())?;
        let package = self.state.packages.at(slot);
        let session = self.state.sessions.get(package.session)?;
        Some((package.fence, session.id.clone()))
    }

    /// Packages that `Purge` with these states would remove now.
    pub fn count_purgeable(&self, queue: &str, states: &[u32]) -> Result<u64> {
        let number = self.queue_no(queue)?;
        let phases = phases(states)?;
        let queue_index = self.index.of_queue(number);
        let selected = Phase::ALL.into_iter().filter(|phase| phases & (1 << *phase as u32) != 0);
        let count = |phase: Phase| match phase {
            Phase::Scheduled => queue_index.scheduled,
            Phase::Ready => queue_index.ready,
            Phase::Leased => queue_index.leased,
            finished => queue_index.kept[finished as usize],
        };
        Ok(selected.map(count).sum())
    }

    /// Sessions with prefetched leases that an idle session could run, or that may keep the slots of a limited kind, and how
    /// many to reclaim from each. Dispatch uses this for best-effort rebalancing.
    pub fn recallable(&self) -> Vec<(SessionId, Epoch, u32)> {
        let mut found = Vec::new();
        for (number, session) in self.state.sessions.iter() {
            let session_index = self.index.of_session(number);
            let prefetched = session_index.leases.len() - session_index.running;
            if prefetched == 0 || !session.is_attached(self.state.leader_index) {
                continue;
            }
            // Only the worker knows whether its batches leave a slot free.
            if session.runs_batches
                && session.queues.iter().any(|queue| self.index.of_queue(*queue).kind_limits.is_some())
            {
                found.push((session.id.clone(), session.epoch, prefetched as u32));
                continue;
            }
            let Some((_, slot)) = session_index.leases.last() else { continue };
            let package = self.state.packages.at(slot);
            let classes =
                self.index.classes_of(package.queue).filter(|class| class.takes(package.queue, package.body.kind()));
            let idle: usize = classes
                .flat_map(|class| [&class.without_suspect, &class.with_suspect])
                .map(|ranks| ranks.iter().take_while(|rank| rank.share == 0).take(MAX_IDLE).count())
                .sum();
            if idle > 0 {
                // Share equally between the idle sessions and the current holder.
                let count = (prefetched * idle).div_ceil(idle + 1);
                found.push((session.id.clone(), session.epoch, count as u32));
            }
        }
        found
    }

    /// The fence of the session's newest lease, which is the first that a reclaim takes.
    pub fn newest_lease(&self, session: &str) -> Option<Fence> {
        let (fence, _) = self.index.of_session(self.session_no(session).ok()?).leases.last()?;
        Some(Fence(fence))
    }

    pub fn cluster_settings(&self) -> ClusterSettings {
        self.state.cluster.to_proto()
    }

    pub fn revision(&self) -> Revision {
        self.state.revision
    }

    /// The replicated wall clock.
    pub fn wall(&self) -> wharf_base::types::Wall {
        self.state.wall
    }

    pub fn summary(&self) -> Summary {
        Summary {
            revision: self.state.revision,
            applied_index: self.state.index,
            ticks: self.state.ticks,
            wall: self.state.wall,
            machine_version: self.state.version,
            queues: u64::from(self.state.queues.len()),
            packages: u64::from(self.state.packages.len()),
            packages_bytes: self.memory_used(),
            payload_bytes: self.payload_bytes(),
            tombstones: self.index.tombstones,
            sessions: u64::from(self.state.sessions.len()),
            leases: self.index.leases,
            needs_advance: !self.state.sweeps.is_empty() || self.has_urgent_work(),
            overdue_ms: self.index.timers.first().map_or(0, |(due, _)| self.state.ticks.since(*due)),
            next_timer_ms: self.index.timers.first().map(|(due, _)| due.since(self.state.ticks)),
            next_alarm: self.index.alarms.first().map(|(due, _)| *due),
        }
    }

    /// The queue's canonical name, if it exists.
    pub fn queue_name(&self, name: &str) -> Option<QueueName> {
        self.queue_no(name).ok().map(|number| self.state.queues.at(number).name.clone())
    }

    /// The name of the worker behind a session.
    pub fn worker_name(&self, session: &str) -> Option<Arc<str>> {
        self.session_no(session).ok().map(|number| self.state.sessions.at(number).worker.clone())
    }

    /// The members' priorities and standby flags, by node id. A node that is not listed has the defaults.
    pub fn member_settings(&self) -> &BTreeMap<NodeId, MemberSettings> {
        &self.state.member_settings
    }

    /// When the last backup was confirmed.
    pub fn last_backup(&self) -> Option<Wall> {
        Some(self.state.last_backup).filter(|wall| wall.0 > 0)
    }

    /// Whether the leader should pause before the next `Advance`, which would only continue a sweep beside other work.
    pub fn sweeps_are_yielding(&self) -> bool {
        let mut progress = self.state.sweeps.values().filter_map(|sweep| sweep.progress);
        progress.any(|progress| self.state.ticks.0 < progress.yield_until) && !self.has_urgent_work()
    }

    fn has_urgent_work(&self) -> bool {
        !self.index.candidates.is_empty()
            || !self.index.over_retention.is_empty()
            || !self.index.in_review.is_empty()
            || !self.state.cascades.is_empty()
            || self.state.stale_cursor.is_some()
            || self.can_return_parked()
    }
}
