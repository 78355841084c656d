//! `Complete`, `Fail`, `Extend`, `Release`: how holders end and keep their leases. Complete and
//! Fail stand on the fence alone; so do the others if they name no speaker, else they need the
//! session's current epoch.

use std::sync::Arc;

use wharf_base::types::mutant::{self, Mutant};
use wharf_base::types::{Blob, Cause, Fence, State as Phase, limits};

use crate::command::{Extend, Extension, Fail, Failed, Lease, NewPackage, Release, Speaker};
use crate::entry::{WrittenCompletion, WrittenPackage, written};
use crate::lease::Standing;
use crate::life::Blame;
use crate::state::{SessionNo, Settlement, Slot};
use crate::{Machine, Reject, Reply, Result};

/// What the completions of one command may still make, so that it comes to an end.
pub(super) struct Room {
    pub children: usize,
    /// Of results that go to several queues, past the first of each. The last to find any room may go beyond.
    pub copies: usize,
    pub copied_bytes: u64,
}

impl Default for Room {
    fn default() -> Self {
        let most = limits::MAX_PACKAGES_A_SUBMIT;
        Self { children: most, copies: most, copied_bytes: limits::MAX_PUBLISH_BYTES as u64 }
    }
}

impl Machine {
    pub(crate) fn on_complete(
        &mut self,
        speaker: Option<&Speaker>,
        completions: &[WrittenCompletion<'_>],
    ) -> Result<Reply> {
        check_count("completions", completions.len())?;
        self.evict_excess_results();
        let holder = self.hear_settler(speaker);
        let mut coming = self.warm_completions(holder, completions);
        let (mut room, only) = (Room::default(), self.confinement(speaker));
        let settled = completions.iter().enumerate().map(|(place, one)| {
            self.warm_next(&mut coming);
            self.complete(holder, only, place, one, &mut room)
        });
        let settled = settled.collect();
        // Once for all that a worker has done.
        while let Some(queue) = self.now.ended_in.pop_first() {
            self.trim(queue);
            self.now.worked.insert(queue);
        }
        while let Some(session) = self.now.ended_by.pop_first() {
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
        room: &mut Room,
    ) -> Result<()> {
        let slot = match self.standing(holder, op.queue, &op.id, op.fence, Settlement::Done)? {
            Standing::Answered => return Ok(()),
            Standing::Current(slot) => slot,
        };
        self.check_holder(slot, only)?;
        let package = self.state.packages.at(slot);
        let (queue, forwards) = (package.queue, package.body.forward_to().is_some());
        let most = self.state.queues.at(queue).settings.max_result;
        if op.result.len() as u64 > most {
            return Err(Reject::BadField {
                field: format!("completions[{place}].result"),
                problem: format!("is {} bytes; the queue's max_result is {most}", op.result.len()),
            });
        }
        check_word(op.result_content_type, || format!("completions[{place}].result_content_type"))?;
        let onward = if forwards { Some(self.plan_onward(slot, place, op, room)?) } else { None };
        if !op.children.is_empty() {
            self.bear(slot, place, &op.children, room)?;
        }
        let session = self.unhold(slot);
        let package = self.settle(slot, Settlement::Done);
        package.attempts += 1;
        if !op.result.is_empty() || !op.result_content_type.is_empty() {
            let before = package.bytes();
            let carried = package.carried_mut();
            carried.result = Blob::copied(op.result);
            carried.result_content_type = (!op.result_content_type.is_empty()).then(|| op.result_content_type.into());
            self.resized_off_hold(slot, before);
        }
        let number = self.state.next_finish;
        self.end(slot, Phase::Completed, None, None);
        if let Some(onward) = onward {
            self.send_onward(onward, number);
        }
        self.now.ended_in.insert(queue);
        self.now.ended_by.insert(session);
        Ok(())
    }

    /// All children of a completion, or none and no completion. Before the parent ends, so that their queue
    /// does not seem to have ended in between.
    fn bear(&mut self, parent: Slot, place: usize, children: &[NewPackage], room: &mut Room) -> Result<()> {
        let left = room.children.checked_sub(children.len()).ok_or_else(|| Reject::BadField {
            field: format!("completions[{place}].children"),
            problem: format!("exceeds the limit of {} per message", limits::MAX_PACKAGES_A_SUBMIT),
        })?;
        let children = self.in_batch_of(parent, children);
        let children: Vec<WrittenPackage<'_>> = written(&children);
        self.now.parent = Some(parent);
        let result = self.check_children(parent, place, &children).map(|verdicts| {
            room.children = left;
            for (child, verdict) in children.iter().zip(verdicts) {
                if !mutant::is(Mutant::ForgetChildren) {
                    self.obey(child, verdict);
                }
            }
        });
        self.now.parent = None;
        result
    }

    pub(crate) fn on_fail(&mut self, op: &Fail) -> Result<Reply> {
        check_count("failed", op.failed.len())?;
        let holder = self.hear_settler(op.speaker.as_ref());
        let only = self.confinement(op.speaker.as_ref());
        Ok(Reply::Settled(op.failed.iter().map(|failed| self.fail(holder, only, failed)).collect()))
    }

    fn fail(&mut self, holder: Option<SessionNo>, only: Option<SessionNo>, op: &Failed) -> Result<()> {
        let slot = match self.standing(holder, &op.queue, &op.id.as_str().into(), op.fence, Settlement::Failed)? {
            Standing::Answered => return Ok(()),
            Standing::Current(slot) => slot,
        };
        self.check_holder(slot, only)?;
        let worker: Arc<str> = self.state.sessions.at(self.state.packages.at(slot).session).worker.clone();
        let session = self.unhold(slot);
        self.settle(slot, Settlement::Failed);
        self.charge(
            slot,
            &Blame {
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

    /// `only`: see [`Machine::confinement`].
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
    fn hear_settler(&mut self, speaker: Option<&Speaker>) -> Option<SessionNo> {
        let number = self.hear(speaker).ok()?;
        self.restore_credit(number);
        Some(number)
    }

    pub(crate) fn on_extend(&mut self, op: &Extend) -> Result<Reply> {
        check_count("extensions", op.extensions.len())?;
        let speaker = op.speaker.as_ref().map(|speaker| self.hear(Some(speaker))).transpose()?;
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
            self.hear(Some(speaker))?;
        }
        let session = op.speaker.as_ref().map(|speaker| speaker.session.as_str());
        Ok(Reply::Settled(op.leases.iter().map(|lease| self.release(session, lease)).collect()))
    }

    fn release(&mut self, session: Option<&str>, op: &Lease) -> Result<()> {
        // A draining session is gone with its last lease; a repeat must still be answered.
        let slot = match self.standing(None, &op.queue, &op.id.as_str().into(), op.fence, Settlement::Released)? {
            Standing::Answered => return Ok(()),
            Standing::Current(slot) => slot,
        };
        let number = self.state.packages.at(slot).session;
        if let Some(session) = session
            && self.session_no(session)? != number
        {
            return Err(Reject::LeaseLost { current: self.state.packages.at(slot).fence });
        }
        self.unhold(slot);
        self.settle(slot, Settlement::Released);
        let holder = self.state.sessions.at_mut(number);
        holder.withheld += 1;
        let cause = if holder.draining { Cause::Drained } else { Cause::Released };
        self.return_free(slot, cause);
        self.after_release(number);
        Ok(())
    }

    /// The speaker's own current lease, or whoever's it is.
    fn own_lease(&self, speaker: Option<SessionNo>, queue: &str, id: &str, fence: u64) -> Result<Slot> {
        let own = |slot| speaker.is_none_or(|number| self.state.packages.at(slot).session == number);
        let current = match self.standing(speaker, queue, &id.into(), fence, Settlement::None)? {
            Standing::Current(slot) if own(slot) => return Ok(slot),
            Standing::Current(slot) => self.state.packages.at(slot).fence,
            Standing::Answered => Fence(0),
        };
        Err(Reject::LeaseLost { current })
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
