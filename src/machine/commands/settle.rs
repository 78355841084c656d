//! `Complete`, `Fail`, `Extend`, `Release`: how holders end and keep their leases. Complete and
//! Fail stand on the fence alone; so do the others if they name no speaker, else they need the
//! session's current epoch.

use std::sync::Arc;

use wharf_base::types::mutant::Mutant;
use wharf_base::types::{Blob, Cause, Fence, State as Phase, limits, mutant};

use crate::lifecycle::admit::Decision;
use crate::lifecycle::capacity::Plan;
use crate::lifecycle::finish::FailedAttempt;
use crate::lifecycle::forward::CompletionLimits;
use crate::lifecycle::lease::LeaseStatus;
use crate::lifecycle::origin::Origin;
use crate::machine::Machine;
use crate::model::command::{Extend, Extension, Fail, Failed, Lease, NewPackage, Release, Reply, Speaker};
use crate::model::entry::{WrittenCompletion, WrittenPackage, written};
use crate::model::package::Settlement;
use crate::model::reject::{Reject, Result};
use crate::model::{SessionNo, Slot};

impl Machine {
    pub(crate) fn on_complete(
        &mut self,
        speaker: Option<&Speaker>,
        completions: &[WrittenCompletion<'_>],
    ) -> Result<Reply> {
        check_count("completions", completions.len())?;
        self.evict_excess_results();
        let holder = self.note_settlement_activity(speaker);
        let mut lookahead = self.preload_completions(holder, completions);
        let (mut room, only) = (CompletionLimits::default(), self.required_holder(speaker));
        let settled = completions.iter().enumerate().map(|(place, one)| {
            self.preload_next(&mut lookahead);
            self.complete(holder, only, place, one, &mut room)
        });
        let settled = settled.collect();
        // Once for all that a worker has done.
        while let Some(queue) = self.pending.ended_in.pop_first() {
            self.trim(queue);
            self.pending.worked.insert(queue);
        }
        while let Some(session) = self.pending.ended_by.pop_first() {
            self.after_release(session);
        }
        Ok(Reply::Settled(settled))
    }

    /// What follows once for the queue and the session is left to [`Machine::on_complete`].
    #[inline(always)]
    fn complete(
        &mut self,
        holder: Option<SessionNo>,
        only: Option<SessionNo>,
        place: usize,
        op: &WrittenCompletion<'_>,
        room: &mut CompletionLimits,
    ) -> Result<()> {
        let slot = match self.lease_status(holder, op.queue, &op.id, op.fence, Settlement::Done)? {
            LeaseStatus::AlreadySettled => return Ok(()),
            LeaseStatus::Current(slot) => slot,
        };
        self.check_holder(slot, only)?;
        let package = self.state.packages.at(slot);
        let (queue, forwards) = (package.queue, package.body.forward_to().is_some());
        let max = self.state.queues.at(queue).settings.max_result;
        if op.result.len() as u64 > max {
            return Err(Reject::BadField {
                field: format!("completions[{place}].result"),
                problem: format!("is {} bytes; the queue's max_result is {max}", op.result.len()),
            });
        }
        check_word(op.result_content_type, || format!("completions[{place}].result_content_type"))?;
        let forwarding = if forwards { Some(self.plan_forwarding(slot, place, op, room)?) } else { None };
        if !op.children.is_empty() {
            self.admit_children(slot, place, &op.children, room)?;
        }
        let session = self.detach_lease(slot);
        let package = self.settle(slot, Settlement::Done);
        package.attempts += 1;
        if !op.result.is_empty() || !op.result_content_type.is_empty() {
            let before = package.bytes();
            let carried = package.carried_mut();
            carried.result = Blob::copied(op.result);
            carried.result_content_type = (!op.result_content_type.is_empty()).then(|| op.result_content_type.into());
            self.note_resize(slot, before);
        }
        let number = self.state.next_finish;
        self.end(slot, Phase::Completed, None, None);
        if let Some(forwarding) = forwarding {
            self.forward(forwarding, number);
        }
        self.pending.ended_in.insert(queue);
        self.pending.ended_by.insert(session);
        Ok(())
    }

    /// All children of a completion, or none and no completion. Before the parent ends, so that their queue
    /// does not seem to have ended in between.
    fn admit_children(
        &mut self,
        parent: Slot,
        place: usize,
        children: &[NewPackage],
        room: &mut CompletionLimits,
    ) -> Result<()> {
        let left = room.children.checked_sub(children.len()).ok_or_else(|| Reject::BadField {
            field: format!("completions[{place}].children"),
            problem: format!("exceeds the limit of {} per message", limits::MAX_PACKAGES_A_SUBMIT),
        })?;
        let children = self.in_batch_of(parent, children);
        let children: Vec<WrittenPackage<'_>> = written(&children);
        self.pending.parent = Some(parent);
        let parent_queue = self.state.packages.at(parent).queue;
        let origin = |index| Origin::Child { completion: place, index, parent_queue };
        let result = self.check_children(parent, origin, &children).map(|decisions| {
            room.children = left;
            for (index, (child, decision)) in children.iter().zip(decisions).enumerate() {
                if !mutant::is(Mutant::ForgetChildren) {
                    self.commit(origin(index), child, decision);
                }
            }
        });
        self.pending.parent = None;
        result
    }

    pub(crate) fn on_fail(&mut self, op: &Fail) -> Result<Reply> {
        check_count("failed", op.failed.len())?;
        let holder = self.note_settlement_activity(op.speaker.as_ref());
        let only = self.required_holder(op.speaker.as_ref());
        Ok(Reply::Settled(op.failed.iter().map(|failed| self.fail(holder, only, failed)).collect()))
    }

    fn fail(&mut self, holder: Option<SessionNo>, only: Option<SessionNo>, op: &Failed) -> Result<()> {
        let slot = match self.lease_status(holder, &op.queue, &op.id.as_str().into(), op.fence, Settlement::Failed)? {
            LeaseStatus::AlreadySettled => return Ok(()),
            LeaseStatus::Current(slot) => slot,
        };
        self.check_holder(slot, only)?;
        let worker: Arc<str> = self.state.sessions.at(self.state.packages.at(slot).session).worker.clone();
        let session = self.detach_lease(slot);
        self.settle(slot, Settlement::Failed);
        self.fail_attempt(
            slot,
            &FailedAttempt {
                cause: Cause::Failed,
                message: &op.message,
                code: &op.code,
                worker,
                permanent: op.permanent,
                retry_delay_ms: op.retry_delay_ms,
            },
        );
        self.after_release(session);
        Ok(())
    }

    /// `only`: see [`Machine::required_holder`].
    #[inline(always)]
    fn check_holder(&self, slot: Slot, only: Option<SessionNo>) -> Result<()> {
        let package = self.state.packages.at(slot);
        match only {
            Some(session) if session != package.session => Err(Reject::LeaseLost { current: package.fence }),
            _ => Ok(()),
        }
    }

    /// A Done or Fail counts even when its speaker is not known any more; if it is, it is alive and
    /// its withheld credit comes back.
    fn note_settlement_activity(&mut self, speaker: Option<&Speaker>) -> Option<SessionNo> {
        let number = self.note_activity(speaker).ok()?;
        self.restore_credit(number);
        Some(number)
    }

    pub(crate) fn on_extend(&mut self, op: &Extend) -> Result<Reply> {
        check_count("extensions", op.extensions.len())?;
        let speaker = op.speaker.as_ref().map(|speaker| self.note_activity(Some(speaker))).transpose()?;
        let each = op.extensions.iter().enumerate();
        Ok(Reply::Settled(each.map(|(place, extension)| self.extend(speaker, place, extension)).collect()))
    }

    fn extend(&mut self, speaker: Option<SessionNo>, place: usize, op: &Extension) -> Result<()> {
        let slot = self.own_lease(speaker, &op.queue, &op.id, op.fence)?;
        let number = self.state.packages.at(slot).session;
        if op.checkpoint.len() > limits::MAX_CHECKPOINT_BYTES {
            return Err(Reject::BadField {
                field: format!("extensions[{place}].checkpoint"),
                problem: format!("is {} bytes; the limit is {}", op.checkpoint.len(), limits::MAX_CHECKPOINT_BYTES),
            });
        }
        if !self.checkpoint_fits(self.state.packages.at(slot), op.checkpoint.len()) {
            return Err(self.over_budget());
        }
        if !op.checkpoint.is_empty() {
            let package = self.state.packages.at_mut(slot);
            let before = package.bytes();
            package.carried_mut().checkpoint = Blob::copied(&op.checkpoint);
            let package = self.state.packages.at(slot);
            self.index.resized(package, before);
            self.refresh(number);
        }
        self.extend_lease(slot, op.by_ms);
        Ok(())
    }

    pub(crate) fn on_release(&mut self, op: &Release) -> Result<Reply> {
        check_count("held", op.leases.len())?;
        if let Some(speaker) = &op.speaker {
            self.note_activity(Some(speaker))?;
        }
        let session = op.speaker.as_ref().map(|speaker| speaker.session.as_str());
        Ok(Reply::Settled(op.leases.iter().map(|lease| self.release(session, lease)).collect()))
    }

    fn release(&mut self, session: Option<&str>, op: &Lease) -> Result<()> {
        // A draining session is gone with its last lease; a repeat must still be answered.
        let slot = match self.lease_status(None, &op.queue, &op.id.as_str().into(), op.fence, Settlement::Released)? {
            LeaseStatus::AlreadySettled => return Ok(()),
            LeaseStatus::Current(slot) => slot,
        };
        let number = self.state.packages.at(slot).session;
        if let Some(session) = session
            && self.session_no(session)? != number
        {
            return Err(Reject::LeaseLost { current: self.state.packages.at(slot).fence });
        }
        self.detach_lease(slot);
        self.settle(slot, Settlement::Released);
        let holder = self.state.sessions.at_mut(number);
        holder.withheld += 1;
        let cause = if holder.draining { Cause::Drained } else { Cause::Released };
        self.requeue(slot, cause);
        self.after_release(number);
        Ok(())
    }

    /// The speaker's own current lease, or whoever's it is.
    fn own_lease(&self, speaker: Option<SessionNo>, queue: &str, id: &str, fence: u64) -> Result<Slot> {
        let own = |slot| speaker.is_none_or(|number| self.state.packages.at(slot).session == number);
        let current = match self.lease_status(speaker, queue, &id.into(), fence, Settlement::None)? {
            LeaseStatus::Current(slot) if own(slot) => return Ok(slot),
            LeaseStatus::Current(slot) => self.state.packages.at(slot).fence,
            LeaseStatus::AlreadySettled => Fence(0),
        };
        Err(Reject::LeaseLost { current })
    }

    /// Would all children of a completion be taken? Then [`Machine::commit`] has to follow, before anything else.
    pub(crate) fn check_children(
        &mut self,
        parent: Slot,
        origin: impl Fn(usize) -> Origin<'static>,
        children: &[WrittenPackage<'_>],
    ) -> Result<Vec<Decision>> {
        let parent = self.state.packages.at(parent);
        let mut plan = Plan { allowance: self.completion_allowance(parent), ..Plan::default() };

        let mut decisions = Vec::with_capacity(children.len());
        for (place, new) in children.iter().enumerate() {
            match self.plan_admission(origin(place), new, &mut plan) {
                Ok(decision) => decisions.push(decision),
                // The fault is not the child's: it will do later.
                Err(cause @ (Reject::MemoryBudget { .. } | Reject::DedupBudget { .. })) => return Err(cause),
                Err(cause) => return Err(Reject::ChildRejected { index: place as u32, cause: Box::new(cause) }),
            }
        }
        if !self.reserve_memory_within(plan.memory, plan.allowance) {
            return Err(self.over_budget());
        }
        Ok(decisions)
    }
}

fn check_count(field: &str, count: usize) -> Result<()> {
    if count <= limits::MAX_SETTLEMENTS_A_MESSAGE {
        return Ok(());
    }
    Err(Reject::BadField {
        field: field.to_owned(),
        problem: format!("has {count} items; the limit is {} per message", limits::MAX_SETTLEMENTS_A_MESSAGE),
    })
}

fn check_word(text: &str, field: impl FnOnce() -> String) -> Result<()> {
    if text.len() <= limits::MAX_WORD_BYTES {
        return Ok(());
    }
    let problem = format!("is {} bytes; the limit is {}", text.len(), limits::MAX_WORD_BYTES);
    Err(Reject::BadField { field: field(), problem })
}
