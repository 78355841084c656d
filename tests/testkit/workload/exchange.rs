//! What stands beside the queues, under load: packages that are published and heard, attributes that two clients count
//! up, topologies that two declare in turn, alerts, purges, and calls, with the private queues that hear of them.

use std::time::Duration;

use anyhow::Context;
use futures::future::join_all;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};
use wharf_client::{Attribute, Client, Error, Heard, Names, NewPackage, Pattern, QueueSettings, Route};

use super::alarm::{ALARMS, Alarm};
use super::purger::purge;
use super::requests::{self, UNHEARD};
use super::{Watcher, declare, reason, verdict};
use crate::history::{Event, Recorder};

/// Where everything goes that is published: a route leads to the first queue, the second is named. It takes one kind alone, and
/// objects, so that some of what is published is refused there, and must not be in the first either.
pub const ROUTED: &str = "routed";
const NAMED: &str = "named";
const SUBJECT: &str = "news.today";
const KIND: &str = "news";
const SCHEMA: &str = r#"{"type": "object"}"#;
/// As many as a queue may have.
const MAX_ATTEMPTS: u32 = 1_000_000;
/// Of so many, one is of another kind, and one is no object.
const REFUSED: u64 = 7;
const PUBLISH_EVERY: Duration = Duration::from_millis(250);
/// Between two tries of what was not carried out.
const TRY_EVERY: Duration = Duration::from_millis(50);
const COUNTERS: u64 = 2;
const COUNT_EVERY: Duration = Duration::from_millis(200);
/// Then another attribute is counted up: the search for an order takes a bounded number of calls.
const COUNT_FOR: Duration = Duration::from_secs(4);
/// An attribute that has come so far is deleted, and begins anew.
const COUNT_TO: u64 = 7;
/// What a call about an attribute may take: who names a revision does not try again.
const COUNT_WITHIN: Duration = Duration::from_secs(2);
const DECLARERS: u64 = 2;

/// The queues that it needs, out of the settings of all.
pub fn queues(common: &QueueSettings) -> [(&'static str, QueueSettings); 4] {
    let allowed_kinds = Some(Names { names: vec![KIND.to_owned()] });
    let named = QueueSettings { allowed_kinds, payload_schema: Some(SCHEMA.to_owned()), ..common.clone() };
    // A persister that dies is no fault of what it held.
    let routed = QueueSettings { max_attempts: Some(MAX_ATTEMPTS), ..common.clone() };
    [(ROUTED, routed), (NAMED, named), (ALARMS, common.clone()), (UNHEARD, common.clone())]
}

/// All that is at it. Publishers and counters answer with the latest revision that they made.
pub struct Exchange {
    stop: watch::Sender<bool>,
    publisher: JoinHandle<u64>,
    counters: Vec<JoinHandle<u64>>,
    declarers: Vec<JoinHandle<()>>,
    listeners: Vec<JoinHandle<()>>,
    watch: Watcher,
    alarm: Alarm,
    requests: JoinHandle<Result<u64, Error>>,
    purger: JoinHandle<Result<(), Error>>,
}

impl Exchange {
    /// One of the listeners asks `node` alone. Alerts tell of `queue`, whose workers answer the calls that are made `until`
    /// then, and of the queue `slow`, where packages wait.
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
            alarm: Alarm::start(client(None)?, recorder.named("alarm"), queue, slow),
            requests: tokio::spawn(requests::request(client(None)?, recorder.named("requests"), queue, until)),
            purger: tokio::spawn(purge(client(None)?, recorder.named("purger"), stopped)),
            stop,
        })
    }

    /// Ends what is written, and waits for its outcome and for every answer; then for the watch of attributes and the alerts
    /// to have told it all. Answers with the revision of the last package that came of it.
    pub async fn finish(self, within: Duration) -> anyhow::Result<u64> {
        // An error: all of them panicked, which is told next.
        let _ = self.stop.send(true);
        let published = self.publisher.await?;
        let requested = timeout(within, self.requests).await;
        let requested = requested.context("a call is not answered or not cancelled, or a private queue stays")???;
        timeout(within, self.purger).await.context("what is left cannot be purged, or not be read")???;
        let mut counted = 0;
        for counter in join_all(self.counters).await {
            counted = counted.max(counter?);
        }
        for declarer in self.declarers {
            timeout(within, declarer).await.context("nobody tells what is declared")??;
        }
        self.watch.finish(counted, within).await?;
        self.listeners.iter().for_each(JoinHandle::abort);
        Ok(published.max(requested).max(self.alarm.finish(within).await?))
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
            sleep(TRY_EVERY).await;
            continue;
        }
        let id = format!("{}-{number:06}", recorder.who());
        let (kind, payload, breaks) = match number % REFUSED {
            0 => ("rumour", "{}", "kind"),
            1 => (KIND, "[]", "schema"),
            _ => (KIND, "{}", ""),
        };
        let package = NewPackage::new("", payload).with_id(&id).with_kind(kind);
        let (subject, queues) = (SUBJECT.to_owned(), vec![ROUTED.to_owned(), NAMED.to_owned()]);
        recorder.record(Event::Publish { subject, id: id.clone(), queues, breaks: breaks.to_owned() });
        let answer = client.publish_to(SUBJECT, package, vec![NAMED.to_owned()]).await;
        let (verdict, reason) = (verdict(&answer), reason(&answer));
        recorder.record(Event::Published { id: id.clone(), verdict, reason });
        last = answer.is_ok().then_some(id).or(last);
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
                Heard::Listening { revision } => Event::Listening { revision },
                Heard::Package { revision, package, .. } => Event::Heard { id: package.id, revision },
            });
        }
        // Nobody answered for long.
        sleep(TRY_EVERY).await;
    }
}

/// Reads an attribute and sets it to one more, if nobody else did meanwhile.
async fn count(client: Client, recorder: Recorder, stopped: watch::Receiver<bool>) -> u64 {
    let (began, mut latest) = (Instant::now(), 0);
    while !*stopped.borrow() {
        sleep(COUNT_EVERY).await;
        let name = format!("count-{}", began.elapsed().as_millis() / COUNT_FOR.as_millis());
        let asked_us = recorder.now_us();
        let found = match client.get_attribute(&name).await {
            Ok(found) => Some(found),
            Err(error) if error.is_not_found() => None,
            // What cannot be read now tells nothing.
            Err(_) => continue,
        };
        let value = found.as_ref().map(|found| String::from_utf8_lossy(&found.value).into_owned());
        let so_far: u64 = value.as_ref().and_then(|value| value.parse().ok()).unwrap_or_default();
        let revision = found.map_or(0, |found| found.revision);
        recorder.record(Event::Got { name: name.clone(), value, revision, asked_us });
        let next = (so_far < COUNT_TO).then(|| (so_far + 1).to_string());
        recorder.record(Event::Set { name: name.clone(), value: next.clone(), if_revision: Some(revision) });
        let answer = match next {
            Some(next) => {
                client.set_attribute(Attribute::new(&name, next), Some(revision)).await.map(|set| set.revision)
            }
            None => client.delete_attribute(&name, Some(revision)).await.map(|()| 0),
        };
        let (verdict, reason) = (verdict(&answer), reason(&answer));
        let revision = answer.unwrap_or_default();
        latest = latest.max(revision);
        recorder.record(Event::WasSet { name, verdict, revision, reason });
    }
    latest
}
