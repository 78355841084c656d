//! Collects packages for a batch handler, and decides who is charged for a batch's failure.
//!
//! The ledger treats a package as running from when it is added here, so its lease is extended while the batch fills.
//! The cluster charges every lease that reaches `max_run`, so a package is released once it has waited, or shared a call,
//! for a third of that.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, pending};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use tonic::Code;
use wharf_base::proto::durations::std_duration;
use wharf_base::proto::v1;

use super::delivery::{Completion, Delivery, Failure, Then};
use crate::Client;

const QUEUE_POLL: Duration = Duration::from_secs(1);
/// Bounds the batch sizes kept for released packages, which may go to other workers.
const MAX_REMEMBERED: usize = 10_000;

type Outcome = Result<Completion, Failure>;
pub(super) type BatchResult = Result<Outcomes, Failure>;
pub(super) type BatchHandler = Box<dyn Fn(Vec<Delivery>) -> BoxFuture<'static, BatchResult> + Send + Sync>;

/// What a [batch handler](super::Worker::run_batches) returns: `()` to complete all packages, or a `Vec` with a `Result` for
/// each, in order.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Outcomes(Option<Vec<Outcome>>);

impl From<()> for Outcomes {
    fn from((): ()) -> Self {
        Self(None)
    }
}

impl<C: Into<Completion>, F: Into<Failure>> From<Vec<Result<C, F>>> for Outcomes {
    fn from(each: Vec<Result<C, F>>) -> Self {
        Self(Some(each.into_iter().map(|outcome| outcome.map(Into::into).map_err(Into::into)).collect()))
    }
}

pub(super) struct Member {
    pub delivery: v1::Delivery,
    /// Cancelled when the lease has ended.
    pub lost: CancellationToken,
    since: Instant,
    /// The size of the largest batch that it may join.
    size: usize,
}

impl Member {
    fn key(&self) -> (String, String) {
        self.delivery.package.as_ref().map(|package| (package.queue.clone(), package.id.clone())).unwrap_or_default()
    }

    /// Whether a failure that may be another package's counts for this one.
    fn shares(&self, failure: &Failure) -> bool {
        let is_last = self.delivery.package.as_ref().is_some_and(|package| package.max_attempts == 1);
        !failure.is_error() || (self.delivery.attempt == 1 && !is_last && failure.then != Then::Die)
    }
}

pub(super) struct Batcher {
    pub handler: BatchHandler,
    /// The number of batches that run at once.
    pub slots: usize,
    size: usize,
    wait: Duration,
    filling: Vec<Member>,
    /// Parts of failed batches, which run again.
    halves: VecDeque<Vec<Member>>,
    /// The calls and their start times, by first fence.
    running: BTreeMap<u64, (Instant, Vec<Member>)>,
    /// The batch sizes with which released packages continue, by queue and id.
    sizes: BTreeMap<(String, String), usize>,
    queues: Queues,
    poll: Option<BoxFuture<'static, Queues>>,
}

impl Batcher {
    pub fn new(handler: BatchHandler, slots: usize, size: usize, wait: Duration) -> Self {
        let (filling, halves, running, sizes, queues) = Default::default();
        Self { handler, slots, size, wait, filling, halves, running, sizes, queues, poll: None }
    }

    /// The number of leases that wait or run.
    pub fn held(&self) -> usize {
        let running = self.running.values().flat_map(|(_, all)| all).filter(|member| !member.lost.is_cancelled());
        running.count() + self.filling.len() + self.halves.iter().map(Vec::len).sum::<usize>()
    }

    pub fn add(&mut self, delivery: v1::Delivery, lost: CancellationToken, now: Instant) {
        let mut member = Member { delivery, lost, since: now, size: self.size };
        let size = if member.delivery.redeliveries == 0 { None } else { self.sizes.remove(&member.key()) };
        let Some(size) = size else { return self.filling.push(member) };
        member.size = size;
        match self.halves.back_mut() {
            Some(half) if half[0].size == size && half.len() < size => half.push(member),
            _ => self.halves.push_back(vec![member]),
        }
    }

    /// The batches that can expire: when, their members, and the size with which those continue.
    fn expiries(&self) -> impl Iterator<Item = (Instant, &Vec<Member>, Option<usize>)> {
        let shared = self.running.values().filter(|(_, all)| all.len() > 1);
        let shared = shared.map(|(started, all)| (Some(*started), all, Some(all.len().div_ceil(2))));
        let halves = self.halves.iter().map(|half| (None, half, Some(half.len())));
        shared.chain(halves).chain([(None, &self.filling, None)]).filter_map(|(started, members, size)| {
            let oldest = members.iter().find(|member| !member.lost.is_cancelled())?;
            Some((started.unwrap_or(oldest.since) + self.queues.limit?, members, size))
        })
    }

    pub fn next_expiry(&self) -> Option<Instant> {
        self.expiries().map(|(at, ..)| at).min()
    }

    /// Cancels the expired batches, and returns the fences to release.
    pub fn expire(&mut self, now: Instant) -> Vec<u64> {
        let (mut fences, mut sizes) = (Vec::new(), Vec::new());
        for (_, members, size) in self.expiries().filter(|(at, ..)| *at <= now) {
            tracing::warn!(packages = members.len(), "releasing a batch that has used a third of max_run");
            for member in members.iter().filter(|member| !member.lost.is_cancelled()) {
                sizes.extend(size.map(|size| (member.key(), size)));
                member.lost.cancel();
                fences.push(member.delivery.fence);
            }
        }
        if self.sizes.len() + sizes.len() > MAX_REMEMBERED {
            self.sizes.clear();
        }
        self.sizes.extend(sizes);
        fences
    }

    /// Removes packages that have not started, and returns their fences.
    pub fn remove(&mut self, matches: impl Fn(&Member) -> bool) -> Vec<u64> {
        let mut fences = Vec::new();
        for members in self.halves.iter_mut().chain([&mut self.filling]) {
            fences.extend(members.extract_if(.., |member| matches(member)).map(|member| member.delivery.fence));
        }
        self.halves.retain(|half| !half.is_empty());
        fences
    }

    /// When the partial batch runs.
    pub fn due(&self) -> Option<Instant> {
        // After a crash, the cluster delivers the suspects one at a time.
        let is_redelivered = self.filling.iter().any(|member| member.delivery.redeliveries > 0);
        let wait = if is_redelivered || self.queues.limit.is_some_and(|limit| limit <= self.wait) {
            Duration::ZERO
        } else if self.queues.are_sealed {
            // They cannot end while a partial batch is leased.
            self.wait.min(QUEUE_POLL)
        } else {
            self.wait
        };
        Some(self.filling.first()?.since + wait)
    }

    pub fn take(&mut self, now: Instant, is_draining: bool) -> Option<&[Member]> {
        let members = match self.halves.pop_front() {
            Some(half) => half,
            None if self.due()? <= now || is_draining || self.filling.len() >= self.size => {
                self.filling.drain(..self.size.min(self.filling.len())).collect()
            }
            None => return None,
        };
        Some(self.running.entry(members[0].delivery.fence).or_insert((now, members)).1.as_slice())
    }

    /// Makes this and every later partial batch due, because an operator is draining the session.
    pub fn stop_waiting(&mut self) {
        self.wait = Duration::ZERO;
    }

    /// Reads the queues' settings while packages are held. Cancel safe.
    pub async fn poll_queues(&mut self, client: &Client, names: &[String]) {
        if self.poll.is_none() && self.held() == 0 {
            return pending().await;
        }
        let known = self.queues;
        self.queues = self.poll.get_or_insert_with(|| known.refresh(client.clone(), names.to_vec()).boxed()).await;
        self.poll = None;
    }

    /// Returns the outcomes of the leases that are still held, by fence. The packages without one run again.
    pub fn finish(&mut self, first_fence: u64, result: BatchResult) -> Vec<(u64, Outcome)> {
        let Some((_, mut members)) = self.running.remove(&first_fence) else { return Vec::new() };
        let count = members.len();
        let outcomes = match result {
            Ok(Outcomes(None)) => vec![Ok(Completion::default()); count],
            Ok(Outcomes(Some(each))) if each.len() == count => each,
            Ok(Outcomes(Some(each))) => {
                let message = format!("the batch handler returned {} outcomes for {count} packages", each.len());
                vec![Err(Failure::new(message).with_code("BAD_BATCH_RESULT")); count]
            }
            Err(failure) => {
                let mut first: Vec<_> = members.extract_if(.., |each| count > 1 && !each.shares(&failure)).collect();
                first.iter_mut().for_each(|member| member.size = count.div_ceil(2));
                let second = first.split_off(first.len() / 2);
                self.halves.extend([first, second].into_iter().filter(|half| !half.is_empty()));
                vec![Err(failure); members.len()]
            }
        };
        let traced = |(Member { delivery, .. }, outcome): (Member, Outcome)| {
            let trace = delivery.package.and_then(|package| package.trace_context());
            (delivery.fence, outcome.map(|completion| completion.traced(trace)))
        };
        members.into_iter().zip(outcomes).filter(|(member, _)| !member.lost.is_cancelled()).map(traced).collect()
    }
}

/// What the worker last read about its queues.
#[derive(Clone, Copy, Default)]
struct Queues {
    are_sealed: bool,
    /// A third of the shortest `max_run`.
    limit: Option<Duration>,
    read_at: Option<Instant>,
}

impl Queues {
    async fn refresh(self, client: Client, names: Vec<String>) -> Self {
        if let Some(read_at) = self.read_at {
            sleep_until(read_at + QUEUE_POLL).await;
        }
        let mut found = Self { are_sealed: true, limit: None, read_at: Some(Instant::now()) };
        for name in &names {
            match client.get_queue(name).await {
                Ok(queue) => {
                    found.are_sealed &= queue.sealed;
                    let max_run = queue.settings.and_then(|settings| settings.max_run);
                    let limit = Some(std_duration(max_run) / 3).filter(|limit| !limit.is_zero());
                    found.limit = found.limit.into_iter().chain(limit).min();
                }
                Err(error) if error.code() == Code::PermissionDenied => return pending().await,
                Err(error) if error.is_not_found() => {}
                Err(_) => return Self { read_at: found.read_at, ..self },
            }
        }
        found
    }
}
