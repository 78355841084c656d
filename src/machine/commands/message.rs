//! `Signal` and `SendMessage`, which store a value on a package for its handler.

use wharf_base::types::mutant::Mutant;
use wharf_base::types::{Cause, mutant};

use crate::index::quotas::Usage;
use crate::lifecycle::origin::Origin;
use crate::machine::Machine;
use crate::model::change::LeaseEnd;
use crate::model::claim::Level;
use crate::model::command::{NewPackage, Reply, SendMessage, Signal, Submitted};
use crate::model::labels::dead_letter_origin;
use crate::model::package::Package;
use crate::model::reject::{Reject, Result};
use crate::model::run::{DurableStep, Kind, STEP_BYTES, Status, data_bytes};
use crate::model::scheduling::key;
use crate::model::{Slot, version};
use crate::tables::ids::hash_of;

impl Package {
    fn awaits(&self, kind: Kind, name: &str) -> bool {
        self.waits_for_steps() && self.active_steps().any(|step| step.kind() == kind && step.signal == name)
    }
}

impl Machine {
    pub(crate) fn on_signal(&mut self, op: &Signal) -> Result<Reply> {
        let slot = self.recipient(self.package_slot(&op.queue, &op.id)?);
        let (package, now, value_hash) = (self.state.packages.at(slot), self.state.wall.0, hash_of(&op.value));
        let has_type =
            |earlier: &DurableStep| earlier.content_type == op.content_type || !self.state.has(version::WORKFLOWS);
        match package.run().and_then(|run| run.signal(&op.name)) {
            Some(earlier) if earlier.value_hash == value_hash && has_type(earlier) => return Ok(Reply::Count(0)),
            Some(_) => return Err(Reject::StepConflict { step: op.name.clone(), is_signal: true }),
            None if package.is_removable() => return Err(Reject::AlreadyFinished { state: package.phase }),
            None => {}
        }
        let signal = DurableStep {
            name: op.name.clone(),
            kind: Kind::Signal.into(),
            status: Status::Completed.into(),
            value: op.value.clone(),
            content_type: op.content_type.clone(),
            create: now,
            finish: now,
            value_hash,
            ..DurableStep::default()
        };
        let (bytes, is_awaited) = (data_bytes(&signal), package.awaits(Kind::Wait, &op.name));
        // A package that is at its limit of steps must still be able to wake.
        package.check_step_limits(&op.name, usize::from(!is_awaited), bytes)?;
        self.check_signal(package, STEP_BYTES + bytes, is_awaited)?;
        self.change_run(slot, |run| run.put(signal));
        if is_awaited && !mutant::is(Mutant::LoseWakeUp) {
            self.wake(slot);
        }
        Ok(Reply::Count(1))
    }

    /// A signal or a message follows a package into the dead-letter queue and back, but into no other queue: the sender's permission is for
    /// this one.
    pub(crate) fn recipient(&self, slot: Slot) -> Slot {
        let (queue, latest) = (self.state.packages.at(slot).body.queue(), self.latest_copy(slot));
        let copy = self.state.packages.at(latest);
        if copy.body.queue() == queue || dead_letter_origin(copy).as_ref() == Some(queue) { latest } else { slot }
    }

    pub(crate) fn on_send_message(&mut self, op: &SendMessage) -> Result<Reply> {
        let Signal { queue, id, name, value, content_type } = op.message.clone().unwrap_or_default();
        let (kind, status, create) = (Kind::Message.into(), Status::Pending.into(), self.state.wall.0);
        let message = DurableStep { name, kind, status, value, content_type, create, ..DurableStep::default() };
        let (slot, existed) = match (self.package_slot(&queue, &id), &op.start) {
            (Err(Reject::PackageNotFound { .. } | Reject::QueueNotFound { .. }), Some(start)) => {
                self.find_or_start(start, &message)?
            }
            (found, _) => (found?, true),
        };
        let (holder, slot) = (Some(self.state.packages.at(slot).body.id().clone()), self.recipient(slot));
        let duplicate = existed && !self.accepts_message(slot, &op.key, &message)?;
        if !duplicate {
            self.change_run(slot, |run| run.append_message(&op.key, message));
            self.review_waits(slot);
        }
        Ok(Reply::Submitted(vec![
            Ok(Submitted { duplicate: existed, holder }),
            Ok(Submitted { duplicate, holder: None }),
        ]))
    }

    /// Returns the holder of the package's unique key, or else submits it if the message fits too. Also returns whether it existed.
    fn find_or_start(&mut self, start: &NewPackage, message: &DurableStep) -> Result<(Slot, bool)> {
        let (queue, unique) = (self.index.queue(&start.queue), start.flow.as_ref().and_then(|flow| key(&flow.unique)));
        if let Some(holder) = self.queue_no(&start.queue).ok().and_then(|queue| self.holder_of(queue, unique.as_ref()))
        {
            return Ok((holder, true));
        }
        let usage = Usage::in_memory(STEP_BYTES + data_bytes(message));
        self.check_needs(&self.needs_in(&self.quotas_of(&start.queue), usage, Level::Ceiling))?;
        self.admit(Origin::Submit(0), queue, &start.into())?;
        Ok((self.package_slot(&start.queue, &start.id)?, false))
    }

    /// False: it is a duplicate.
    fn accepts_message(&self, slot: Slot, key: &str, message: &DurableStep) -> Result<bool> {
        let package = self.state.packages.at(slot);
        if package.run().map_or(Ok(false), |run| run.is_duplicate(key, message))? {
            return Ok(false);
        }
        if package.is_removable() {
            return Err(Reject::AlreadyFinished { state: package.phase });
        }
        package.run().map_or(Ok(()), |run| run.check_mailbox(message))?;
        self.check_signal(package, STEP_BYTES + data_bytes(message), package.awaits(Kind::Receive, &message.name))?;
        Ok(true)
    }

    /// Refuses a completion that would discard the message for its last step, which is stored as PENDING again.
    #[cold]
    pub(super) fn redeliver_for_message(&mut self, slot: Slot, step: DurableStep) -> Reject {
        self.change_run(slot, |run| run.put(step));
        let (lease, session) = (self.lease_ref(slot), self.detach_lease(slot));
        let current = lease.fence;
        self.revoke(session, vec![lease], "a message has arrived, so the package runs again");
        self.pending.released_sessions.insert(session);
        self.make_ready(slot, LeaseEnd::free(Cause::Released));
        Reject::LeaseLost { current }
    }
}
