//! Clients for the features beyond work queues: a publisher and its listeners, two clients that increment attributes, two that
//! apply topologies, alerts, purges, and request-reply calls with private queues.

use std::time::Duration;

use anyhow::Context;
use futures::future::join_all;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};
use wharf_client::{Attribute, Client, Error, Names, NewPackage, Pattern, QueueSettings, Route, SubscriptionEvent};

use super::alerts::{ALARMS, Alerts};
use super::purger::purge;
use super::requests::{self, UNSERVED};
use super::{Watcher, declare, reason, verdict};
use crate::history::{Event, Recorder};

/// Each publish goes to this queue by a route, and to `NAMED` by name. `NAMED` accepts only one kind and only JSON objects, so
/// some publishes are rejected and must then reach neither queue.
pub const ROUTED: &str = "routed";
const NAMED: &str = "named";
const SUBJECT: &str = "news.today";
const KIND: &str = "news";
const SCHEMA: &str = r#"{"type": "object"}"#;
/// The highest value allowed.
const MAX_ATTEMPTS: u32 = 1_000_000;
/// Out of this many publishes, one has the wrong kind and one is not an object.
const INVALID_CYCLE: u64 = 7;
const PUBLISH_EVERY: Duration = Duration::from_millis(250);
const RETRY_AFTER: Duration = Duration::from_millis(50);
const COUNTERS: u64 = 2;
const COUNT_EVERY: Duration = Duration::from_millis(200);
/// The counters then move to a new attribute, because the linearizability search takes a limited number of calls.
const COUNT_FOR: Duration = Duration::from_secs(4);
/// An attribute that reaches this value is deleted and starts again.
const COUNT_TO: u64 = 7;
/// The timeout of attribute calls. Conditional writes are not retried.
const COUNT_WITHIN: Duration = Duration::from_secs(2);
const DECLARERS: u64 = 2;

/// The queues that these clients need, with settings based on `common`.
pub fn queues(common: &QueueSettings) -> [(&'static str, QueueSettings); 4] {
    let allowed_kinds = Some(Names { names: vec![KIND.to_owned()] });
    let named = QueueSettings { allowed_kinds, payload_schema: Some(SCHEMA.to_owned()), ..common.clone() };
    // The persister is killed repeatedly, which must not make its packages DEAD.
    let routed = QueueSettings { max_attempts: Some(MAX_ATTEMPTS), ..common.clone() };
    [(ROUTED, routed), (NAMED, named), (ALARMS, common.clone()), (UNSERVED, common.clone())]
}

/// The running tasks. The publisher and the counters return the latest revision that they created.
pub struct Features {
    stop: watch::Sender<bool>,
    publisher: JoinHandle<u64>,
    counters: Vec<JoinHandle<u64>>,
    declarers: Vec<JoinHandle<()>>,
    listeners: Vec<JoinHandle<()>>,
    watch: Watcher,
    alerts: Alerts,
    requests: JoinHandle<Result<u64, Error>>,
    purger: JoinHandle<Result<(), Error>>,
}

impl Features {
    /// One listener connects only to `node`. Request-reply calls go to `queue` until `until`. The alerts monitor `queue` for
    /// events, and `slow` for its backlog.
    pub fn start(
        client: &impl Fn(Option<u64>) -> Result<Client, Error>,
        node: u64,
        queue: &'static str,
        slow: &'static str,
        until: Instant,
        recorder: &Recorder,
    ) -> Result<Self, Error> {
        let (stop, stopped) = watch::channel(false);
        let listener = |node, name| Ok::<_, Error>(tokio::spawn(listen(client(node)?, recorder.named(name))));
        let counter = |number| {
            let named = recorder.named(&format!("counter-{number}"));
            let client = client(None)?.with_timeout(COUNT_WITHIN);
            Ok::<_, Error>(tokio::spawn(count(client, named, stopped.clone())))
        };
        let declarer = |number| {
            let named = recorder.named(&format!("declarer-{number}"));
            Ok::<_, Error>(tokio::spawn(declare(client(None)?, named, stopped.clone())))
        };
        Ok(Self {
            publisher: tokio::spawn(publish(client(None)?, recorder.named("publisher"), stopped.clone())),
            counters: (1..=COUNTERS).map(counter).collect::<Result<_, _>>()?,
            declarers: (1..=DECLARERS).map(declarer).collect::<Result<_, _>>()?,
            listeners: vec![listener(None, "listener")?, listener(Some(node), "listener-one")?],
            watch: Watcher::of_attributes(client(None)?, recorder.named("attributes")),
            alerts: Alerts::start(client(None)?, recorder.named("alarm"), queue, slow),
            requests: tokio::spawn(requests::request(client(None)?, recorder.named("requests"), queue, until)),
            purger: tokio::spawn(purge(client(None)?, recorder.named("purger"), stopped)),
            stop,
        })
    }

    /// Stops the writers and waits for their outcomes, then for the attribute watch and the alerts to catch up. Returns the
    /// revision of the last package that they created.
    pub async fn finish(self, within: Duration) -> anyhow::Result<u64> {
        // Fails only if all tasks panicked, which is reported below.
        let _ = self.stop.send(true);
        let published = self.publisher.await?;
        let requested = timeout(within, self.requests).await;
        let requested = requested.context("a call does not finish, or a private queue does not expire")???;
        timeout(within, self.purger).await.context("timed out in the final purge or read")???;
        let mut counted = 0;
        for counter in join_all(self.counters).await {
            counted = counted.max(counter?);
        }
        for declarer in self.declarers {
            timeout(within, declarer).await.context("timed out reading the final topology")??;
        }
        self.watch.finish(counted, within).await?;
        self.listeners.iter().for_each(JoinHandle::abort);
        Ok(published.max(requested).max(self.alerts.finish(within).await?))
    }
}

async fn publish(client: Client, recorder: Recorder, stopped: watch::Receiver<bool>) -> u64 {
    let pattern = Some(Pattern::Glob("news.*".to_owned()));
    let route = Route { name: "news".to_owned(), pattern, queue: ROUTED.to_owned(), ..Route::default() };
    let mut last = None;
    let mut routed = false;
    for number in 0_u64.. {
        if *stopped.borrow() {
            break;
        }
        routed = routed || client.create_route(route.clone()).await.is_ok();
        if !routed {
            sleep(RETRY_AFTER).await;
            continue;
        }
        let id = format!("{}-{number:06}", recorder.who());
        let (kind, payload, breaks) = match number % INVALID_CYCLE {
            0 => ("rumour", "{}", "kind"),
            1 => (KIND, "[]", "schema"),
            _ => (KIND, "{}", ""),
        };
        let package = NewPackage::new("", payload).with_id(&id).with_kind(kind);
        let (subject, queues) = (SUBJECT.to_owned(), vec![ROUTED.to_owned(), NAMED.to_owned()]);
        recorder.record(Event::Publish { subject, id: id.clone(), queues, breaks: breaks.to_owned() });
        let result = client.publish_to(SUBJECT, package, vec![NAMED.to_owned()]).await;
        let (verdict, reason) = (verdict(&result), reason(&result));
        recorder.record(Event::Published { id: id.clone(), verdict, reason });
        last = result.is_ok().then_some(id).or(last);
        sleep(PUBLISH_EVERY).await;
    }
    let Some(last) = last else { return 0 };
    client.get_package(NAMED, &last).await.map_or(0, |package| package.revision)
}

async fn listen(client: Client, recorder: Recorder) {
    loop {
        let mut subscription = client.subscribe(Pattern::Exact(SUBJECT.to_owned()));
        while let Ok(heard) = subscription.next().await {
            recorder.record(match heard {
                SubscriptionEvent::Listening { revision } => Event::Listening { revision },
                SubscriptionEvent::Package { revision, package, .. } => Event::Heard { id: package.id, revision },
            });
        }
        // The cluster was unreachable for too long.
        sleep(RETRY_AFTER).await;
    }
}

/// Increments an attribute with a read and a conditional write.
async fn count(client: Client, recorder: Recorder, stopped: watch::Receiver<bool>) -> u64 {
    let (began, mut latest) = (Instant::now(), 0);
    while !*stopped.borrow() {
        sleep(COUNT_EVERY).await;
        let name = format!("count-{}", began.elapsed().as_millis() / COUNT_FOR.as_millis());
        let asked_us = recorder.now_us();
        let found = match client.get_attribute(&name).await {
            Ok(found) => Some(found),
            Err(error) if error.is_not_found() => None,
            // A failed read is not recorded.
            Err(_) => continue,
        };
        let value = found.as_ref().map(|found| String::from_utf8_lossy(&found.value).into_owned());
        let so_far: u64 = value.as_ref().and_then(|value| value.parse().ok()).unwrap_or_default();
        let revision = found.map_or(0, |found| found.revision);
        recorder.record(Event::Got { name: name.clone(), value, revision, asked_us });
        let next = (so_far < COUNT_TO).then(|| (so_far + 1).to_string());
        recorder.record(Event::Set { name: name.clone(), value: next.clone(), if_revision: Some(revision) });
        let result = match next {
            Some(next) => {
                client.set_attribute(Attribute::new(&name, next), Some(revision)).await.map(|set| set.revision)
            }
            None => client.delete_attribute(&name, Some(revision)).await.map(|()| 0),
        };
        let (verdict, reason) = (verdict(&result), reason(&result));
        let revision = result.unwrap_or_default();
        latest = latest.max(revision);
        recorder.record(Event::WasSet { name, verdict, revision, reason });
    }
    latest
}
