//! Incidents after which a node may be unable to start: damaged files, and a snapshot that is ahead of the log.

use std::time::Duration;

use anyhow::Context;

use super::Script;
use crate::rng::Rng;
use crate::sim::damage::{self, Damage};
use crate::sim::faults::{Order, Postponed};
use crate::sim::plan::{Fault, Power, Target};

/// A scrub that has read nothing for this long is between two passes.
const SCRUB_IDLE_FOR: Duration = Duration::from_millis(500);
/// A healthy node notices a missing file and repairs what it has found within this time.
const REPAIRS_WITHIN: Duration = Duration::from_secs(7);
/// A leader that is cut off fills its window of proposals within this time, and the followers start no election yet.
const FILLS_WINDOW_WITHIN: Duration = Duration::from_millis(400);
/// The limit for each step towards a snapshot that is ahead of the log. A correct node may never complete the last one.
const STEP_WITHIN: Duration = Duration::from_secs(3);
const DOWNTIME: Duration = Duration::from_millis(500);

/// Damages every node. Nothing crashes until they have had time to repair themselves, and then all lose power.
pub async fn damage(script: &Script, by_node: &[Damage], power: Power) -> anyhow::Result<()> {
    script.postpone(Postponed::Crashes).await?;
    script.until_caught_up().await?;
    for (node, kind) in (1..).zip(by_node) {
        while *kind == Damage::DeleteSnapshots && damage::snapshots(&script.sim().disks()[&node]).is_empty() {
            script.snapshot(node).await?;
        }
    }
    let scrubbed = || script.nodes().into_iter().map(|node| script.status(node).metrics.scrubbed_bytes).sum::<u64>();
    let mut last = scrubbed();
    script.until_stable("no scrub runs", SCRUB_IDLE_FOR, || std::mem::replace(&mut last, scrubbed()) == last).await?;
    let (mut rng, mut unscrubbed) = (Rng::new(script.plan.seed ^ 0xda3a), Vec::new());
    let passes = |node| script.status(node).metrics.scrub_passes;
    for (node, kind) in (1..).zip(by_node) {
        let fallbacks = [*kind, Damage::FlipEntry, Damage::DeleteIdentity];
        let done = fallbacks.into_iter().find(|kind| kind.apply(&script.sim(), node, &mut rng).is_some());
        let done = done.with_context(|| format!("node {node} has nothing to damage"))?;
        script.count(done.name());
        unscrubbed.extend(done.needs_scrub().then(|| (node, passes(node))));
    }
    for (node, before) in unscrubbed {
        script.until(&format!("node {node} finishes a scrub pass"), || passes(node) > before).await?;
    }
    script.postpone(Postponed::NodeFaults).await?;
    script.until_caught_up().await?;
    script.sleep(REPAIRS_WITHIN).await;
    script.inject(Fault::CrashAll { power }, DOWNTIME);
    script.resume();
    script.until_caught_up().await
}

/// The leader gets uncommitted entries, and a new leader commits fewer entries in their place. The former leader applies those
/// from memory while the truncation waits for a slow flush, takes a snapshot, and crashes.
pub async fn snapshot_ahead(script: &Script, flush_ms: u64, power: Power) -> anyhow::Result<()> {
    script.postpone(Postponed::NodeFaults).await?;
    script.until_caught_up().await?;
    let node = script.leader().await?;
    let target = Target::Node(node);
    script.inject(Fault::Partition { apart: vec![target] }, FILLS_WINDOW_WITHIN);
    script.sleep(FILLS_WINDOW_WITHIN).await;
    // Resets cause an election at once, and leave no silent connections behind.
    script.inject(Fault::Reset, STEP_WITHIN);
    let leads = |other| script.sim().handle(other).is_some_and(|handle| handle.standing().borrow().leading.is_some());
    script.within(STEP_WITHIN, || script.nodes().into_iter().any(|other| other != node && leads(other))).await;
    let before = script.status(node);
    script.end_faults();
    script.inject(Fault::SlowMajority { except: target, ms: STEP_WITHIN.as_millis() as u64 }, STEP_WITHIN);
    script.inject(Fault::SlowDisk { target, ms: flush_ms }, STEP_WITHIN);
    if script.within(STEP_WITHIN, || script.status(node).applied_index > before.applied_index).await {
        script.act(|faults, _, _| faults.order(Order::Snapshot { node }));
        script.within(STEP_WITHIN, || script.status(node).snapshot_index > before.applied_index).await;
        script.count("snapshot_during_truncation");
    }
    script.end_faults();
    script.inject(Fault::Crash { target, power }, DOWNTIME);
    script.resume();
    script.until_caught_up().await
}
