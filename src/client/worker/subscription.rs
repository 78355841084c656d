//! The queues and kinds of a session, and which of those queues have ended.
//!
//! `EndOfWork` does not say whether a queue was sealed or deleted, and a deleted queue leaves the session for good. While other
//! queues keep the worker running, it therefore polls an ended queue, and reconnects when that queue is back.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tonic::Code;
use wharf_base::proto::v1::{ExtendPackageRequest, Extension, Hello, QueueKinds};

use super::builder::Options;
use crate::Client;
use crate::call::Repeat;
use crate::error::reason;

const FIRST_POLL: Duration = Duration::from_millis(500);
const MAX_POLL: Duration = Duration::from_secs(10);
/// No lease has this fence. Extending it shows whether a queue exists, and needs only the permission `work`.
const PROBE_FENCE: u64 = i64::MAX as u64;

/// The sets have canonical names.
#[derive(Default)]
pub(super) struct Subscription {
    queues: Vec<QueueKinds>,
    ended: BTreeSet<String>,
    /// Ended queues that a `Hello` must not name.
    missing: BTreeSet<String>,
    /// Queues for which the worker has reconnected, and from which it has received nothing since.
    rejoined: BTreeSet<String>,
    polled: BTreeSet<String>,
    polls: FuturesUnordered<BoxFuture<'static, String>>,
}

impl Subscription {
    pub fn new(options: &Options) -> Self {
        let own: BTreeMap<_, _> = options.queue_kinds.iter().map(|(queue, kinds)| (canonical(queue), kinds)).collect();
        let mut seen = BTreeSet::new();
        let queues = options.queues.iter().filter(|queue| seen.insert(canonical(queue))).map(|queue| QueueKinds {
            queue: queue.clone(),
            kinds: own.get(canonical(queue)).copied().unwrap_or(&options.kinds).clone(),
        });
        Self { queues: queues.collect(), ..Self::default() }
    }

    /// A `Hello` with only the queues and kinds.
    pub fn hello(&self) -> Hello {
        Hello { subscriptions: self.existing().cloned().collect(), ..Hello::default() }
    }

    fn existing(&self) -> impl Iterator<Item = &QueueKinds> {
        self.queues.iter().filter(|each| !self.missing.contains(canonical(&each.queue)))
    }

    /// Whether a delivery has to call [`Self::reopen`].
    pub fn any_ended(&self) -> bool {
        !self.ended.is_empty() || !self.rejoined.is_empty()
    }

    pub fn all_ended(&self) -> bool {
        self.any_ended() && self.queues.iter().all(|each| self.ended.contains(canonical(&each.queue)))
    }

    pub fn end(&mut self, client: &Client, queue: &str) {
        let queue = canonical(queue).to_owned();
        self.ended.insert(queue.clone());
        if !self.all_ended() && self.polled.insert(queue.clone()) {
            let may_be_new = self.missing.contains(&queue) || !self.rejoined.contains(&queue);
            self.polls.push(until_back(client.clone(), may_be_new, queue).boxed());
        }
    }

    /// Returns false if the queue had not ended.
    pub fn reopen(&mut self, queue: &str) -> bool {
        self.rejoined.remove(canonical(queue));
        self.missing.remove(canonical(queue));
        self.ended.remove(canonical(queue))
    }

    /// Leaves a deleted queue out of the next `Hello`. Returns false if it is unknown, or the last one.
    pub fn omit(&mut self, queue: &str) -> bool {
        let queue = canonical(queue);
        let can_omit = self.existing().count() > 1 && self.existing().any(|each| canonical(&each.queue) == queue);
        can_omit && self.missing.insert(queue.to_owned())
    }

    pub fn is_polling(&self) -> bool {
        !self.polled.is_empty()
    }

    /// Waits for an ended queue that is back, and reopens it. Cancel safe.
    pub async fn next_back(&mut self) -> Option<String> {
        loop {
            let queue = self.polls.next().await?;
            self.polled.remove(&queue);
            if self.reopen(&queue) {
                self.rejoined.insert(queue.clone());
                return Some(queue);
            }
        }
    }
}

/// Without the permission `read`, a sealed queue looks like one that was replaced at once. One reconnect decides that.
async fn until_back(client: Client, mut may_be_new: bool, queue: String) -> String {
    let probe = Extension { queue: queue.clone(), id: "probe".into(), fence: PROBE_FENCE, ..Default::default() };
    let (mut pause, mut may_read) = (FIRST_POLL, true);
    loop {
        if may_read {
            match client.get_queue(&queue).await {
                Ok(found) if !found.ended => return queue,
                Err(error) if error.code() == Code::PermissionDenied => may_read = false,
                _ => {}
            }
        }
        if !may_read {
            match client.call(Repeat::Safe, ExtendPackageRequest { extension: Some(probe.clone()) }).await {
                Err(error) if error.reason() == reason::QUEUE_NOT_FOUND => may_be_new = true,
                Err(error) if may_be_new && super::steps::is_lease_lost(&error) => return queue,
                _ => {}
            }
        }
        tokio::time::sleep(pause).await;
        pause = MAX_POLL.min(pause * 5 / 4);
    }
}

/// The server names queues in this form.
fn canonical(name: &str) -> &str {
    name.strip_prefix("default/").unwrap_or(name)
}
