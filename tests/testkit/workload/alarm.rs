//! Alerts under load: each tells of something that happens in a run, and in the end it is read what they told.

use std::time::Duration;

use anyhow::Context;
use serde_json::Value;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use wharf_client::alert::{PackageDied, QueueAge, QueueDepth, SubmitRefused, When, WorkerLost};
use wharf_client::{Alert, Client, Error};

use crate::history::{Crossing, Event, Incident, Recorder};

/// Where they tell. Nobody takes anything from there.
pub const ALARMS: &str = "alarms";
/// Past these, a queue is too deep, and what waits there waits for too long.
const DEEP: u64 = 10;
const LONG: Duration = Duration::from_secs(1);
const TRY_EVERY: Duration = Duration::from_millis(100);

/// An alert of a run.
struct Rule {
    name: &'static str,
    when: When,
    queue: &'static str,
    /// What it tells of; none: how the queue stands.
    of: Option<Incident>,
}

/// Those of a run: of the dead and the lost workers of `queue`, of whatever is refused, and of how the queue `slow` stands.
fn rules(queue: &'static str, slow: &'static str) -> [Rule; 5] {
    let died = PackageDied { queue: queue.to_owned(), kinds: Vec::new() };
    let deep = QueueDepth { queue: slow.to_owned(), above: DEEP };
    let long = QueueAge { queue: slow.to_owned(), above: LONG.try_into().ok() };
    let rule = |name, when, queue, of| Rule { name, when, queue, of };
    [
        rule("deaths", When::PackageDied(died), queue, Some(Incident::PackageDied)),
        rule("losses", When::WorkerLost(WorkerLost { queue: queue.to_owned() }), queue, Some(Incident::WorkerLost)),
        rule("refusals", When::SubmitRefused(SubmitRefused::default()), "", Some(Incident::SubmitRefused)),
        rule("deep", When::QueueDepth(deep), slow, None),
        rule("long", When::QueueAge(long), slow, None),
    ]
}

/// The alerts of a run.
pub struct Alarm {
    client: Client,
    recorder: Recorder,
    /// Each with the time from which on it was there.
    making: JoinHandle<Vec<(Rule, u64)>>,
}

impl Alarm {
    /// Makes them, however often it takes.
    pub fn start(client: Client, recorder: Recorder, queue: &'static str, slow: &'static str) -> Self {
        let making = tokio::spawn(make(client.clone(), recorder.clone(), rules(queue, slow)));
        Self { client, recorder, making }
    }

    /// Nothing happens any more: waits until all is told, and records it. Answers with the revision of the last firing.
    pub async fn finish(self, within: Duration) -> anyhow::Result<u64> {
        let Self { client, recorder, making } = self;
        let mut last = 0;
        for (rule, from_us) in timeout(within, making).await.context("no alert can be made")?? {
            let told = timeout(within, rule.tell(&client, &recorder, from_us)).await;
            let told =
                told.with_context(|| format!("the alert {} does not tell all that it has to tell", rule.name))?;
            last = last.max(told?);
        }
        Ok(last)
    }
}

async fn make(client: Client, recorder: Recorder, rules: [Rule; 5]) -> Vec<(Rule, u64)> {
    let mut made = Vec::new();
    for rule in rules {
        let (name, when) = (rule.name.to_owned(), Some(rule.when.clone()));
        recorder.record(Event::Alert { name: name.clone() });
        let alert = Alert { name, when, queue: ALARMS.to_owned(), ..Alert::default() };
        while client.create_alert(alert.clone()).await.is_err() {
            sleep(TRY_EVERY).await;
        }
        made.push((rule, recorder.now_us()));
    }
    made
}

/// What one told at this revision. Its default: it is not there.
#[derive(Default)]
struct Firing {
    told: Value,
    revision: u64,
}

impl Firing {
    fn number(&self, field: &str) -> u64 {
        self.told[field].as_u64().unwrap_or_default()
    }

    fn crossing(&self) -> Crossing {
        let ready = (self.told["unit"] == "packages").then(|| self.number("value"));
        Crossing { raised: self.told["state"] == "raised", ready, revision: self.revision }
    }
}

impl Rule {
    async fn tell(&self, client: &Client, recorder: &Recorder, from_us: u64) -> Result<u64, Error> {
        let alert = self.silent(client).await?;
        let mut firings = Vec::new();
        for number in 1..=alert.fired {
            firings.push(match client.get_package(ALARMS, &format!("{}#{number}", self.name)).await {
                Ok(package) => Firing {
                    told: serde_json::from_slice(&package.payload).unwrap_or_default(),
                    revision: package.revision,
                },
                Err(error) if error.is_not_found() => Firing::default(),
                Err(error) => return Err(error),
            });
        }
        let as_of = firings.iter().map(|firing| firing.revision).fold(alert.revision, u64::max);
        let (name, queue, since) = (self.name.to_owned(), self.queue.to_owned(), alert.revision);
        recorder.record(match self.of {
            Some(of) => {
                let counts = firings.iter().map(|firing| firing.number("count")).collect();
                Event::Alerted { name, of, queue, from_us, since, as_of, counts }
            }
            None => Event::Crossed { name, queue, told: firings.iter().map(Firing::crossing).collect() },
        });
        Ok(as_of)
    }

    /// Waits until it has nothing left to tell.
    async fn silent(&self, client: &Client) -> Result<Alert, Error> {
        // One that was killed is lost once its grace is over.
        while self.of == Some(Incident::WorkerLost) && !client.list_workers(self.queue).await?.is_empty() {
            sleep(TRY_EVERY).await;
        }
        loop {
            let alert = client.get_alert(self.name).await?;
            // Whoever told that a threshold was crossed tells, too, that this is over.
            let stands = self.of.is_none() && (alert.raised || !alert.fired.is_multiple_of(2));
            if alert.waiting == 0 && !stands {
                return Ok(alert);
            }
            sleep(TRY_EVERY).await;
        }
    }
}
