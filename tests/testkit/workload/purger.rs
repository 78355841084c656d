//! A client that fills its own queues, purges packages by state, and lists what remains.

use std::time::Duration;

use futures::future::join;
use tokio::sync::watch;
use tokio::time::sleep;
use wharf_client::{Client, Error, NewPackage, Package, QueueSettings, State};

use super::{read_all, reason, verdict};
use crate::history::{Answer, Event, Key, Recorder, Verdict};

/// The states to purge, in turn. Empty means all.
const SELECTIONS: [&[State]; 3] = [&[State::Ready], &[State::Scheduled], &[]];
const PURGE_EVERY: Duration = Duration::from_millis(300);
const RETRY_AFTER: Duration = Duration::from_millis(50);
/// The timeout of each call. A purge is not retried.
const WITHIN: Duration = Duration::from_secs(2);
/// Long enough that packages stay SCHEDULED when clocks step by years.
const FAR: Duration = Duration::from_secs(100 * 365 * 86_400);
/// Keeps the ids of purged packages until the final read.
const KNOWN_FOR: Duration = Duration::from_secs(86_400);
/// Large enough that every listing is one page.
const PAGE: u32 = 1_000;

/// Purges until it is stopped. Then it purges the rest and does the final reads.
pub async fn purge(client: Client, recorder: Recorder, stopped: watch::Receiver<bool>) -> Result<(), Error> {
    let mut purger = Purger { client: client.with_timeout(WITHIN), recorder, keys: Vec::new() };
    let mut queues: Vec<String> = Vec::new();
    while !*stopped.borrow() {
        let queue = format!("purged-{}", queues.len() + 1);
        let settings = QueueSettings { dedup_window: KNOWN_FOR.try_into().ok(), ..QueueSettings::default() };
        if purger.client.create_queue(&queue, settings).await.is_err() {
            sleep(RETRY_AFTER).await;
            continue;
        }
        purger.exercise(&queue, &stopped).await;
        queues.push(queue);
    }
    for queue in &queues {
        while purger.client.purge_packages(queue, &[], false).await.is_err() {
            sleep(RETRY_AFTER).await;
        }
    }
    read_all(&purger.client, &purger.recorder, purger.keys, true).await.map(drop)
}

struct Purger {
    client: Client,
    recorder: Recorder,
    keys: Vec<Key>,
}

impl Purger {
    /// Runs until it is stopped, or a purge has an unknown outcome and so could take effect at any later time.
    async fn exercise(&mut self, queue: &str, stopped: &watch::Receiver<bool>) {
        for states in SELECTIONS.into_iter().cycle() {
            if *stopped.borrow() {
                return;
            }
            self.submit(NewPackage::new(queue, "")).await;
            self.submit(NewPackage::new(queue, "").with_delay(FAR)).await;
            self.list(queue).await;
            if self.purge(queue, states).await == Verdict::Unknown {
                return;
            }
            self.submit(NewPackage::new(queue, "")).await;
            self.list(queue).await;
            sleep(PURGE_EVERY).await;
        }
    }

    /// Purges while it submits one package concurrently.
    async fn purge(&mut self, queue: &str, states: &[State]) -> Verdict {
        let names = states.iter().map(|state| state.as_str_name().to_owned()).collect();
        self.recorder.record(Event::Purge { queue: queue.to_owned(), states: names });
        let client = self.client.clone();
        let purge = client.purge_packages(queue, states, false);
        let (answer, ()) = join(purge, self.submit(NewPackage::new(queue, ""))).await;
        let (verdict, reason) = (verdict(&answer), reason(&answer));
        let count = answer.unwrap_or_default();
        self.recorder.record(Event::Purged { queue: queue.to_owned(), verdict, count, reason });
        verdict
    }

    async fn submit(&mut self, package: NewPackage) {
        let key = Key::new(&package.queue, format!("{}-{:06}", self.recorder.who(), self.keys.len()));
        self.keys.push(key.clone());
        self.recorder.record(Event::submit(key.clone()));
        let confirmed = self.client.submit(package.with_id(&key.id)).await.is_ok();
        // Every error is recorded as an unknown outcome.
        let answer = if confirmed { Answer::Ok } else { Answer::Unknown };
        self.recorder.record(Event::Submitted { key, answer, reason: String::new() });
    }

    async fn list(&self, queue: &str) {
        let page = self.client.list_packages(queue).page_size(PAGE).page().await;
        // A failed read is not recorded.
        let Ok(page) = page else { return };
        let id_and_state = |package: Package| {
            let state = package.state().as_str_name().to_owned();
            (package.id, state)
        };
        let packages = page.unwrap_or_default().into_iter().map(id_and_state).collect();
        self.recorder.record(Event::Listed { queue: queue.to_owned(), packages });
    }
}
