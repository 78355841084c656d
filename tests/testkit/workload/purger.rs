//! Purges under load: one fills queues that nobody else uses, purges what is there in one state or another, and looks what is
//! left.

use std::time::Duration;

use futures::future::join;
use tokio::sync::watch;
use tokio::time::sleep;
use wharf_client::{Client, Error, NewPackage, Package, QueueSettings, State};

use super::{read_all, reason, verdict};
use crate::history::{Answer, Event, Key, Recorder, Verdict};

/// What is purged, in turn; nothing: whatever there is.
const MEANT: [&[State]; 3] = [&[State::Ready], &[State::Scheduled], &[]];
const PURGE_EVERY: Duration = Duration::from_millis(300);
/// Between two tries of what was not carried out.
const TRY_EVERY: Duration = Duration::from_millis(50);
/// What a call may take: a purge is not said twice.
const WITHIN: Duration = Duration::from_secs(2);
/// What is scheduled stays so, though clocks step by years.
const FAR: Duration = Duration::from_secs(100 * 365 * 86_400);
/// What was purged is known for so long: it is read in the end.
const KNOWN_FOR: Duration = Duration::from_secs(86_400);
/// More than there ever is: a list is one page.
const PAGE: u32 = 1_000;

/// Purges until it is stopped. Then it purges all that is left, and reads everything once more.
pub async fn purge(client: Client, recorder: Recorder, stopped: watch::Receiver<bool>) -> Result<(), Error> {
    let mut purger = Purger { client: client.with_timeout(WITHIN), recorder, keys: Vec::new() };
    let mut queues: Vec<String> = Vec::new();
    while !*stopped.borrow() {
        let queue = format!("purged-{}", queues.len() + 1);
        let settings = QueueSettings { dedup_window: KNOWN_FOR.try_into().ok(), ..QueueSettings::default() };
        if purger.client.create_queue(&queue, settings).await.is_err() {
            sleep(TRY_EVERY).await;
            continue;
        }
        purger.use_up(&queue, &stopped).await;
        queues.push(queue);
    }
    for queue in &queues {
        while purger.client.purge_packages(queue, &[], false).await.is_err() {
            sleep(TRY_EVERY).await;
        }
    }
    read_all(&purger.client, &purger.recorder, purger.keys, true).await.map(drop)
}

struct Purger {
    client: Client,
    recorder: Recorder,
    /// All that it submitted.
    keys: Vec<Key>,
}

impl Purger {
    /// Until it is stopped, or nobody knows what became of a purge: that may come at any time.
    async fn use_up(&mut self, queue: &str, stopped: &watch::Receiver<bool>) {
        for states in MEANT.into_iter().cycle() {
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

    /// And submits one package meanwhile.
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
        let taken = self.client.submit(package.with_id(&key.id)).await.is_ok();
        // Of a submit that failed nobody here asks whether it was taken.
        let answer = if taken { Answer::Ok } else { Answer::Unknown };
        self.recorder.record(Event::Submitted { key, answer, reason: String::new() });
    }

    async fn list(&self, queue: &str) {
        let page = self.client.list_packages(queue).page_size(PAGE).page().await;
        // What cannot be read now tells nothing.
        let Ok(page) = page else { return };
        let told = |package: Package| {
            let state = package.state().as_str_name().to_owned();
            (package.id, state)
        };
        let packages = page.unwrap_or_default().into_iter().map(told).collect();
        self.recorder.record(Event::Listed { queue: queue.to_owned(), packages });
    }
}
