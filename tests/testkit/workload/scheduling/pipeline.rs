//! A random pipeline under a quota with a small ceiling, with one worker for all of its stages.
//!
//! An operator changes the ceiling during the faults, and checks the usage. Afterwards, it raises the ceiling only when every
//! package is parked and the alarm names the quota. A package that waits anywhere else therefore keeps the pipeline from ending.

use std::fmt::Debug;

use anyhow::{Context, Result};
use tokio::task::JoinSet;
use tokio::time::sleep;
use wharf_client::{Completion, Delivery, Failure, NewPackage, QueueSettings, Quota, RateLimit};

use super::{POLL_EVERY, SECOND, Scheduling, compared, job, per_second};
use crate::checkers::scheduling::CEILING;
use crate::rng::Rng;

const QUOTA: &str = "scheduling/pipeline-*";
const QUEUES: [&str; 2] = ["scheduling/pipeline-a", "scheduling/pipeline-b"];
const ROOTS: u64 = 3;
const PAYLOAD_BYTES: u64 = 2_000;
/// More than a package costs with its payload.
const PACKAGE_BYTES: u64 = PAYLOAD_BYTES + 400;
/// More than a failure message and a remembered id, which are never refused.
const RESIDUE_BYTES: u64 = 150;
const MAX_WIDTH: u64 = 2;

#[derive(Clone, Copy)]
struct Stage {
    queue: &'static str,
    /// The number of its packages for each one of the previous stage.
    width: u64,
    fails_once: bool,
}

type Stages = [Stage; 3];

fn packages(stage: &Stage, parent: &str, bytes: u64) -> Vec<NewPackage> {
    let package = |n| NewPackage {
        payload: vec![0; bytes as usize].into(),
        max_attempts: Some(100),
        ..job(stage.queue, &format!("{parent}.{n}"))
    };
    (0..stage.width).map(package).collect()
}

async fn handle(stages: Stages, delivery: Delivery) -> Result<Completion, Failure> {
    let depth = delivery.id.matches('.').count() - 1;
    sleep(SECOND / 2).await;
    if stages[depth].fails_once && delivery.attempt == 1 {
        return Err(Failure::new("planned failure").with_retry_delay(SECOND / 2));
    }
    let children = stages.get(depth + 1).map(|next| packages(next, &delivery.id, PAYLOAD_BYTES));
    Ok(children.into_iter().flatten().fold(Completion::new(""), Completion::with_child))
}

pub async fn run(shared: Scheduling, mut rng: Rng) -> Result<()> {
    let mut stage = |width: Option<u64>| Stage {
        queue: QUEUES[usize::from(rng.coin())],
        width: width.unwrap_or(1 + rng.below(MAX_WIDTH)),
        fails_once: rng.coin(),
    };
    let (stages, client) = ([stage(Some(ROOTS)), stage(None), stage(None)], &shared.client);
    let total = stages.iter().rev().fold(0, |below, stage| stage.width * (1 + below));
    for queue in QUEUES {
        let settings = QueueSettings { park_backlog: Some(stages[0].fails_once), ..Default::default() };
        shared.retry(|| client.create_queue(queue, settings.clone())).await?;
    }
    shared
        .retry(|| {
            client.set_quota(Quota { pattern: QUOTA.into(), max_bytes: Some(PACKAGE_BYTES / 2), ..Default::default() })
        })
        .await?;
    // Children do not count against the rate.
    shared.retry(|| client.set_submit_rate(QUOTA, Some(RateLimit { burst: 0, ..per_second(1) }))).await?;
    shared.retry(|| client.submit_atomic(packages(&stages[0], "root", 0))).await?;
    let (mut worker, own) = (JoinSet::new(), client.clone());
    worker.spawn(async move {
        loop {
            drop(
                own.worker(QUEUES).name("pipeline").concurrency(3).run(move |delivery| handle(stages, delivery)).await,
            );
            sleep(POLL_EVERY).await;
        }
    });
    let expect = |what: &str, actual: &dyn Debug, expected: &dyn Debug| {
        shared.recorder.record(compared(CEILING, format!("{QUOTA}: {what}"), actual, expected));
    };
    let mut highest = 2 * PACKAGE_BYTES;
    while !shared.is_overdue() {
        let quotas = shared.retry(|| client.list_quotas()).await?;
        let usage = quotas
            .into_iter()
            .find(|quota| quota.pattern == QUOTA)
            .and_then(|quota| quota.usage)
            .context("no quota")?;
        let bound = highest + MAX_WIDTH * PACKAGE_BYTES + total * RESIDUE_BYTES;
        expect(
            "bytes above the ceiling and one command",
            &(usage.bytes - usage.finished_bytes).saturating_sub(bound),
            &0,
        );
        if usage.packages == 0 {
            break;
        }
        let ceiling = match shared.is_healed() {
            false => (rng.below(6) == 0).then(|| PACKAGE_BYTES * (1 + rng.below(6))),
            true => is_reported_as_stalled(&shared, usage.packages).await?.then_some(total * PACKAGE_BYTES),
        };
        if let Some(bytes) = ceiling {
            highest = highest.max(bytes);
            shared.retry(|| client.set_ceiling(QUOTA, Some(bytes))).await?;
        }
        sleep(SECOND / 2).await;
    }
    let mut completed = 0;
    for queue in QUEUES {
        completed += shared.retry(|| client.get_queue(queue)).await?.stats.unwrap_or_default().completed;
    }
    expect("completed packages", &completed, &total);
    Ok(())
}

async fn is_reported_as_stalled(shared: &Scheduling, unfinished: u64) -> Result<bool> {
    let policies = shared.retry(|| shared.client.list_quota_policies()).await?;
    let alarms = shared.retry(|| shared.client.status()).await?.alarms;
    Ok(policies.iter().any(|policy| policy.pattern == QUOTA && policy.parked == unfinished)
        && alarms.iter().any(|alarm| alarm.name == "WORK_PARKED" && alarm.message.contains(QUOTA)))
}
