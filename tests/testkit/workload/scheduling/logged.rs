//! Jobs that log, fail, snooze and complete in a queue with `history_details`.
//!
//! History is best effort, so a run or a log may be missing. But whatever a node has must be that run's own, and a
//! missing log must have a reason.

use std::io::Write;

use anyhow::Result;
use tokio::task::JoinSet;
use tokio::time::sleep;
use wharf_client::{Completion, Delivery, Failure, JobHistoryQuery, NewPackage, Omission, QueueSettings};

use super::{POLL_EVERY, SECOND, Scheduling, UNFINISHED, compared, job, list};
use crate::checkers::scheduling::OWN_DETAILS;

const QUEUE: &str = "scheduling/logged";
const JOBS: u32 = 6;

fn line(id: &str, fence: u64) -> String {
    format!("{id} ran with fence {fence}\n")
}

/// Large enough to move to a file.
fn payload(id: &str) -> String {
    format!("{id:-<100}")
}

async fn handle(delivery: Delivery) -> Result<Completion, Failure> {
    delivery.log().write_all(line(&delivery.id, delivery.fence).as_bytes())?;
    sleep(SECOND / 2).await;
    match delivery.redeliveries {
        0 => Err(Failure::snooze(SECOND / 2)),
        1 => Err(Failure::new("planned failure").with_retry_delay(SECOND / 2)),
        _ => Ok(Completion::new("")),
    }
}

pub async fn run(shared: Scheduling) -> Result<()> {
    let (client, ids) = (&shared.client, (0..JOBS).map(|number| format!("logged-{number}")));
    let settings = QueueSettings { history_details: Some(true), max_attempts: Some(100), ..Default::default() };
    shared.retry(|| client.create_queue(QUEUE, settings.clone())).await?;
    let packages: Vec<_> =
        ids.clone().map(|id| NewPackage { payload: payload(&id).into(), ..job(QUEUE, &id) }).collect();
    shared.retry(|| client.submit_atomic(packages.clone())).await?;
    let (mut worker, own) = (JoinSet::new(), client.clone());
    worker.spawn(async move {
        loop {
            drop(own.worker([QUEUE]).name("logged").concurrency(2).run(handle).await);
            sleep(POLL_EVERY).await;
        }
    });
    while !shared.is_overdue() && !shared.retry(|| list(client, QUEUE, UNFINISHED)).await?.is_empty() {
        sleep(SECOND).await;
    }
    for id in ids {
        let query = JobHistoryQuery { queue: QUEUE.into(), id: id.clone(), ..Default::default() };
        let expect = |what: &str, actual: String, expected: String| {
            shared.recorder.record(compared(OWN_DETAILS, format!("{QUEUE}/{id}: {what}"), actual, expected));
        };
        for job in shared.retry(|| client.get_job_history(query.clone())).await?.jobs {
            if let Some(package) = job.package.as_ref().filter(|_| job.payload_omission() == Omission::Unspecified) {
                expect("payload", String::from_utf8_lossy(&package.payload).into_owned(), payload(&id));
            }
            for run in job.runs {
                let attempt = run.attempt.clone().unwrap_or_default();
                let is_excused = match run.log_omission() {
                    Omission::Unspecified | Omission::TooLarge | Omission::NotRecorded => false,
                    Omission::NotCaptured | Omission::InGap => true,
                };
                expect("log", run.log, if is_excused { String::new() } else { line(&id, attempt.fence) });
            }
        }
    }
    Ok(())
}
