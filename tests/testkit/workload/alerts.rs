//! Creates the alerts of a run, and at its end records their firings for the checkers.

use std::time::Duration;

use anyhow::Context;
use serde_json::Value;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use wharf_client::alert::{PackageDied, QueueAge, QueueDepth, SubmitRefused, When, WorkerLost};
use wharf_client::{Alert, Client, Error};

use crate::history::{Crossing, Event, Incident, Recorder};

/// The queue that receives the firings. It has no worker.
pub const ALARMS: &str = "alarms";
/// The thresholds for queue depth and age.
const MAX_DEPTH: u64 = 10;
const MAX_AGE: Duration = Duration::from_secs(1);
const RETRY_AFTER: Duration = Duration::from_millis(100);

struct Rule {
    name: &'static str,
    when: When,
    queue: &'static str,
    /// The event that it reports. None for a threshold alert.
    of: Option<Incident>,
}

/// Alerts on the dead packages and lost workers of `queue`, on all rejected submits, and on the depth and age of `slow`.
fn rules(queue: &'static str, slow: &'static str) -> [Rule; 5] {
    let died = PackageDied { queue: queue.to_owned(), kinds: Vec::new() };
    let deep = QueueDepth { queue: slow.to_owned(), above: MAX_DEPTH };
    let long = QueueAge { queue: slow.to_owned(), above: MAX_AGE.try_into().ok() };
    let rule = |name, when, queue, of| Rule { name, when, queue, of };
    [
        rule("deaths", When::PackageDied(died), queue, Some(Incident::PackageDied)),
        rule("losses", When::WorkerLost(WorkerLost { queue: queue.to_owned() }), queue, Some(Incident::WorkerLost)),
        rule("refusals", When::SubmitRefused(SubmitRefused::default()), "", Some(Incident::SubmitRefused)),
        rule("deep", When::QueueDepth(deep), slow, None),
        rule("long", When::QueueAge(long), slow, None),
    ]
}

pub struct Alerts {
    client: Client,
    recorder: Recorder,
    /// Returns each rule with the time from which its alert existed.
    creating: JoinHandle<Vec<(Rule, u64)>>,
}

impl Alerts {
    /// Creates the alerts in the background, retrying until that succeeds.
    pub fn start(client: Client, recorder: Recorder, queue: &'static str, slow: &'static str) -> Self {
        let creating = tokio::spawn(create(client.clone(), recorder.clone(), rules(queue, slow)));
        Self { client, recorder, creating }
    }

    /// Call it after all work has ended. Waits for pending firings, records them, and returns the last one's revision.
    pub async fn finish(self, within: Duration) -> anyhow::Result<u64> {
        let Self { client, recorder, creating } = self;
        let mut last = 0;
        for (rule, from_us) in timeout(within, creating).await.context("timed out creating the alerts")?? {
            let recorded = timeout(within, rule.record_firings(&client, &recorder, from_us)).await;
            let recorded =
                recorded.with_context(|| format!("timed out waiting for the firings of alert {}", rule.name))?;
            last = last.max(recorded?);
        }
        Ok(last)
    }
}

async fn create(client: Client, recorder: Recorder, rules: [Rule; 5]) -> Vec<(Rule, u64)> {
    let mut created = Vec::new();
    for rule in rules {
        let (name, when) = (rule.name.to_owned(), Some(rule.when.clone()));
        recorder.record(Event::Alert { name: name.clone() });
        let alert = Alert { name, when, queue: ALARMS.to_owned(), ..Alert::default() };
        while client.create_alert(alert.clone()).await.is_err() {
            sleep(RETRY_AFTER).await;
        }
        created.push((rule, recorder.now_us()));
    }
    created
}

/// The payload and revision of a firing. The default value stands for a missing one.
#[derive(Default)]
struct Firing {
    payload: Value,
    revision: u64,
}

impl Firing {
    fn number(&self, field: &str) -> u64 {
        self.payload[field].as_u64().unwrap_or_default()
    }

    fn crossing(&self) -> Crossing {
        let ready = (self.payload["unit"] == "packages").then(|| self.number("value"));
        Crossing { raised: self.payload["state"] == "raised", ready, revision: self.revision }
    }
}

impl Rule {
    async fn record_firings(&self, client: &Client, recorder: &Recorder, from_us: u64) -> Result<u64, Error> {
        let alert = self.until_idle(client).await?;
        let mut firings = Vec::new();
        for number in 1..=alert.fired {
            firings.push(match client.get_package(ALARMS, &format!("{}#{number}", self.name)).await {
                Ok(package) => Firing {
                    payload: serde_json::from_slice(&package.payload).unwrap_or_default(),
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
            None => Event::Crossed { name, queue, firings: firings.iter().map(Firing::crossing).collect() },
        });
        Ok(as_of)
    }

    /// Waits until the alert has nothing pending.
    async fn until_idle(&self, client: &Client) -> Result<Alert, Error> {
        // A killed worker counts as lost only after its grace period.
        while self.of == Some(Incident::WorkerLost) && !client.list_workers(self.queue).await?.is_empty() {
            sleep(RETRY_AFTER).await;
        }
        loop {
            let alert = client.get_alert(self.name).await?;
            // A threshold alert that was raised must also clear.
            let is_raised = self.of.is_none() && (alert.raised || !alert.fired.is_multiple_of(2));
            if alert.waiting == 0 && !is_raised {
                return Ok(alert);
            }
            sleep(RETRY_AFTER).await;
        }
    }
}
