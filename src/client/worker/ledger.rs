//! The leases that a worker holds, by fence. Pure: time comes in as an argument, messages go out as
//! values.
//!
//! A lease goes `Queued` (arrived) → `Running` (its handler works) → `Settling` (its settlement is
//! to be sent, or sent and unanswered) → gone. A revoked lease is gone from anywhere but `Settling`:
//! there the settlement's own outcome tells.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::Code;
use wharf_base::proto::durations::{duration, std_duration};
use wharf_base::proto::v1::verdict::Kind as VerdictKind;
use wharf_base::proto::v1::work_request::Request;
use wharf_base::proto::v1::{Delivery, Extend, Extension, Held, Outcome, SetCredit, Verdict, WorkRequest};
use wharf_base::proto::write::{self, Written};
use wharf_base::types::limits;

use super::by_fence::ByFence;
use super::delivery::{Completion, Failure};
use super::event::{Kind, Name};
use super::settle::{self, Refusal};
use crate::Error;
use crate::error::reason;

/// Minimum time between two warnings about refused completions.
const REFUSAL_WARNING_INTERVAL: Duration = Duration::from_secs(30);

/// See the module.
#[derive(Default)]
pub(super) struct Ledger {
    leases: ByFence<Box<Entry>>,
    /// Arrived and not started.
    queued: ByFence,
    /// Settling, and their settlement is to be sent now.
    unsent: ByFence,
    /// Settling, and refused for the moment.
    later: ByFence,
    resend_at: Option<Instant>,
    /// Running, or finished and refused for the moment, by when they are to be extended.
    due: BTreeSet<(Instant, u64)>,
    /// Leases with an extension to be sent.
    extend: ByFence,
    /// The highest fence that arrived.
    received_fence: u64,
    /// The cluster keeps back credit until the next Done, Fail or SetCredit.
    credit_kept_back: bool,
    /// How many packages may be worked on at once.
    hands: usize,
    /// See [`Self::take_warning`].
    warning: Option<(Name, Error)>,
    warned_at: Option<Instant>,
}

struct Entry {
    name: Name,
    length: Duration,
    /// Its handler has the time of one lease.
    left_alone: bool,
    /// What the handler asked for last; None: the queue's lease.
    by: Option<Duration>,
    stage: Stage,
    /// Sent, and not answered. Few leases have one, so it takes no room in the others.
    asked: Option<Box<Wish>>,
    /// To be sent after that.
    wishes: VecDeque<Wish>,
    /// When it is extended next, while it runs or waits to be taken.
    due: Option<Instant>,
}

enum Stage {
    Queued(Delivery),
    Running(CancellationToken),
    Settling { result: Result<Completion, Failure>, sent: bool },
}

/// An extension: the worker's own (no reply) or its handler's.
pub(super) struct Wish {
    pub by: Option<Duration>,
    pub checkpoint: Bytes,
    pub reply: Option<oneshot::Sender<Result<(), Error>>>,
}

impl Wish {
    fn own(by: Option<Duration>) -> Self {
        Self { by, checkpoint: Bytes::new(), reply: None }
    }

    fn answer(self, result: Result<(), Error>) {
        if let Some(reply) = self.reply {
            // A handler that no longer waits does not want to know.
            let _ = reply.send(result);
        }
    }
}

/// What became of a lease.
#[derive(Debug)]
pub(super) enum Change {
    Settled { lease: Name, kind: Kind, result: Result<(), Error> },
    Lost { lease: Name, why: String },
}

impl Ledger {
    pub fn new(hands: usize) -> Self {
        Self { hands, ..Self::default() }
    }

    pub fn is_empty(&self) -> bool {
        self.leases.is_empty()
    }

    /// The number of packages that have not started.
    pub fn waiting(&self) -> usize {
        self.queued.len()
    }

    pub fn received_fence(&self) -> u64 {
        self.received_fence
    }

    pub fn name(&self, fence: u64) -> Option<&Name> {
        self.leases.get(fence).map(|entry| &entry.name)
    }

    /// All that is held, for a Hello.
    pub fn held(&self) -> Vec<Held> {
        self.leases.values().map(|entry| held(&entry.name)).collect()
    }

    /// A package arrived. None: it is held already, under this very fence.
    pub fn deliver(&mut self, delivery: Delivery) -> Option<&Name> {
        let fence = delivery.fence;
        self.received_fence = self.received_fence.max(fence);
        let package = delivery.package.as_ref()?;
        let name = Name { queue: package.queue.as_str().into(), id: package.id.as_str().into(), fence };
        let length = std_duration(delivery.lease);
        let stage = Stage::Queued(delivery);
        let entry =
            Entry { name, length, left_alone: false, by: None, stage, asked: None, wishes: VecDeque::new(), due: None };
        let entry = self.leases.add(fence, Box::new(entry))?;
        self.queued.add(fence, ());
        Some(&entry.name)
    }

    /// Takes the oldest unstarted package to be worked on.
    /// Without `extend` its lease is left alone while it runs.
    pub fn start(&mut self, now: Instant, extend: bool) -> Option<(Name, Delivery, CancellationToken)> {
        let fence = self.queued.pop_first()?;
        let entry = self.leases.get_mut(fence)?;
        let token = CancellationToken::new();
        let stage = std::mem::replace(&mut entry.stage, Stage::Running(token.clone()));
        let Stage::Queued(delivery) = stage else { return None };
        let name = entry.name.clone();
        entry.left_alone = !extend;
        self.set_due(fence, now, 3);
        Some((name, delivery, token))
    }

    /// Works the oldest unstarted package here and now: its lease goes from arrived to settling, or to running if it snoozes.
    /// False: none is unstarted.
    pub fn work_next(&mut self, work: impl FnOnce(&Name, Delivery) -> Result<Completion, Failure>) -> bool {
        let Some(fence) = self.queued.pop_first() else { return false };
        let Some(entry) = self.leases.get_mut(fence) else { return true };
        let Stage::Queued(delivery) = &mut entry.stage else { return true };
        let result = settle::fitting(work(&entry.name, std::mem::take(delivery)));
        if result.as_ref().is_err_and(Failure::is_suspension) {
            entry.stage = Stage::Running(CancellationToken::new());
            return true;
        }
        entry.stage = Stage::Settling { result, sent: false };
        self.unsent.add(fence, ());
        true
    }

    /// A handler ended. False: its lease is gone, and its result with it.
    pub fn finish(&mut self, fence: u64, result: Result<Completion, Failure>) -> bool {
        let Some(entry) = self.leases.get_mut(fence) else { return false };
        if !matches!(entry.stage, Stage::Running(_)) {
            return false;
        }
        entry.stage = Stage::Settling { result: settle::fitting(result), sent: false };
        for wish in entry.wishes.drain(..) {
            wish.answer(Err(Error::refused(Code::Cancelled, "the handler has already returned")));
        }
        let may_go = entry.asked.is_none();
        self.clear_due(fence);
        self.extend.remove(fence);
        if may_go {
            self.unsent.add(fence, ());
        }
        true
    }

    /// Gives back the youngest unstarted packages, at most `count`.
    pub fn recall(&mut self, count: usize) {
        for _ in 0..count {
            let Some(fence) = self.queued.pop_last() else { return };
            if let Some(entry) = self.leases.get_mut(fence) {
                entry.stage = Stage::Settling { result: Err(Failure::release()), sent: false };
                self.unsent.add(fence, ());
            }
        }
    }

    /// A handler wants its lease extended.
    pub fn wish(&mut self, fence: u64, wish: Wish) {
        match self.leases.get_mut(fence) {
            Some(entry) if entry.wishes.len() >= limits::CLIENT_MAX_EXTENSIONS_WAITING => {
                wish.answer(Err(Error::refused(
                    Code::ResourceExhausted,
                    "too many lease extensions are pending; await each one before the next",
                )));
            }
            // Whatever fits no message would break stream after stream.
            Some(_) if wish.checkpoint.len() > limits::MAX_CHECKPOINT_BYTES => {
                let (len, most) = (wish.checkpoint.len(), limits::MAX_CHECKPOINT_BYTES);
                let message = format!("the checkpoint is {len} bytes; the limit is {most}");
                wish.answer(Err(Error::refused(Code::InvalidArgument, message)));
            }
            Some(entry) if matches!(entry.stage, Stage::Running(_)) => {
                entry.wishes.push_back(wish);
                if entry.asked.is_none() {
                    self.extend.add(fence, ());
                }
            }
            _ => wish.answer(Err(Error::refused(Code::FailedPrecondition, "the lease was lost"))),
        }
    }

    /// Leases that the cluster took away.
    pub fn revoke(&mut self, fence: u64, why: &str) -> Option<Change> {
        let settling = matches!(self.leases.get(fence)?.stage, Stage::Settling { .. });
        if settling {
            return None;
        }
        self.credit_kept_back = true;
        self.remove(fence, why).map(|lease| Change::Lost { lease, why: why.to_owned() })
    }

    /// The answer to one settlement or extension.
    pub fn outcome(&mut self, outcome: Outcome, now: Instant) -> Option<Change> {
        let result = match outcome.status.filter(|status| status.code != 0) {
            Some(status) => Err(Error::from_rpc(&status)),
            None => Ok(()),
        };
        // It is the stream that is over, not the lease: the next one is asked again.
        if result.as_ref().is_err_and(|error| error.reason() == reason::EPOCH_OVER) {
            return None;
        }
        let entry = self.leases.get_mut(outcome.fence)?;
        match entry.asked.take() {
            Some(wish) => self.extended(outcome.fence, *wish, result, now),
            None => self.settled(outcome.fence, result, now, false),
        }
    }

    /// Returns a refused completion that will be retried, at most one per [`REFUSAL_WARNING_INTERVAL`].
    pub fn take_warning(&mut self) -> Option<(Name, Error)> {
        self.warning.take()
    }

    /// A Hello was answered: takes the verdicts, and makes ready to send again whatever has no
    /// outcome.
    pub fn reattached(&mut self, verdicts: Vec<Verdict>, now: Instant) -> Vec<Change> {
        self.unsent.clear();
        self.later.clear();
        self.extend.clear();
        self.resend_at = None;
        let mut running = Vec::new();
        for (fence, entry) in self.leases.iter_mut() {
            if let Some(wish) = entry.asked.take() {
                entry.wishes.push_front(*wish);
            }
            match &mut entry.stage {
                Stage::Queued(_) => {}
                Stage::Running(_) => running.push(fence),
                Stage::Settling { sent, .. } => {
                    *sent = false;
                    entry.wishes.drain(..).for_each(|wish| wish.answer(Err(unanswered())));
                    self.unsent.add(fence, ());
                }
            }
            if !entry.wishes.is_empty() {
                self.extend.add(fence, ());
            }
        }
        // The cluster moved each deadline to half a lease from now at least.
        // It does so only a few times, so an extension that is already planned is never postponed.
        for fence in running {
            if self.leases.get(fence).is_some_and(|entry| entry.due.is_none_or(|due| due > now + entry.length / 6)) {
                self.set_due(fence, now, 6);
            }
        }
        verdicts.into_iter().filter_map(|verdict| self.verdict(verdict, now)).collect()
    }

    fn verdict(&mut self, verdict: Verdict, now: Instant) -> Option<Change> {
        let fence = verdict.fence;
        match verdict.kind() {
            VerdictKind::Unspecified | VerdictKind::Keep => None,
            VerdictKind::Gone => self.revoke(fence, "the lease ended while the worker was disconnected"),
            VerdictKind::Settled => {
                let result = match verdict.outcome.filter(|status| status.code != 0) {
                    Some(status) => Err(Error::from_rpc(&status)),
                    None => Ok(()),
                };
                let entry = self.leases.get_mut(fence)?;
                match entry.stage {
                    Stage::Settling { .. } => {
                        self.unsent.remove(fence);
                        self.settled(fence, result, now, true)
                    }
                    _ => self.revoke(fence, "settled by another process using the same session"),
                }
            }
        }
    }

    fn extended(&mut self, fence: u64, wish: Wish, result: Result<(), Error>, now: Instant) -> Option<Change> {
        let entry = self.leases.get_mut(fence)?;
        if let Stage::Settling { .. } = entry.stage {
            self.unsent.add(fence, ());
            wish.answer(result);
            return None;
        }
        if !entry.wishes.is_empty() {
            self.extend.add(fence, ());
        }
        let refusal = result.as_ref().err().map(Refusal::of);
        let handlers_own = wish.reply.is_some();
        let is_due_later = entry.due.is_some();
        let asked_for = wish.by;
        let why = result.as_ref().err().map(ToString::to_string);
        wish.answer(result);
        match refusal {
            None => {
                if let Some(entry) = self.leases.get_mut(fence)
                    && let Some(by) = asked_for
                {
                    (entry.length, entry.by) = (by, Some(by));
                }
                self.set_due(fence, now, 3);
            }
            Some(Refusal::Final) => {
                let why = why.unwrap_or_default();
                self.credit_kept_back = true;
                return self.remove(fence, &why).map(|lease| Change::Lost { lease, why });
            }
            // A handler's bad wish says nothing about the lease. The worker's own may have fallen due meanwhile.
            Some(Refusal::FailInstead) if handlers_own && is_due_later => {}
            Some(Refusal::Again | Refusal::FailInstead) => self.set_due(fence, now, 12),
        }
        None
    }

    /// `recorded`: the answer of an earlier time, so the refusal stands.
    fn settled(&mut self, fence: u64, result: Result<(), Error>, now: Instant, recorded: bool) -> Option<Change> {
        let entry = self.leases.get_mut(fence)?;
        let Stage::Settling { result: ended, sent } = &mut entry.stage else { return None };
        if !*sent && !recorded {
            return None;
        }
        let kind = settle::kind(ended);
        let refusal = result.as_ref().err().filter(|_| !recorded).map(Refusal::of);
        match (refusal, kind) {
            (Some(Refusal::Again), _) => {
                if let (Kind::Done, Err(error)) = (kind, result)
                    && error.code() == Code::ResourceExhausted
                    && self.warned_at.is_none_or(|at| now >= at + REFUSAL_WARNING_INTERVAL)
                {
                    self.warned_at = Some(now);
                    self.warning = Some((entry.name.clone(), error));
                }
                *sent = false;
                self.later.add(fence, ());
                let at = now + Duration::from_millis(limits::CLIENT_RESEND_MS);
                self.resend_at.get_or_insert(at);
                // There may be no room for longer than the lease lasts; one that was left alone may end any moment.
                let wait = if std::mem::take(&mut entry.left_alone) { Duration::ZERO } else { entry.length / 12 };
                let due = *entry.due.get_or_insert(now + wait);
                self.due.insert((due, fence));
                return None;
            }
            (Some(Refusal::FailInstead), Kind::Done) => {
                let why = result.as_ref().err().map(ToString::to_string).unwrap_or_default();
                *ended = Err(Failure::new(format!("the completion was rejected: {why}")));
                *sent = false;
                self.unsent.add(fence, ());
                return None;
            }
            _ => {}
        }
        let entry = self.leases.remove(fence)?;
        if let Some(at) = entry.due {
            self.due.remove(&(at, fence));
        }
        Some(Change::Settled { lease: entry.name, kind, result })
    }

    /// When something is due by itself: an extension or a settlement to be sent again.
    pub fn next_due(&self) -> Option<Instant> {
        let extension = self.due.first().map(|(at, _)| *at);
        extension.into_iter().chain(self.resend_at).min()
    }

    /// Lets time act.
    pub fn tick(&mut self, now: Instant) {
        while let Some(&(at, fence)) = self.due.first()
            && at <= now
        {
            self.due.pop_first();
            if let Some(entry) = self.leases.get_mut(fence) {
                // A settlement under way does as well. If it is refused, this is still due.
                if matches!(entry.stage, Stage::Settling { sent: true, .. }) {
                    continue;
                }
                entry.due = None;
                // So does an extension; its answer sets the next time.
                if entry.asked.is_none() && entry.wishes.is_empty() {
                    entry.wishes.push_back(Wish::own(entry.by));
                    self.extend.add(fence, ());
                    // A settlement waits for the answer.
                    self.unsent.remove(fence);
                    self.later.remove(fence);
                }
            }
        }
        if self.resend_at.is_some_and(|at| at <= now) {
            self.resend_at = None;
            while let Some(fence) = self.later.pop_first() {
                self.unsent.add(fence, ());
            }
        }
    }

    /// Something is to be sent.
    pub fn has_messages(&self) -> bool {
        !self.unsent.is_empty() || !self.extend.is_empty() || self.wants_credit()
    }

    /// The next message, with as much as fits in it and at most `most` settlements. None: nothing is to be
    /// sent.
    pub fn next_message(&mut self, max_in_flight: u32, most: usize) -> Option<Written> {
        if let Some(extend) = self.next_extend() {
            return Some(self.message(extend));
        }
        if let Some(settlements) = self.next_settlements(most) {
            return Some(settlements);
        }
        if self.wants_credit() {
            self.credit_kept_back = false;
            return Some(self.message(Request::SetCredit(SetCredit { max_in_flight })));
        }
        None
    }

    /// Says with it what has arrived.
    pub fn message(&self, request: Request) -> Written {
        Written::of(&WorkRequest { received_fence: self.received_fence, request: Some(request) })
    }

    /// Nothing in hand would bring the credit back.
    fn wants_credit(&self) -> bool {
        self.credit_kept_back && self.leases.is_empty()
    }

    /// To be asked now and then: what is in hand may take long to bring the credit back, while other hands are free.
    pub fn credit_for_free_hands(&mut self, max_in_flight: u32) -> Option<Request> {
        if !self.credit_kept_back || self.leases.len() >= self.hands {
            return None;
        }
        self.credit_kept_back = false;
        Some(Request::SetCredit(SetCredit { max_in_flight }))
    }

    fn next_extend(&mut self) -> Option<Request> {
        let (mut extensions, mut bytes) = (Vec::new(), 0);
        while extensions.len() < limits::MAX_SETTLEMENTS_A_MESSAGE && bytes < limits::CLIENT_MESSAGE_BYTES {
            let Some(fence) = self.extend.pop_first() else { break };
            let Some(entry) = self.leases.get_mut(fence) else { continue };
            let Some(wish) = entry.wishes.pop_front() else { continue };
            bytes += wish.checkpoint.len();
            extensions.push(Extension {
                queue: entry.name.queue.text().into_owned(),
                id: entry.name.id.text().into_owned(),
                fence,
                by: wish.by.map(duration),
                checkpoint: wish.checkpoint.clone(),
            });
            entry.asked = Some(Box::new(wish));
        }
        (!extensions.is_empty()).then_some(Request::Extend(Extend { extensions }))
    }

    /// Settlements of one kind: that of the oldest unsent.
    fn next_settlements(&mut self, most: usize) -> Option<Written> {
        /// A completion without a result takes about this.
        const USUAL_BYTES: usize = 96;
        let mut settlements = Written::with_capacity(self.unsent.len().min(most) * USUAL_BYTES);
        let mut kind = None;
        let (mut bytes, mut count, mut children) = (0, 0, 0);
        let mut left = Vec::new();
        while count < most
            && let Some(fence) = self.unsent.pop_first()
        {
            let Some(entry) = self.leases.get_mut(fence) else { continue };
            let Stage::Settling { result, sent } = &mut entry.stage else { continue };
            if *kind.get_or_insert(settle::kind(result)) != settle::kind(result) {
                left.push(fence);
                continue;
            }
            bytes += settle::size_bytes(&entry.name, result);
            children += result.as_ref().map_or(0, |completion| completion.children.len());
            let full = bytes > limits::CLIENT_MESSAGE_BYTES || children > limits::MAX_PACKAGES_A_SUBMIT;
            if count > 0 && full {
                left.push(fence);
                break;
            }
            count += 1;
            *sent = true;
            settle::add(&entry.name, result, &mut settlements);
        }
        // Each in front of all the others.
        for fence in left.into_iter().rev() {
            self.unsent.add(fence, ());
        }
        self.credit_kept_back = kind? == Kind::Release;
        // A `WorkRequest`.
        let mut message = Written::default();
        write::number(1, self.received_fence, message.fields());
        message.message(settle::field(kind?), &settlements);
        Some(message)
    }

    /// The lease is gone before it was settled.
    pub fn remove(&mut self, fence: u64, why: &str) -> Option<Name> {
        self.clear_due(fence);
        self.queued.remove(fence);
        self.extend.remove(fence);
        let entry = *self.leases.remove(fence)?;
        let gone = || Error::refused(Code::FailedPrecondition, format!("the lease was lost: {why}"));
        entry.asked.map(|wish| *wish).into_iter().chain(entry.wishes).for_each(|wish| wish.answer(Err(gone())));
        if let Stage::Running(token) = entry.stage {
            token.cancel();
        }
        Some(entry.name)
    }

    /// Cancels every handler: the worker ends.
    pub fn cancel_all(&mut self) {
        for entry in self.leases.values() {
            if let Stage::Running(token) = &entry.stage {
                token.cancel();
            }
        }
    }

    /// Extends after a `part`th of the lease.
    fn set_due(&mut self, fence: u64, now: Instant, part: u32) {
        self.clear_due(fence);
        if let Some(entry) = self.leases.get_mut(fence)
            && matches!(entry.stage, Stage::Running(_))
            && !entry.left_alone
        {
            let at = now + entry.length / part;
            entry.due = Some(at);
            self.due.insert((at, fence));
        }
    }

    fn clear_due(&mut self, fence: u64) {
        if let Some(entry) = self.leases.get_mut(fence)
            && let Some(at) = entry.due.take()
        {
            self.due.remove(&(at, fence));
        }
    }
}

pub(super) fn held(lease: &Name) -> Held {
    Held { queue: lease.queue.text().into_owned(), id: lease.id.text().into_owned(), fence: lease.fence }
}

fn unanswered() -> Error {
    Error::refused(Code::Unavailable, "the stream broke before the extension was answered").or_unknown(true)
}

#[cfg(test)]
#[path = "ledger_tests.rs"]
mod tests;
