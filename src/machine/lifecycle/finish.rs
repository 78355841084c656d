//! Final states, and failed attempts.

use std::sync::Arc;

use wharf_base::types::mutant::Mutant;
use wharf_base::types::{Cause, Epoch, QueueName, State as Phase, Wall, limits, mutant};

use crate::machine::Machine;
use crate::model::change::LeaseEnd;
use crate::model::effect::{Effect, SessionId};
use crate::model::package::{Extra, Package};
use crate::model::view::FailureView;
use crate::model::{NONE, QueueNo, Slot, truncate};
use crate::tables::ids::hash_of;

/// What a failed lease tells.
pub struct FailedAttempt<'a> {
    pub cause: Cause,
    pub message: &'a str,
    pub code: &'a str,
    pub worker: Arc<str>,
    pub permanent: bool,
    pub retry_delay_ms: Option<u64>,
}

impl Machine {
    /// Its end. The payload goes, but for a DEAD package that somebody may want to retry.
    pub(crate) fn finish(&mut self, slot: Slot, phase: Phase) {
        self.finish_as(slot, phase, None, None);
    }

    /// Its end here, with a copy at `moved_to`; `end`: how its last lease ended with it.
    pub(crate) fn finish_as(&mut self, slot: Slot, phase: Phase, moved_to: Option<Arc<str>>, end: Option<LeaseEnd>) {
        let queue = self.state.packages.at(slot).queue;
        self.end(slot, phase, moved_to, end);
        self.trim(queue);
    }

    /// The same, and others stay that the queue would now keep no longer: for who removes it anyway.
    #[inline(always)]
    pub(crate) fn end(&mut self, slot: Slot, phase: Phase, moved_to: Option<Arc<str>>, end: Option<LeaseEnd>) {
        let (ticks, wall) = (self.state.ticks, self.state.wall);
        let finish_seq = self.state.next_finish;
        self.state.next_finish += 1;
        let package = self.state.packages.at(slot);
        let (queue, replies) = (package.queue, !package.phase.is_finished() && package.body.reply_to().is_some());
        let is_related = package.body.relations().is_some() || !self.index.dependents.is_empty();
        let is_related = is_related && !package.phase.is_finished();
        let worker = self.state.sessions.get(package.session).map(|session| &session.worker);
        let extra = match &package.extra {
            None => ending(&mut self.pending.ending, wall, worker),
            Some(own) => {
                let worker = worker.or(own.worker.as_ref()).cloned();
                Extra { finish: wall, worker, turn: 0, ..Extra::clone(own) }.into()
            }
        };
        if phase != Phase::Dead || moved_to.is_some() || package.moved() {
            self.index.payloads.remove(&package.body);
            self.index.count_results(package, false);
        }
        self.transition(slot, end, |package| {
            package.phase = phase;
            package.session = NONE;
            package.ticks = ticks;
            package.suspect = false;
            package.finish_seq = finish_seq;
            package.extra = Some(extra);
            if moved_to.is_some() {
                package.carried_mut().moved_to = moved_to;
            }
            if package.is_removable() {
                drop_payload(package);
            }
        });
        let counts = self.state.queues.at_mut(queue);
        match phase {
            Phase::Completed => counts.completed += 1,
            Phase::Cancelled => counts.cancelled += 1,
            Phase::Expired => counts.expired += 1,
            _ => {}
        }
        if is_related {
            self.notify_dependents(slot);
            self.count_in_batch(slot);
        }
        if replies {
            let package = self.state.packages.at(slot).clone();
            if self.pending.is_replacing { self.pending.replies.push(package) } else { self.send_reply(&package) }
        }
    }

    /// An attempt: rest and come back, or dead.
    pub(crate) fn fail_attempt(&mut self, slot: Slot, attempt: &FailedAttempt<'_>) {
        self.state.queues.at_mut(self.state.packages.at(slot).queue).count_lease_end(attempt.cause);
        let end = LeaseEnd::charged(attempt.cause);
        let failure = FailureView {
            cause: attempt.cause,
            message: truncate(attempt.message, self.max_failure_bytes()).into(),
            code: truncate(attempt.code, limits::MAX_CODE_BYTES).into(),
            time: self.state.wall,
            worker: attempt.worker.clone(),
        };
        self.note_failure(slot, failure);
        self.state.packages.at_mut(slot).attempts += 1;
        let package = self.state.packages.at(slot);
        let settings = &self.state.queues.at(package.queue).settings;
        let max = package.body.max_attempts().unwrap_or(settings.max_attempts);
        if attempt.permanent || (package.attempts >= max && !mutant::is(Mutant::NeverDie)) {
            self.die(slot, end);
            return;
        }
        let noise = hash_of(package.body.id().text()).rotate_left(package.attempts % 64) ^ u64::from(package.attempts);
        let rest = attempt.retry_delay_ms.unwrap_or_else(|| settings.backoff_ms(package.attempts, noise));
        if rest == 0 {
            self.make_ready(slot, end);
        } else {
            self.make_scheduled(slot, self.state.ticks.plus(rest), end);
        }
    }

    /// Out of attempts. With a dead-letter queue a copy goes there in the same step, unless that is being deleted.
    fn die(&mut self, slot: Slot, end: Option<LeaseEnd>) {
        self.note_death(slot);
        let package = self.state.packages.at(slot);
        let settings = &self.state.queues.at(package.queue).settings;
        let target = QueueName::parse(&settings.dead_letter_queue)
            .ok()
            .and_then(|name| self.index.queue_by_name.get(&name).copied())
            .filter(|target| !self.state.queues.at(*target).deleting);
        let moved_to = target.and_then(|target| self.send_dead_letter(slot, target));
        self.finish_as(slot, Phase::Dead, moved_to, end);
    }

    /// A queue that is sealed and has nothing more to do has ended: tell who works it and who waits.
    pub(crate) fn announce_ends(&mut self) {
        let mut emptied = std::mem::take(&mut self.pending.emptied);
        emptied.sort_unstable();
        emptied.dedup();
        for number in emptied {
            let Some(queue) = self.state.queues.get(number) else { continue };
            // A queue that is being deleted ends when it is gone.
            if !queue.sealed || queue.deleting || self.index.of_queue(number).live() > 0 {
                continue;
            }
            let name = queue.name.clone();
            self.pending.effects.push(Effect::QueueEnded { queue: name.clone() });
            for (session, epoch) in self.attached_to(number) {
                self.pending.effects.push(Effect::EndOfWork { session, epoch, queue: name.clone() });
            }
        }
    }

    /// The sessions with a live stream that subscribe to the queue, by id.
    fn attached_to(&self, queue: QueueNo) -> Vec<(SessionId, Epoch)> {
        let sessions = self.index.session_by_id.values().map(|number| self.state.sessions.at(*number));
        sessions
            .filter(|session| session.is_attached(self.state.leader_index))
            .filter(|session| session.queues.binary_search(&queue).is_ok())
            .map(|session| (session.id.clone(), session.epoch))
            .collect()
    }
}

/// What a package has that ends now and had nothing rare before: mostly the same as the `last` such.
#[inline(always)]
fn ending(last: &mut Option<triomphe::Arc<Extra>>, finish: Wall, worker: Option<&Arc<str>>) -> triomphe::Arc<Extra> {
    last.take_if(|last| last.finish != finish || last.worker.as_ref().map(Arc::as_ptr) != worker.map(Arc::as_ptr));
    last.get_or_insert_with(|| Extra { finish, worker: worker.cloned(), ..Extra::default() }.into()).clone()
}

fn drop_payload(package: &mut Package) {
    if package.body.payload_len() > 0 {
        package.body = package.body.without_payload();
    }
    if package.carried().is_some_and(|carried| carried.inputs.is_some()) {
        let inputs = package.carried_mut().inputs.iter_mut().flat_map(Arc::make_mut);
        inputs.for_each(|input| input.result = Default::default());
    }
}
