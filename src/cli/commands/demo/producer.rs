//! Submits the demo's packages at a steady rate, and records which were confirmed and the longest pause.

use std::time::Duration;

use anyhow::Context;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use indicatif::ProgressBar;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval};
use tokio_util::task::AbortOnDropHandle;
use wharf_client::{Client, Error, NewPackage, Submitted, Submitter, Ticket};

use super::QUEUE;

/// How often a few packages are submitted.
const TICK: Duration = Duration::from_millis(5);

/// The submitting task. Dropping it aborts the task.
pub struct Producer(AbortOnDropHandle<anyhow::Result<Submissions>>);

/// The outcome of all submits.
#[derive(Debug, Default)]
pub struct Submissions {
    pub submitted: u64,
    /// The confirmed ids, in no particular order.
    pub confirmed: Vec<String>,
    /// The ids whose outcome is unknown. These packages may or may not exist.
    pub unknown: Vec<String>,
    pub longest_gap: Duration,
    /// When the longest gap ended. `None` if nothing was confirmed.
    pub longest_gap_end: Option<Instant>,
}

impl Producer {
    /// Starts submitting `packages` over the time `spread`. The receiver reports how many are confirmed.
    pub fn start(client: Client, packages: u64, spread: Duration, bar: ProgressBar) -> (Self, watch::Receiver<u64>) {
        let (progress, receiver) = watch::channel(0);
        let task = tokio::spawn(submit_all(client, packages, spread, progress, bar));
        (Self(AbortOnDropHandle::new(task)), receiver)
    }

    pub async fn end(self) -> anyhow::Result<Submissions> {
        self.0.await.context("the submitting task panicked")?
    }
}

async fn submit_all(
    client: Client,
    packages: u64,
    spread: Duration,
    progress: watch::Sender<u64>,
    bar: ProgressBar,
) -> anyhow::Result<Submissions> {
    let submitter = client.submitter().timeout(Duration::from_secs(20)).build();
    let started = Instant::now();
    let mut submissions = Submissions::default();
    let mut gaps = Gaps { last: started, longest: Duration::ZERO, longest_end: None };
    let mut open = FuturesUnordered::new();
    let mut tick = interval(TICK);
    tick.set_missed_tick_behavior(MissedTickBehavior::Skip);
    loop {
        let all_sent = submissions.submitted == packages;
        tokio::select! {
            _ = tick.tick(), if !all_sent => {
                let share = started.elapsed().as_secs_f64() / spread.as_secs_f64();
                let due = ((packages as f64 * share) as u64).clamp(submissions.submitted, packages);
                for number in submissions.submitted..due {
                    open.push(submit(&submitter, number).await?);
                }
                submissions.submitted = due;
            }
            Some((id, sent, answer)) = open.next() => match answer {
                Ok(_) => {
                    gaps.confirmed(sent, Instant::now());
                    submissions.confirmed.push(id);
                    bar.inc(1);
                    progress.send_replace(submissions.confirmed.len() as u64);
                }
                Err(error) if error.is_unknown() => submissions.unknown.push(id),
                Err(error) => return Err(error).with_context(|| format!("package {id} was rejected")),
            },
            else => break,
        }
    }
    submitter.close().await;
    submissions.longest_gap = gaps.longest;
    submissions.longest_gap_end = gaps.longest_end;
    Ok(submissions)
}

type Answer = (String, Instant, Result<Submitted, Error>);

async fn submit(submitter: &Submitter, number: u64) -> anyhow::Result<impl Future<Output = Answer> + use<>> {
    let package = package(number);
    let id = package.id.clone();
    let sent = Instant::now();
    let ticket: Ticket = submitter.submit(package).await?;
    Ok(async move { (id, sent, ticket.await) })
}

/// Mixed priorities, sizes and kinds.
fn package(number: u64) -> NewPackage {
    let size = 64 + (number * 37 % 192) as usize;
    NewPackage::new(QUEUE, vec![b'.'; size])
        .with_id(format!("demo-{number:07}"))
        .with_priority((number * 7 % 10) as u32)
        .with_kind(["parcel", "letter", "crate"][(number % 3) as usize])
}

/// Finds the longest interval without a confirmation during which a submit was pending.
struct Gaps {
    last: Instant,
    longest: Duration,
    longest_end: Option<Instant>,
}

impl Gaps {
    fn confirmed(&mut self, sent: Instant, now: Instant) {
        let gap = now.duration_since(self.last.max(sent));
        if gap >= self.longest {
            self.longest = gap;
            self.longest_end = Some(now);
        }
        self.last = now;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_idle_pause_is_not_a_gap() {
        let at = Instant::now();
        let ms = |ms| at + Duration::from_millis(ms);
        let mut gaps = Gaps { last: at, longest: Duration::ZERO, longest_end: None };
        gaps.confirmed(ms(0), ms(5));
        // Nothing was pending for 100 ms, and then one submit took 2 ms.
        gaps.confirmed(ms(105), ms(107));
        assert_eq!(gaps.longest, Duration::from_millis(5));
        // Two submits were pending from 110 ms, and the first was confirmed at 150 ms.
        gaps.confirmed(ms(110), ms(150));
        gaps.confirmed(ms(110), ms(151));
        assert_eq!((gaps.longest, gaps.longest_end), (Duration::from_millis(40), Some(ms(150))));
    }
}
