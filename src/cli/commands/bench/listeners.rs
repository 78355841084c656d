//! `wharf bench --listeners`: subscribers that receive one published package per second during a run.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use anyhow::Context;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::interval;
use wharf_client::{Client, NewPackage, Pattern, SubscriptionEvent};

const PUBLISH_INTERVAL: Duration = Duration::from_secs(1);
const PAYLOAD: &[u8] = &[b'x'; 256];

pub struct Listeners {
    tasks: JoinSet<anyhow::Result<()>>,
    received: Arc<AtomicU64>,
}

impl Listeners {
    /// Starts the listeners, spread over the nodes. Returns once each has received a package.
    pub async fn start(cluster: &Client, count: u64, subject: &str) -> anyhow::Result<Self> {
        let mut listeners = Self { tasks: JoinSet::new(), received: Arc::default() };
        if count == 0 {
            return Ok(listeners);
        }
        // By default, a client would connect all of them to the leader.
        let only = |addr: String| Client::builder(&addr).security(cluster.security().clone()).follow_leader(false);
        let nodes = cluster.addresses().into_iter().map(|addr| only(addr).build());
        let nodes = nodes.collect::<Result<Vec<_>, _>>()?;
        let ready = Arc::new(Semaphore::new(0));
        for node in nodes.iter().cycle().take(count as usize) {
            let received = listeners.received.clone();
            listeners.tasks.spawn(listen(node.clone(), subject.to_owned(), ready.clone(), received));
        }
        listeners.tasks.spawn(announce(cluster.clone(), subject.to_owned()));
        tokio::select! {
            permits = ready.acquire_many(count as u32) => permits?.forget(),
            Some(ended) = listeners.tasks.join_next() => ended?.context("a listener ended")?,
        }
        Ok(listeners)
    }

    /// Returns how many packages they received in total. Fails if one of them ended early.
    pub fn stop(mut self) -> anyhow::Result<u64> {
        if let Some(ended) = self.tasks.try_join_next() {
            ended?.context("a listener ended")?;
        }
        Ok(self.received.load(Relaxed))
    }
}

async fn listen(node: Client, subject: String, ready: Arc<Semaphore>, received: Arc<AtomicU64>) -> anyhow::Result<()> {
    let mut subscription = node.subscribe(Pattern::Exact(subject));
    let mut first = true;
    loop {
        if let SubscriptionEvent::Package { .. } = subscription.next().await? {
            received.fetch_add(1, Relaxed);
            ready.add_permits(usize::from(std::mem::take(&mut first)));
        }
    }
}

async fn announce(client: Client, subject: String) -> anyhow::Result<()> {
    let mut due = interval(PUBLISH_INTERVAL);
    loop {
        due.tick().await;
        client.announce(&subject, NewPackage::new("", PAYLOAD)).await?;
    }
}
