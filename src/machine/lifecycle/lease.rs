//! Grants, extends, validates and ends leases, and decides whether a lost lease counts as an attempt.

use std::sync::Arc;

use wharf_base::types::mutant::Mutant;
use wharf_base::types::{Cause, Fence, PackageId, State as Phase, Ticks, limits, mutant};

use crate::lifecycle::finish::FailedAttempt;
use crate::lifecycle::transition::level;
use crate::machine::Machine;
use crate::model::effect::{Delivery, Effect, LeaseRef};
use crate::model::package::{Package, Settlement};
use crate::model::reject::{Reject, Result};
use crate::model::settings::Settings;
use crate::model::{QueueNo, SessionNo, Slot, version};
use crate::tables::ids::HashedId;
use crate::tables::ready::depth_of;

/// The status of the lease that a settlement names.
pub enum LeaseStatus {
    /// The lease is current.
    Current(Slot),
    /// The lease was already settled in the same way, so the repeat succeeds.
    AlreadySettled,
}

impl Machine {
    /// Leases a ready package to a session. The caller emits the delivery.
    #[inline(always)]
    pub(crate) fn lease(&mut self, slot: Slot, number: SessionNo) {
        let (revision, now) = (self.state.next_revision(), self.state.clocks());
        let package = self.state.packages.at_mut(slot);
        let queue = self.state.queues.at_mut(package.queue);
        let session = self.state.sessions.at_mut(number);
        self.state.grants += 1;
        queue.grants += 1;
        session.served = self.state.grants;
        self.index.unlink(slot, package);
        package.turn = 0;
        if package.fence.0 != 0 && self.state.version >= version::STEPS {
            let extra = package.extra();
            extra.redeliveries = extra.redeliveries.saturating_add(1);
        }
        package.session = number;
        package.fence = Fence(revision.0);
        package.ticks = Ticks(0);
        package.changed = revision;
        if session.runs(self.index.of_session(number).leases.len(), package.fence) {
            package.start_running(&queue.settings, now.ticks, 1);
        }
        package.phase = Phase::Leased;
        self.index.link(slot, package);
        self.index.add_lease(slot, package);
        self.index.refresh(self.state.leader_index, number, session);
        self.pending.changes.record(
            (package, &queue.settings, now),
            Some(Phase::Ready),
            self.index.holder(number),
            None,
            false,
        );
    }

    /// Builds the delivery of a leased package.
    pub(crate) fn delivery(&self, slot: Slot) -> Delivery {
        let package = self.state.packages.at(slot);
        let settings = &self.state.queues.at(package.queue).settings;
        let depth = depth_of(package.level);
        Delivery {
            body: package.body.clone(),
            fence: package.fence,
            lease_ms: settings.first_lease_ms(),
            attempt: package.attempts + 1,
            max_attempts: package.body.max_attempts().unwrap_or(settings.max_attempts),
            priority: u32::from(if depth == 0 { package.level } else { level(settings, &package.body) }),
            depth,
            checkpoint: package.checkpoint(),
            inputs: package.inputs(),
            redeliveries: package.extra.as_ref().map_or(0, |extra| extra.redeliveries),
            run: package.run().cloned(),
            above_limit: self.is_above_limit(package.queue),
            suspect: package.suspect,
            max_result: settings.max_result as u32,
            capture_log: settings.history_details,
        }
    }

    /// Starts a session's oldest prefetched leases, as far as it runs them.
    #[inline(never)]
    pub(crate) fn promote(&mut self, number: SessionNo) {
        while let session_index = self.index.of_session(number)
            && session_index.running < self.state.sessions.at(number).max_running()
            && let Some(slot) = session_index.leases.nth(session_index.running)
            && self.state.sessions.at(number).runs(session_index.running, self.state.packages.at(slot).fence)
        {
            self.start_running(slot, 1);
            self.index.of_session_mut(number).running += 1;
        }
    }

    /// See [`Package::start_running`].
    #[inline]
    pub(crate) fn start_running(&mut self, slot: Slot, parts: u64) {
        let package = self.state.packages.at_mut(slot);
        package.start_running(&self.state.queues.at(package.queue).settings, self.state.ticks, parts);
        self.index.arm_lease_timer(package.session, package.ticks);
    }

    /// Gives a running lease at least half its length from now, because its worker has reconnected. Only an extension
    /// shows that the worker is making progress, so this works a limited number of times between extensions.
    pub(crate) fn renew(&mut self, slot: Slot) {
        let bounded = self.state.version >= version::BOUNDED;
        let package = self.state.packages.at(slot);
        let before = package.ticks;
        if bounded && package.renewals() >= limits::MAX_LEASE_RENEWALS {
            return self.index.arm_lease_timer(package.session, before);
        }
        self.start_running(slot, 2);
        let package = self.state.packages.at_mut(slot);
        if bounded && package.ticks > before {
            package.extra().renewals += 1;
        }
    }

    /// Extends a lease, up to the queue's `max_run`. It never shortens one, so that a heartbeat cannot undo a longer
    /// extension by the handler.
    pub(crate) fn extend_lease(&mut self, slot: Slot, by_ms: Option<u64>) {
        if !self.state.packages.at(slot).is_running() {
            return;
        }
        let (now, revision) = (self.state.ticks, self.state.next_revision());
        let package = self.state.packages.at_mut(slot);
        let settings = &self.state.queues.at(package.queue).settings;
        let end = package.capped(settings.max_run_ms, now, now.plus(by_ms.unwrap_or(settings.lease_ms)));
        package.ticks = package.ticks.max(end);
        if package.renewals() > 0 {
            package.extra().renewals = 0;
        }
        package.changed = revision;
    }

    /// Removes a lease from its session. The caller then changes the package's state and calls
    /// [`Machine::after_release`].
    #[inline(always)]
    pub(crate) fn detach_lease(&mut self, slot: Slot) -> SessionNo {
        let package = self.state.packages.at(slot);
        let (number, queue) = (package.session, package.queue);
        if self.index.remove_lease(package).has_prefetch() {
            self.promote(number);
        }
        // The queue may be below its `max_in_flight` again.
        if self.state.queues.at(queue).settings.max_in_flight > 0 {
            self.index.candidates.insert(queue);
        }
        number
    }

    /// Finds the lease that a settlement names. The fence decides; `holder` is only a lookup hint.
    #[inline(always)]
    pub(crate) fn lease_status(
        &self,
        holder: Option<SessionNo>,
        queue: &str,
        id: &PackageId,
        fence: u64,
        how: Settlement,
    ) -> Result<LeaseStatus> {
        let fence = Fence(fence);
        if let Some(slot) = self.lease_of(holder, fence) {
            let package = self.state.packages.at(slot);
            // This avoids looking up the queue by name.
            let target = self.state.queues.at(package.queue);
            if target.name.as_str() == queue && !target.deleting && package.body.id() == id {
                return Ok(LeaseStatus::Current(slot));
            }
        }
        self.lease_status_by_id(queue, id, fence, how)
    }

    /// The slow path of [`Machine::lease_status`], for a lease that the sender does not hold.
    fn lease_status_by_id(&self, queue: &str, id: &PackageId, fence: Fence, how: Settlement) -> Result<LeaseStatus> {
        let number = self.queue_no(queue)?;
        let named = HashedId::from(id);
        if let Some(slot) = self.find(number, &named) {
            let package = self.state.packages.at(slot);
            return if package.phase == Phase::Leased && (package.fence == fence || mutant::is(Mutant::AcceptAnyFence)) {
                Ok(LeaseStatus::Current(slot))
            } else if package.settled == fence
                && package.settlement == how
                && fence.0 != 0
                && !mutant::is(Mutant::ForgetSettlement)
            {
                Ok(LeaseStatus::AlreadySettled)
            } else if package.phase.is_finished() {
                Err(Reject::AlreadyFinished { state: package.phase })
            } else {
                Err(Reject::LeaseLost { current: package.fence })
            };
        }
        let Some(tombstone) = self.find_tombstone(number, &named) else {
            return Err(Reject::PackageNotFound { queue: queue.to_owned(), id: id.to_string() });
        };
        let same =
            matches!((how, tombstone.phase), (Settlement::Done, Phase::Completed) | (Settlement::Failed, Phase::Dead));
        if same && tombstone.fence == fence && fence.0 != 0 {
            Ok(LeaseStatus::AlreadySettled)
        } else {
            Err(Reject::AlreadyFinished { state: tombstone.phase })
        }
    }

    /// Finds a fence among a session's leases, which are far fewer than a queue's packages.
    fn lease_of(&self, holder: Option<SessionNo>, fence: Fence) -> Option<Slot> {
        self.index.of_session(holder?).leases.get(fence.0)
    }

    /// Records how the holder ended its lease. Completing or failing a package shows that it did not crash the worker.
    #[inline(always)]
    pub(crate) fn settle(&mut self, slot: Slot, how: Settlement) -> &mut Package {
        let package = self.state.packages.at_mut(slot);
        package.settled = package.fence;
        package.settlement = how;
        if how != Settlement::Released {
            package.clear_suspicion();
        }
        package
    }

    pub(crate) fn lease_ref(&self, slot: Slot) -> LeaseRef {
        let package = self.state.packages.at(slot);
        LeaseRef { queue: package.body.queue().clone(), id: package.body.id().clone(), fence: package.fence }
    }

    /// Notifies an attached session that the server has revoked leases.
    pub(crate) fn revoke(&mut self, number: SessionNo, leases: Vec<LeaseRef>, reason: &'static str) {
        let session = self.state.sessions.at(number);
        if !leases.is_empty() && session.is_attached(self.state.leader_index) {
            let (session, epoch) = (session.id.clone(), session.epoch);
            self.pending.effects.push(Effect::Revoke { session, epoch, leases, reason });
        }
    }

    /// The session's leases beyond its concurrency, newest first. It may have started any other without a report so far.
    pub(crate) fn prefetch(&self, number: SessionNo) -> Vec<Slot> {
        let leases = &self.index.of_session(number).leases;
        leases.slots().rev().take(leases.len().saturating_sub(self.state.sessions.at(number).max_running())).collect()
    }

    /// Requeues up to `count` prefetched leases, newest first, at their original positions and without counting an
    /// attempt.
    pub(crate) fn reclaim_prefetch(&mut self, number: SessionNo, count: usize, reason: &'static str) -> usize {
        let slots: Vec<_> = self.prefetch(number).into_iter().take(count).collect();
        self.reclaim(number, &slots, reason);
        slots.len()
    }

    /// Takes back the prefetched packages of a queue that would otherwise start regardless of a new limit.
    pub(crate) fn reclaim_restricted(&mut self, queue: QueueNo, before: &Settings) {
        let after = self.state.queues.at(queue).settings.clone();
        let restricts_all = after.restricts_starts_beyond(before);
        if !restricts_all && before.own_limits() + after.own_limits() == 0 {
            return;
        }
        let sessions: Vec<SessionNo> = self.state.sessions.iter().map(|(number, _)| number).collect();
        for number in sessions {
            let mut slots = self.prefetch(number);
            slots.retain(|slot| {
                let package = self.state.packages.at(*slot);
                package.queue == queue && (restricts_all || after.restricts_beyond(before, &package.body))
            });
            self.reclaim(number, &slots, "reclaimed: the queue has a new limit");
            self.refresh(number);
        }
    }

    fn reclaim(&mut self, number: SessionNo, slots: &[Slot], reason: &'static str) {
        let leases = slots.iter().map(|slot| self.lease_ref(*slot)).collect();
        self.revoke(number, leases, reason);
        for slot in slots {
            self.detach_lease(*slot);
            self.requeue(*slot, Cause::Reclaimed);
        }
    }

    /// Expires a running lease: counts a failed attempt, reclaims the session's prefetched leases, and suspends
    /// deliveries until its next message.
    ///
    /// A streaming worker must read its stream, so even an unread delivery counts as an attempt. A delivery that never
    /// reached a unary caller does not. Any package of a batch can be the cause, so there only a suspect that runs alone is charged.
    pub(crate) fn time_out(&mut self, slot: Slot) {
        let package = self.state.packages.at(slot);
        let (number, fence) = (package.session, package.fence);
        let session = self.state.sessions.at_mut(number);
        // A unary worker's next call shows that it is alive.
        session.silent = !session.unary;
        let undelivered = session.unary && fence > session.received;
        let is_in_doubt = session.runs_batches && !session.isolates(package);
        let (worker, session_index) = (session.worker.clone(), self.index.of_session(number));
        let running = session_index.running;
        let unstarted: Vec<_> = session_index.leases.slots().rev().take(session_index.leases.len() - running).collect();
        self.reclaim(number, &unstarted, "a lease of this worker timed out");
        let lease = self.lease_ref(slot);
        self.revoke(number, vec![lease], "the lease timed out");
        self.detach_lease(slot);
        if is_in_doubt {
            self.state.packages.at_mut(slot).mark_suspect(running);
            self.requeue(slot, Cause::TimedOut);
            return self.after_release(number);
        }
        if undelivered {
            self.requeue(slot, Cause::Released);
            self.after_release(number);
            return;
        }
        let message = match self.state.version >= version::BOUNDED {
            true => "the lease expired while the package was running",
            false => "the lease ran out while the package was in hand",
        };
        self.fail_attempt(
            slot,
            &FailedAttempt {
                cause: Cause::TimedOut,
                message,
                summary: "",
                code: "",
                worker,
                permanent: false,
                retry_delay_ms: None,
            },
        );
        self.after_release(number);
    }

    /// Ends a lease that its worker no longer lists after reconnecting. `lost`: the worker had received it, so it has
    /// probably crashed and restarted under the same session id.
    pub(crate) fn forget_lease(&mut self, slot: Slot, lost: bool) {
        let package = self.state.packages.at(slot);
        let (ran, worker) = (lost && package.is_running(), self.state.sessions.at(package.session).worker.clone());
        self.index.remove_lease(package);
        if ran && package.losses() > limits::MAX_UNCOUNTED_LOSSES {
            return self.fail_lost_attempt(slot, worker);
        }
        if ran {
            self.count_loss(slot);
        }
        self.requeue(slot, Cause::Released);
    }

    pub(crate) fn count_loss(&mut self, slot: Slot) {
        if self.state.version >= version::BOUNDED {
            let extra = self.state.packages.at_mut(slot).extra();
            extra.losses = extra.losses.saturating_add(1);
        }
    }

    pub(crate) fn fail_lost_attempt(&mut self, slot: Slot, worker: Arc<str>) {
        // The message is stored, so it is part of the machine version.
        let message = match self.state.version >= version::BOUNDED {
            true => "workers were lost repeatedly while running this package",
            false => "the worker died twice with this package in hand",
        };
        let cause = Cause::WorkerLost;
        self.fail_attempt(
            slot,
            &FailedAttempt { cause, message, summary: "", code: "", worker, permanent: false, retry_delay_ms: None },
        );
    }
}
