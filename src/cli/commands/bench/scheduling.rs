//! The parts of `wharf bench` for blocked groups and schedules.

use std::time::{Duration, SystemTime};

use anyhow::Context;
use tokio::time::{sleep, timeout};
use wharf_base::types::limits;
use wharf_client::schedule::When;
use wharf_client::{ApplyOptions, Client, NewPackage, Schedule, Topology};

use super::deployment::Deployment;
use super::{READY_WITHIN, STALL};
use crate::output;
use crate::units;

const EVERY: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_millis(5);

/// Submits `count` packages to a group whose first package is delayed for a year.
pub async fn block_group(client: &Client, queue: &str, count: u64, payload_bytes: usize) -> anyhow::Result<()> {
    let package = NewPackage::new(queue, vec![0; payload_bytes]).with_group("blocked");
    client.submit(package.clone().with_delay(Duration::from_secs(365 * 24 * 3600))).await?;
    let step = limits::MAX_PACKAGES_PER_SUBMIT;
    for first in (0..count).step_by(step) {
        let results = client.submit_many(vec![package.clone(); step.min((count - first) as usize)]).await;
        results.into_iter().collect::<Result<Vec<_>, _>>()?;
    }
    Ok(())
}

/// Prints the time from an occurrence until a client sees the packages of all schedules. It compares the clocks of this
/// machine and the leader.
pub async fn schedules(deployment: &mut Deployment, queue: &str, count: u64, json: bool) -> anyhow::Result<()> {
    if let Deployment::Local(cluster) = deployment {
        cluster.ready(READY_WITHIN).await?;
    }
    let (client, prefix) = (deployment.client()?, format!("{queue}-"));
    client.create_queue(queue, Default::default()).await?;
    let schedule = |number| Schedule {
        name: format!("{prefix}{number}"),
        when: Some(When::Every(units::proto_duration(EVERY))),
        package: Some(NewPackage::new(queue, "scheduled")),
        ..Default::default()
    };
    let options = ApplyOptions { prune: true, prefix: prefix.clone(), ..Default::default() };
    let topology = Topology { schedules: (0..count).map(schedule).collect(), ..Default::default() };
    let measure = async {
        // Just after an occurrence, so that creating the schedules does not overlap with the next.
        sleep(EVERY - since_occurrence()?).await;
        client.apply_topology(topology, options.clone()).await?;
        while client.get_queue(queue).await?.stats.unwrap_or_default().ready < count {
            sleep(POLL).await;
        }
        #[expect(clippy::disallowed_methods, reason = "the benchmark never runs in the simulator")]
        let seen = SystemTime::now();
        let last = client.get_schedule(&format!("{prefix}0")).await?.last_id;
        let due: prost_types::Timestamp = last.rsplit('@').next().unwrap_or_default().parse()?;
        anyhow::Ok(seen.duration_since(due.try_into()?).unwrap_or_default())
    };
    let delay = timeout(STALL, measure).await;
    client.apply_topology(Topology::default(), options).await?;
    let ms = delay.context("the schedules did not run")??.as_millis();
    match json {
        true => output::object(&serde_json::json!({"schedules": count, "all_enqueued_ms": ms as u64}))?,
        false => output::pairs(&[("schedules", count.to_string()), ("all enqueued after", format!("{ms} ms"))])?,
    }
    Ok(())
}

fn since_occurrence() -> anyhow::Result<Duration> {
    Ok(Duration::from_millis((SystemTime::UNIX_EPOCH.elapsed()?.as_millis() % EVERY.as_millis()) as u64))
}
