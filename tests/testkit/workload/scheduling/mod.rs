//! The scheduling workload, on queues of its own.
//!
//! `mixed` combines a random subset of the features in one queue, and the checkers replay its changes. `scenarios`
//! has short scripts with an exact expected outcome, for promises that such a replay cannot decide.
//! `durable` and `workflows` run jobs with steps, `pipeline` runs a pipeline against the ceiling of a quota, and `logged` reads jobs'
//! payloads and logs from the history.

mod advice;
mod backups;
mod durable;
mod logged;
mod mixed;
mod pipeline;
mod scenarios;
mod trial;
mod workflows;

use std::fmt::Debug;
use std::time::Duration;

pub use backups::Backups;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use wharf_client::{Client, Error, NewPackage, Package, RateLimit, Schedule, State, schedule};

use crate::history::{Event, Recorder};
use crate::rng::Rng;

/// All queues of this workload are in this namespace.
pub(super) const NAMESPACE: &str = "scheduling/";
/// The queues whose changes are recorded start with this.
pub(super) const MIXED: &str = "scheduling/mixed";
/// The kind that the workers accept, and one that they do not.
const KIND: &str = "job";
const UNSERVED_KIND: &str = "unserved";
/// A kind that can have a concurrency limit.
const LIMITED_KIND: &str = "limited";
const UNFINISHED: &[State] = &[State::Scheduled, State::Ready, State::Leased];
const POLL_EVERY: Duration = Duration::from_millis(100);
const SECOND: Duration = Duration::from_secs(1);
/// How long the workload may take once the faults are healed.
const FINISH_WITHIN: Duration = Duration::from_secs(50);

/// What all tasks of the workload share.
#[derive(Clone)]
pub(super) struct Scheduling {
    pub client: Client,
    pub recorder: Recorder,
    pub backups: Backups,
    /// When the faults end.
    pub healed_at: Instant,
}

impl Scheduling {
    /// The tasks end by themselves after `healed_at`.
    pub fn start(self, seed: u64) -> JoinSet<anyhow::Result<()>> {
        let (mut rng, mut tasks) = (Rng::new(seed ^ 0x5c4e_d01e), JoinSet::new());
        let span_ms = self.healed_at.saturating_duration_since(Instant::now()).as_millis() as u64;
        tasks.spawn(mixed::run(self.clone(), Rng::new(rng.below(u64::MAX))));
        for scenario in scenarios::ALL {
            if rng.coin() {
                tasks.spawn(trial::run(self.clone(), scenario, rng.ms(0, span_ms * 3 / 4)));
            }
        }
        tasks.spawn(pipeline::run(self.clone(), Rng::new(seed ^ 0xce11)));
        tasks.spawn(trial::run(self.clone(), scenarios::CONTINUATIONS, Rng::new(seed ^ 0xdee9).ms(0, span_ms * 3 / 4)));
        tasks.spawn(workflows::run(self.clone(), Rng::new(seed ^ 0xf10e)));
        tasks.spawn(logged::run(self.clone()));
        tasks.spawn(durable::run(self, rng));
        tasks
    }

    fn is_healed(&self) -> bool {
        Instant::now() >= self.healed_at
    }

    fn is_overdue(&self) -> bool {
        Instant::now() >= self.healed_at + FINISH_WITHIN
    }

    /// Repeats an idempotent call until it succeeds or the workload is overdue.
    async fn retry<T, F: Future<Output = Result<T, Error>>>(&self, call: impl Fn() -> F) -> Result<T, Error> {
        loop {
            match call().await {
                Err(_) if !self.is_overdue() => sleep(POLL_EVERY).await,
                result => return result,
            }
        }
    }
}

async fn list(client: &Client, queue: &str, states: &[State]) -> Result<Vec<Package>, Error> {
    let (mut listing, mut packages) = (client.list_packages(queue).states(states.to_vec()), Vec::new());
    while let Some(page) = listing.page().await? {
        packages.extend(page);
    }
    Ok(packages)
}

fn compared(invariant: &str, about: String, actual: impl Debug, expected: impl Debug) -> Event {
    Event::Compared {
        invariant: invariant.to_owned(),
        about,
        expected: format!("{expected:?}"),
        actual: format!("{actual:?}"),
    }
}

fn job(queue: &str, id: &str) -> NewPackage {
    NewPackage::new(queue, "").with_id(id).with_kind(KIND)
}

/// The id under which a package was submitted, without the suffixes of dead letters.
fn original_id(id: &str) -> &str {
    id.split_once('#').map_or(id, |(original, _)| original)
}

fn per_second(count: u32) -> RateLimit {
    RateLimit { count, period: SECOND.try_into().ok(), burst: 1 }
}

/// A schedule with the name of its queue.
fn every_second(queue: &str) -> Schedule {
    let when = SECOND.try_into().ok().map(schedule::When::Every);
    Schedule { name: queue.to_owned(), when, package: Some(job(queue, "")), ..Schedule::default() }
}
