//! Leases and the sessions that hold them: granting, what is in hand, ending, and who is to blame.

use std::sync::Arc;

use wharf_base::types::mutant::{self, Mutant};
use wharf_base::types::{Cause, Epoch, Fence, PackageId, State as Phase, Ticks, limits};

use super::command::Speaker;
use super::effect::{Delivery, Effect, LeaseRef};
use super::life::Blame;
use super::state::{Package, QueueNo, Session, SessionNo, Settlement, Slot};
use super::tables::ids::Named;
use super::{Machine, Reject, Result, version};

/// What a settlement found.
pub enum Standing {
    /// The lease is current.
    Current(Slot),
    /// It was settled just so before: the recorded answer is OK.
    Answered,
}

impl Machine {
    /// Leases a ready package to a session; what goes out is the caller's to tell.
    #[inline(always)]
    pub(super) fn lease(&mut self, slot: Slot, number: SessionNo) {
        let (revision, now) = (self.state.bump(), self.state.stamps());
        let package = self.state.packages.at_mut(slot);
        let queue = self.state.queues.at_mut(package.queue);
        let session = self.state.sessions.at_mut(number);
        self.state.grants += 1;
        queue.grants += 1;
        session.served = self.state.grants;
        self.index.displace(slot, package);
        package.end_turn();
        package.session = number;
        package.fence = Fence(revision.0);
        package.ticks = Ticks(0);
        package.revision = revision;
        // While a hand is free, no prefetch waits for it.
        if self.index.held(number).in_hand < session.hands() {
            package.take_in_hand(&queue.settings, now.ticks, 1);
        }
        package.phase = Phase::Leased;
        self.index.place(slot, package);
        self.index.hold(slot, package);
        self.index.refresh(self.state.leader_index, number, session);
        self.now.told.tell((package, &queue.settings, now), Some(Phase::Ready), self.index.holder(number), None);
    }

    /// A leased package as its holder gets it.
    pub(super) fn delivery(&self, slot: Slot) -> Delivery {
        let package = self.state.packages.at(slot);
        let settings = &self.state.queues.at(package.queue).settings;
        Delivery {
            body: package.body.clone(),
            fence: package.fence,
            lease_ms: settings.first_lease_ms(),
            attempt: package.attempts + 1,
            max_attempts: package.body.max_attempts().unwrap_or(settings.max_attempts),
            priority: u32::from(package.level),
            checkpoint: package.carried().map(|carried| carried.checkpoint.clone()).unwrap_or_default(),
            inputs: package.inputs(),
        }
    }

    /// Fills a session's free hands with its oldest prefetch, whose time begins now.
    #[inline(never)]
    fn promote(&mut self, number: SessionNo) {
        while let hold = self.index.held(number)
            && hold.in_hand < self.state.sessions.at(number).hands()
            && let Some(slot) = hold.leases.nth(hold.in_hand)
        {
            self.take_in_hand(slot, 1);
            self.index.held_mut(number).in_hand += 1;
        }
    }

    /// See [`Package::take_in_hand`].
    #[inline]
    pub(super) fn take_in_hand(&mut self, slot: Slot, parts: u64) {
        let package = self.state.packages.at_mut(slot);
        package.take_in_hand(&self.state.queues.at(package.queue).settings, self.state.ticks, parts);
        self.index.arm_hand(package.session, package.ticks);
    }

    /// Gives a running lease at least half its length from now, because its worker has reconnected. Only an extension
    /// shows that the worker is making progress, so this works a limited number of times between extensions.
    pub(super) fn renew(&mut self, slot: Slot) {
        let bounded = self.state.version >= version::BOUNDED;
        let package = self.state.packages.at(slot);
        let before = package.ticks;
        if bounded && package.renewals() >= limits::MAX_LEASE_RENEWALS {
            return self.index.arm_hand(package.session, before);
        }
        self.take_in_hand(slot, 2);
        let package = self.state.packages.at_mut(slot);
        if bounded && package.ticks > before {
            package.rare().renewals += 1;
        }
    }

    /// Moves a lease's end, within the queue's `max_run`; never nearer, so that a worker's own
    /// heartbeat does not undo what its handler asked for.
    pub(super) fn extend_lease(&mut self, slot: Slot, by_ms: Option<u64>) {
        if !self.state.packages.at(slot).in_hand() {
            return;
        }
        let (now, revision) = (self.state.ticks, self.state.bump());
        let package = self.state.packages.at_mut(slot);
        let settings = &self.state.queues.at(package.queue).settings;
        let end = package.capped(settings.max_run_ms, now, now.plus(by_ms.unwrap_or(settings.lease_ms)));
        package.ticks = package.ticks.max(end);
        if package.renewals() > 0 {
            package.rare().renewals = 0;
        }
        package.revision = revision;
    }

    /// Takes a lease out of its session's hold. The caller then moves the package on, and calls
    /// [`Machine::after_release`].
    #[inline(always)]
    pub(super) fn unhold(&mut self, slot: Slot) -> SessionNo {
        let package = self.state.packages.at(slot);
        let (number, queue) = (package.session, package.queue);
        if self.index.let_go(package).has_prefetch() {
            self.promote(number);
        }
        // The queue's own cap has room again.
        if self.state.queues.at(queue).settings.max_in_flight > 0 {
            self.index.candidates.insert(queue);
        }
        number
    }

    /// A session that holds less: more credit, or, when it drains, its end.
    pub(super) fn after_release(&mut self, number: SessionNo) {
        let session = self.state.sessions.at(number);
        let empty = self.index.held(number).leases.is_empty();
        // One without a stream hears of it by its next call.
        let hears = !session.unary || session.is_attached(self.state.leader_index);
        if session.draining && empty && hears {
            self.remove_session(number, "drained");
            return;
        }
        if session.unary && empty {
            self.arm_grace(number);
        }
        self.refresh(number);
    }

    /// The session has no stream any more, or its call is over: its grace begins.
    pub(super) fn detach(&mut self, number: SessionNo) {
        let before = self.state.sessions.at(number).clone();
        self.disarm_grace(number, &before);
        self.state.sessions.at_mut(number).detached = Some(self.state.ticks);
        self.arm_grace(number);
        self.state.bump();
        self.refresh(number);
    }

    fn arm_grace(&mut self, number: SessionNo) {
        if let Some(since) = self.state.sessions.at(number).detached {
            let due = since.plus(self.state.cluster.session_grace_ms);
            self.index.timers.insert((due, super::index::Timer::Grace(number)));
        }
    }

    pub(super) fn refresh(&mut self, number: SessionNo) {
        self.index.refresh(self.state.leader_index, number, self.state.sessions.at(number));
    }

    /// Which package a settlement means, by the fence alone. `holder`, who speaks, is only where to look first.
    #[inline(always)]
    pub(super) fn standing(
        &self,
        holder: Option<SessionNo>,
        queue: &str,
        id: &PackageId,
        fence: u64,
        how: Settlement,
    ) -> Result<Standing> {
        let fence = Fence(fence);
        if let Some(slot) = self.lease_of(holder, fence) {
            let package = self.state.packages.at(slot);
            // Its queue is at hand, and need not be sought among all.
            let home = self.state.queues.at(package.queue);
            if home.name.as_str() == queue && !home.deleting && package.body.id() == id {
                return Ok(Standing::Current(slot));
            }
        }
        self.standing_by_id(queue, id, fence, how)
    }

    /// The same where it is no lease of the speaker's.
    fn standing_by_id(&self, queue: &str, id: &PackageId, fence: Fence, how: Settlement) -> Result<Standing> {
        let number = self.queue_no(queue)?;
        let named = Named::from(id);
        if let Some(slot) = self.find(number, &named) {
            let package = self.state.packages.at(slot);
            return if package.phase == Phase::Leased && (package.fence == fence || mutant::is(Mutant::AcceptAnyFence)) {
                Ok(Standing::Current(slot))
            } else if package.settled == fence
                && package.settlement == how
                && fence.0 != 0
                && !mutant::is(Mutant::ForgetSettlement)
            {
                Ok(Standing::Answered)
            } else if package.phase.is_finished() {
                Err(Reject::AlreadyFinished { state: package.phase })
            } else {
                Err(Reject::LeaseLost { current: package.fence })
            };
        }
        let Some(grave) = self.find_grave(number, &named) else {
            return Err(Reject::PackageNotFound { queue: queue.to_owned(), id: id.to_string() });
        };
        let same =
            matches!((how, grave.phase), (Settlement::Done, Phase::Completed) | (Settlement::Failed, Phase::Dead));
        if same && grave.fence == fence && fence.0 != 0 {
            Ok(Standing::Answered)
        } else {
            Err(Reject::AlreadyFinished { state: grave.phase })
        }
    }

    /// The lease that a session holds under this fence: few are held, and many packages wait.
    fn lease_of(&self, holder: Option<SessionNo>, fence: Fence) -> Option<Slot> {
        self.index.held(holder?).leases.get(fence.0)
    }

    /// Records how the holder ended its lease. One that did the work, well or not, did not die of the package.
    #[inline(always)]
    pub(super) fn settle(&mut self, slot: Slot, how: Settlement) -> &mut Package {
        let package = self.state.packages.at_mut(slot);
        package.settled = package.fence;
        package.settlement = how;
        if how != Settlement::Released {
            package.acquit();
        }
        package
    }

    /// The queue with this name, unless it is being deleted.
    pub(super) fn queue_no(&self, name: &str) -> Result<QueueNo> {
        let not_found = || Reject::QueueNotFound { queue: name.to_owned() };
        let number = self.index.queue(name).ok_or_else(not_found)?;
        if self.state.queues.at(number).deleting { Err(not_found()) } else { Ok(number) }
    }

    /// The session that speaks, if its epoch is the current one. It is alive, and tells what arrived.
    pub(super) fn hear(&mut self, speaker: Option<&Speaker>) -> Result<SessionNo> {
        let speaker = speaker.ok_or_else(|| Reject::SessionNotFound { session: String::new() })?;
        let number = self.session_no(&speaker.session)?;
        let session = self.state.sessions.at_mut(number);
        if session.epoch.0 != speaker.epoch {
            return Err(Reject::EpochOver { current: session.epoch.0 });
        }
        session.received = session.received.max(Fence(speaker.received_fence));
        if session.silent {
            session.silent = false;
            self.refresh(number);
        }
        Ok(number)
    }

    pub(super) fn session_no(&self, id: &str) -> Result<SessionNo> {
        let found = self.index.session_by_id.get(id).copied();
        found.ok_or_else(|| Reject::SessionNotFound { session: id.to_owned() })
    }

    /// A Done, Fail or SetCredit: withheld credit comes back.
    pub(super) fn restore_credit(&mut self, number: SessionNo) {
        let session = self.state.sessions.at_mut(number);
        if session.withheld > 0 {
            session.withheld = 0;
            self.refresh(number);
        }
    }

    pub(super) fn lease_ref(&self, slot: Slot) -> LeaseRef {
        let package = self.state.packages.at(slot);
        LeaseRef { queue: package.body.queue().clone(), id: package.body.id().clone(), fence: package.fence }
    }

    /// Tells a live session that leases are gone without its doing.
    pub(super) fn revoke(&mut self, number: SessionNo, leases: Vec<LeaseRef>, reason: &'static str) {
        let session = self.state.sessions.at(number);
        if !leases.is_empty() && session.is_attached(self.state.leader_index) {
            let (session, epoch) = (session.id.clone(), session.epoch);
            self.now.effects.push(Effect::Revoke { session, epoch, leases, reason });
        }
    }

    /// The session's prefetch, youngest first.
    pub(super) fn prefetch(&self, number: SessionNo) -> Vec<Slot> {
        let hold = self.index.held(number);
        hold.leases.slots().rev().take(hold.leases.len() - hold.in_hand).collect()
    }

    /// Takes back prefetch, youngest first: free, each to its old place.
    pub(super) fn take_back(&mut self, number: SessionNo, count: usize, reason: &'static str) -> usize {
        let slots: Vec<_> = self.prefetch(number).into_iter().take(count).collect();
        let leases = slots.iter().map(|slot| self.lease_ref(*slot)).collect();
        self.revoke(number, leases, reason);
        for slot in &slots {
            self.unhold(*slot);
            self.return_free(*slot, Cause::Reclaimed);
        }
        slots.len()
    }

    /// The lease in hand ran out: that package is charged, the prefetch goes back free, and the
    /// session gets nothing until it is heard from. A stream is to be read: what it never read is charged
    /// too, while what was granted to a call and never given to its caller is charged to nobody.
    pub(super) fn time_out(&mut self, slot: Slot) {
        let package = self.state.packages.at(slot);
        let (number, fence) = (package.session, package.fence);
        let session = self.state.sessions.at_mut(number);
        // Who calls for work is heard by that.
        session.silent = !session.unary;
        let unknown = session.unary && fence > session.received;
        let worker = session.worker.clone();
        self.take_back(number, usize::MAX, "a lease of this worker timed out");
        let lease = self.lease_ref(slot);
        self.revoke(number, vec![lease], "the lease timed out");
        self.unhold(slot);
        if unknown {
            self.return_free(slot, Cause::Released);
            self.after_release(number);
            return;
        }
        let message = match self.state.version >= version::BOUNDED {
            true => "the lease expired while the package was running",
            false => "the lease ran out while the package was in hand",
        };
        self.charge(
            slot,
            &Blame { cause: Cause::TimedOut, message, code: "", worker, permanent: false, retry_delay_ms: None },
        );
        self.after_release(number);
    }

    /// A session ends with all it holds. `died`: its worker is to blame for what it had in hand.
    pub(super) fn close(&mut self, number: SessionNo, died: bool, cause: Cause, reason: &'static str) {
        if cause == Cause::WorkerLost {
            self.note_loss(number);
        }
        let session = self.state.sessions.at(number);
        let (received, worker) = (session.received, session.worker.clone());
        let slots: Vec<Slot> = self.index.held(number).leases.slots().collect();
        let held = slots.iter().map(|slot| self.state.packages.at(*slot));
        // A worker that dies on receipt never confirms it, so repeated losses count as receipt.
        let begun = |package: &Package| {
            package.in_hand() && (package.fence <= received || package.losses() >= limits::MAX_UNCOUNTED_LOSSES)
        };
        let guilty =
            slots.iter().zip(held).find(|(_, package)| begun(package) && package.suspect).map(|(slot, _)| *slot);
        let marks: Vec<bool> =
            slots.iter().map(|slot| died && guilty.is_none() && begun(self.state.packages.at(*slot))).collect();
        for (slot, mark) in slots.into_iter().zip(marks) {
            // Nothing is promoted meanwhile: its time must not begin.
            let package = self.state.packages.at(slot);
            self.index.candidates.insert(package.queue);
            self.index.let_go(package);
            if died && guilty == Some(slot) {
                self.charge_loss(slot, worker.clone());
                continue;
            }
            if died && package.in_hand() && package.fence > received {
                self.count_loss(slot);
            }
            if mark {
                self.accuse(slot);
            }
            self.return_free(slot, cause);
        }
        self.remove_session(number, reason);
    }

    /// Ends a lease that its worker no longer lists after reconnecting. `lost`: the worker had received it, so it has
    /// probably crashed and restarted under the same session id.
    pub(super) fn forget_lease(&mut self, slot: Slot, lost: bool) {
        let package = self.state.packages.at(slot);
        let (ran, worker) = (lost && package.in_hand(), self.state.sessions.at(package.session).worker.clone());
        self.index.let_go(package);
        if ran && package.losses() > limits::MAX_UNCOUNTED_LOSSES {
            return self.charge_loss(slot, worker);
        }
        if ran {
            self.count_loss(slot);
        }
        self.return_free(slot, Cause::Released);
    }

    fn count_loss(&mut self, slot: Slot) {
        if self.state.version >= version::BOUNDED {
            let rare = self.state.packages.at_mut(slot).rare();
            rare.losses = rare.losses.saturating_add(1);
        }
    }

    fn charge_loss(&mut self, slot: Slot, worker: Arc<str>) {
        // The message is stored, so it is part of the machine version.
        let message = match self.state.version >= version::BOUNDED {
            true => "workers were lost repeatedly while running this package",
            false => "the worker died twice with this package in hand",
        };
        let cause = Cause::WorkerLost;
        self.charge(slot, &Blame { cause, message, code: "", worker, permanent: false, retry_delay_ms: None });
    }

    fn accuse(&mut self, slot: Slot) {
        let package = self.state.packages.at_mut(slot);
        package.suspect = true;
    }

    /// Forgets a session that holds nothing.
    pub(super) fn remove_session(&mut self, number: SessionNo, reason: &'static str) {
        let session = self.state.sessions.at(number).clone();
        if session.is_attached(self.state.leader_index) {
            let (id, epoch) = (session.id.clone(), session.epoch);
            self.now.effects.push(Effect::SessionClosed { session: id, epoch, reason });
        }
        self.disarm_grace(number, &session);
        self.leave(number, &session);
        self.index.session_by_id.remove(&session.id);
        self.index.forget_hold(number);
        self.state.sessions.remove(number);
        self.state.bump();
    }

    pub(super) fn disarm_grace(&mut self, number: SessionNo, session: &Session) {
        if let Some(since) = session.detached {
            let due = since.plus(self.state.cluster.session_grace_ms);
            self.index.timers.remove(&(due, super::index::Timer::Grace(number)));
        }
    }

    /// Sorts a session's leases anew into those in hand and prefetch, each deadline at least half a
    /// lease from now: after a Hello, which may bring another `concurrency`.
    pub(super) fn rehand(&mut self, number: SessionNo) {
        let hands = self.state.sessions.at(number).hands();
        let slots: Vec<Slot> = self.index.held(number).leases.slots().collect();
        self.index.held_mut(number).in_hand = slots.len().min(hands);
        for (place, slot) in slots.into_iter().enumerate() {
            if place < hands {
                match self.state.packages.at(slot).in_hand() {
                    true => self.renew(slot),
                    false => self.take_in_hand(slot, 1),
                }
            } else {
                self.state.packages.at_mut(slot).ticks = Ticks(0);
            }
        }
    }

    /// Who speaks on the session's stream, for effects.
    pub(super) fn address(&self, number: SessionNo) -> (Arc<str>, Epoch) {
        let session = self.state.sessions.at(number);
        (session.id.clone(), session.epoch)
    }
}
