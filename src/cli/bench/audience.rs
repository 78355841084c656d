//! `wharf bench --listeners`: subscribers that receive one published package per second during a run.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use anyhow::Context;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::interval;
use wharf_client::{Client, Heard, NewPackage, Pattern};

const NEWS_EVERY: Duration = Duration::from_secs(1);
const NEWS: &[u8] = &[b'x'; 256];

pub struct Audience {
    crew: JoinSet<anyhow::Result<()>>,
    heard: Arc<AtomicU64>,
}

impl Audience {
    /// Starts the listeners, spread over the nodes. Returns once each has received a package.
    pub async fn gather(cluster: &Client, listeners: u64, subject: &str) -> anyhow::Result<Self> {
        let mut audience = Self { crew: JoinSet::new(), heard: Arc::default() };
        if listeners == 0 {
            return Ok(audience);
        }
        // By default, a client would connect all of them to the leader.
        let only = |addr: String| Client::builder(&addr).security(cluster.security().clone()).follow_leader(false);
        let nodes = cluster.addresses().into_iter().map(|addr| only(addr).build());
        let nodes = nodes.collect::<Result<Vec<_>, _>>()?;
        let hearing = Arc::new(Semaphore::new(0));
        for node in nodes.iter().cycle().take(listeners as usize) {
            let heard = audience.heard.clone();
            audience.crew.spawn(listen(node.clone(), subject.to_owned(), hearing.clone(), heard));
        }
        audience.crew.spawn(announce(cluster.clone(), subject.to_owned()));
        tokio::select! {
            all = hearing.acquire_many(listeners as u32) => all?.forget(),
            Some(ended) = audience.crew.join_next() => ended?.context("a listener ended")?,
        }
        Ok(audience)
    }

    /// Returns how many packages they received in total. Fails if one of them ended early.
    pub fn leave(mut self) -> anyhow::Result<u64> {
        if let Some(ended) = self.crew.try_join_next() {
            ended?.context("a listener ended")?;
        }
        Ok(self.heard.load(Relaxed))
    }
}

async fn listen(node: Client, subject: String, hearing: Arc<Semaphore>, heard: Arc<AtomicU64>) -> anyhow::Result<()> {
    let mut subscription = node.subscribe(Pattern::Exact(subject));
    let mut first = true;
    loop {
        if let Heard::Package { .. } = subscription.next().await? {
            heard.fetch_add(1, Relaxed);
            hearing.add_permits(usize::from(std::mem::take(&mut first)));
        }
    }
}

async fn announce(client: Client, subject: String) -> anyhow::Result<()> {
    let mut due = interval(NEWS_EVERY);
    loop {
        due.tick().await;
        client.announce(&subject, NewPackage::new("", NEWS)).await?;
    }
}
