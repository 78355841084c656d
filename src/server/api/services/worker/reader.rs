//! What a worker says after its Hello: checked, and made into commands.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use prost::Message as _;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;
use wharf_base::proto::v1;
use wharf_base::proto::v1::work_request::Request as Asked;
use wharf_base::types::limits;
use wharf_base::types::permission::Action;
use wharf_machine::Reject;
use wharf_machine::command::{Command, Complete, DrainSession, Extend, Fail, Heard, Op, Release, SetCredit};

use super::{HEARD, Live, Owed, PLACES, bad, settle};
use crate::api::admission::validate::{At, Problems};
use crate::api::convert::responses;
use crate::api::errors::Refusal;
use crate::api::local::release_delay::Rounds;
use crate::api::request::authorize::Verdict;
use crate::api::request::coalesce::{FEW, Joinable, Share};
use crate::api::request::{Check, Core};
use crate::dispatch::{self, Message, Settled};
use crate::raft::handle::{Lane, Responder};

impl Joinable for v1::WorkRequest {
    fn share(&self) -> Option<Share> {
        let Some(Asked::Done(v1::Done { completions })) = &self.request else { return None };
        // How many children there may be is counted by the command.
        let few = completions.len() <= FEW;
        let joins = few && completions.iter().all(|completion| completion.children.is_empty());
        joins.then(|| Share { packages: completions.len(), bytes: self.encoded_len() })
    }
}

/// Turns requests into commands.
pub struct Reader<'a> {
    core: &'a Core,
    check: Check<'a>,
    live: &'a Arc<Live>,
    pub places: Arc<Semaphore>,
    token: u64,
    /// The `max_in_flight` that the worker asked for last.
    credit: u32,
    /// When that is to be proposed, if it is being delayed.
    credit_due: Option<Instant>,
    /// The worker has released packages since its last `SetCredit`.
    released: bool,
    /// Since its last `Done` or `Fail`.
    rounds: Rounds,
}

impl<'a> Reader<'a> {
    pub fn new(check: Check<'a>, live: &'a Arc<Live>, credit: u32) -> Self {
        live.dispatch.pace(&live.stream, credit);
        let places = Arc::new(Semaphore::new(PLACES as usize));
        Self {
            core: check.core,
            check,
            live,
            places,
            token: 0,
            credit,
            credit_due: None,
            released: false,
            rounds: Rounds::default(),
        }
    }

    /// When to call [`Self::send_credit`].
    pub fn credit_due(&self) -> Option<Instant> {
        self.credit_due
    }

    pub async fn send_credit(&mut self) -> Result<(), Refusal> {
        self.credit_due = None;
        self.live.dispatch.pace(&self.live.stream, self.credit);
        let op = Op::SetCredit(SetCredit { speaker: Some(self.live.stream.speaker()), max_in_flight: self.credit });
        self.settle(op, Owed::default()).await
    }

    async fn set_credit(&mut self, credit: u32) -> Result<(), Refusal> {
        if credit > limits::MAX_IN_FLIGHT_CEILING {
            return Err(bad("set_credit.max_in_flight", &format!("must be at most {}", limits::MAX_IN_FLIGHT_CEILING)));
        }
        let (now, lowers) = (Instant::now(), std::mem::replace(&mut self.credit, credit) > credit);
        if std::mem::take(&mut self.released) && self.credit_due.is_none() {
            self.credit_due = Some(now + self.rounds.delay(now));
        }
        match self.credit_due {
            Some(due) if due > now && !lowers => Ok(()),
            _ => self.send_credit().await,
        }
    }

    /// How many completions may join. A result may be forwarded by every route, and a command makes only so many copies:
    /// none is to be refused for its neighbours'.
    pub fn room(&self) -> usize {
        self.places.available_permits().min(limits::MAX_PACKAGES_A_SUBMIT / (1 + self.core.raft.route_count()))
    }

    /// `others`: the completions that join those of the request.
    pub async fn take(&mut self, request: v1::WorkRequest, others: Vec<v1::WorkRequest>) -> Result<(), Refusal> {
        let stream = &self.live.stream;
        self.hear(others.iter().map(|other| other.received_fence).fold(request.received_fence, u64::max)).await;
        if !matches!(request.request, Some(Asked::Ping(_))) {
            stream.made_progress();
        }
        match request.request {
            Some(Asked::Done(_) | Asked::Fail(_)) => self.rounds = Rounds::default(),
            Some(Asked::Release(_)) => self.released = true,
            _ => {}
        }
        match request.request {
            Some(Asked::Done(done)) => self.done(done, others).await,
            Some(Asked::Fail(fail)) => self.fail(fail).await,
            Some(Asked::Extend(extend)) => self.extend(extend).await,
            Some(Asked::Release(release)) => self.release(release).await,
            Some(Asked::SetCredit(credit)) => self.set_credit(credit.max_in_flight).await,
            Some(Asked::Drain(v1::Drain {})) => {
                let speaker = stream.speaker();
                let op = Op::DrainSession(DrainSession { session: speaker.session, epoch: speaker.epoch });
                self.settle(op, Owed::default()).await
            }
            Some(Asked::Ping(v1::Ping {})) => {
                stream.pinged();
                stream.push(Message::Pong);
                if self.live.needs_credit.swap(false, Ordering::Relaxed) { self.send_credit().await } else { Ok(()) }
            }
            Some(Asked::Hello(_)) => Err(bad("hello", "must be sent only once per stream")),
            None => Err(bad("request", "is empty, or of a type that this server does not support")),
        }
    }

    /// Any request says so much: the worker lives, and has all up to this fence.
    async fn hear(&self, received_fence: u64) {
        let stream = &self.live.stream;
        stream.received(received_fence);
        if stream.sign_of_life_matters() {
            let heard = Heard { speaker: Some(stream.speaker()) };
            self.propose(Op::Heard(heard), Responder::Sink(self.live.clone(), HEARD)).await;
        }
    }

    async fn done(&mut self, done: v1::Done, others: Vec<v1::WorkRequest>) -> Result<(), Refusal> {
        let mut batch = Batch::new("done.completions", done.completions.len() + others.len())?;
        batch.owed.joined = others.len() as u32;
        let others = others.into_iter().filter_map(|other| match other.request {
            Some(Asked::Done(done)) => Some(done),
            _ => None,
        });
        let each = [done].into_iter().chain(others).flat_map(|done| done.completions.into_iter().enumerate());
        for (index, item) in each {
            batch.name(index, &item.queue, &item.id, item.fence);
            if batch.denies(self.check.completion(&item)) {
                continue;
            }
            let at = At::Item("done.completions", index);
            let item = settle::completion(item, at, &mut batch.problems, self.core);
            if let Some(item) = batch.add(item)
                && !item.children.is_empty()
                && let Some(reject) = settle::refused_child(self.check, item, at).await?
            {
                batch.refuse_last(reject);
            }
        }
        let speaker = Some(self.live.stream.speaker());
        self.answer(batch, |completions| Op::Complete(Complete { speaker, completions })).await
    }

    async fn fail(&mut self, fail: v1::Fail) -> Result<(), Refusal> {
        let mut batch = Batch::new("fail.failed", fail.failed.len())?;
        for (index, item) in fail.failed.into_iter().enumerate() {
            batch.name(index, &item.queue, &item.id, item.fence);
            if batch.denies(self.check.need(Action::Work, &item.queue)) {
                continue;
            }
            let item = settle::failed(item, At::Item("fail.failed", index), &mut batch.problems);
            batch.add(item);
        }
        let speaker = Some(self.live.stream.speaker());
        self.answer(batch, |failed| Op::Fail(Fail { speaker, failed })).await
    }

    async fn extend(&mut self, extend: v1::Extend) -> Result<(), Refusal> {
        let mut batch = Batch::new("extend.extensions", extend.extensions.len())?;
        batch.owed.is_extension = true;
        for (index, item) in extend.extensions.into_iter().enumerate() {
            batch.name(index, &item.queue, &item.id, item.fence);
            if batch.denies(self.check.need(Action::Work, &item.queue)) {
                continue;
            }
            let item = settle::extension(item, At::Item("extend.extensions", index), &mut batch.problems);
            batch.add(item);
        }
        let speaker = Some(self.live.stream.speaker());
        self.answer(batch, |extensions| Op::Extend(Extend { speaker, extensions })).await
    }

    async fn release(&mut self, release: v1::Release) -> Result<(), Refusal> {
        let mut batch = Batch::new("release.held", release.held.len())?;
        for (index, item) in release.held.into_iter().enumerate() {
            batch.name(index, &item.queue, &item.id, item.fence);
            if batch.denies(self.check.need(Action::Work, &item.queue)) {
                continue;
            }
            let item = settle::held(item, At::Item("release.held", index), &mut batch.problems);
            batch.add(item);
        }
        let speaker = Some(self.live.stream.speaker());
        self.answer(batch, |leases| Op::Release(Release { speaker, leases })).await
    }

    /// Answers what is refused here, and sends the rest to the machine.
    async fn answer<T>(&mut self, batch: Batch<T>, op: impl FnOnce(Vec<T>) -> Op) -> Result<(), Refusal> {
        let Batch { items, owed, refused, .. } = batch;
        if refused.count > 0 {
            let place = self.places(1).await;
            self.live.stream.settled(refused, place);
        }
        if items.is_empty() { Ok(()) } else { self.settle(op(items), owed).await }
    }

    async fn settle(&mut self, op: Op, owed: Owed) -> Result<(), Refusal> {
        if let Some(responder) = self.owe(owed).await {
            self.propose(op, responder).await;
        }
        Ok(())
    }

    /// Waits for room for these answers; their command is to follow. None: the stream has ended meanwhile.
    async fn owe(&mut self, owed: Owed) -> Option<Responder> {
        let place = self.places(1 + owed.joined).await?;
        self.token += 1;
        self.live.waiting.lock().insert(self.token, (owed, place));
        self.live.stream.outbox.owe();
        Some(Responder::Sink(self.live.clone(), self.token))
    }

    async fn places(&self, requests: u32) -> Option<OwnedSemaphorePermit> {
        tokio::select! {
            biased;
            place = self.places.clone().acquire_many_owned(requests) => place.ok(),
            () = self.live.stream.ended() => None,
        }
    }

    async fn propose(&self, op: Op, responder: Responder) {
        self.core.raft.ready(Lane::Settle).await;
        self.core.raft.send(Lane::Settle, Command { op: Some(op) }, responder);
    }
}

/// The settlements of one command: what goes to the machine, with the answers to come, and what is
/// refused before.
struct Batch<T> {
    items: Vec<T>,
    owed: Owed,
    refused: Settled,
    /// Where the last of the answers to come begins.
    last: usize,
    /// Of the item that is checked; nearly all have none.
    problems: Problems,
}

impl<T> Batch<T> {
    fn new(field: &str, len: usize) -> Result<Self, Refusal> {
        let mut problems = Problems::default();
        problems.items(field, len, limits::MAX_SETTLEMENTS_A_MESSAGE, false);
        problems.check()?;
        Ok(Self {
            items: Vec::with_capacity(len),
            owed: Owed { settled: responses::with_capacity(len), indexes: Vec::with_capacity(len), ..Owed::default() },
            refused: Settled::default(),
            last: 0,
            problems: Problems::default(),
        })
    }

    /// Names the next item as its client does, for the answer. It is checked then, and [`Self::add`] follows.
    fn name(&mut self, index: usize, queue: &str, id: &str, fence: u64) {
        self.owed.indexes.push(index);
        self.last = self.owed.settled.written.len();
        responses::taken(queue, id, fence, &mut self.owed.settled);
    }

    /// Rejects the item that was named last, if it is denied.
    #[inline]
    fn denies(&mut self, verdict: Verdict) -> bool {
        verdict.map_err(|reject| self.refuse(dispatch::Refusal::Reject(reject))).is_err()
    }

    /// The item, if it is not refused for its problems.
    fn add(&mut self, item: T) -> Option<&mut T> {
        if !self.problems.is_empty()
            && let Some(refusal) = std::mem::take(&mut self.problems).refusal()
        {
            self.refuse(refusal);
            return None;
        }
        self.items.push(item);
        self.items.last_mut()
    }

    /// What was added last is refused after all.
    fn refuse_last(&mut self, reject: Reject) {
        self.items.pop();
        self.refuse(dispatch::Refusal::Reject(reject));
    }

    /// What was named last is answered at once.
    fn refuse(&mut self, refusal: dispatch::Refusal) {
        self.owed.indexes.pop();
        self.owed.settled.count -= 1;
        self.refused.written.extend(self.owed.settled.written.drain(self.last..));
        self.refused.refused.push((self.refused.count, Arc::new(refusal)));
        self.refused.count += 1;
    }
}
