//! An earlier copy of a data directory starts beside the member, or in its place.

use std::collections::BTreeMap;
use std::time::Duration;

use wharf_storage::disk::SimDisk;

use super::Script;
use crate::history;
use crate::rng::Rng;
use crate::sim::clone::{ClonedNode, REPORTS_WITHIN};
use crate::sim::faults::Postponed;
use crate::sim::plan::{Fault, Power, Target};
use crate::sim::simulator::host;

/// Connections recover from earlier faults, and peers record each other's progress, within this time.
const SETTLES_WITHIN: Duration = Duration::from_millis(1_500);
/// A starting node has asked its peers about itself within this time.
const ASKS_WITHIN: Duration = Duration::from_millis(1_200);
/// Longer than [`ASKS_WITHIN`], so that a rolled-back node has not caught up when its peers are cut off.
const SLOW_FLUSH_MS: u64 = 2_500;
/// Long enough for a rolled-back node and the lagging ones to elect a leader, if they were allowed to.
const QUORUM_ABSENT_FOR: Duration = Duration::from_secs(5);
/// For faults that [`Script::end_faults`] ends.
const UNTIL_ENDED: Duration = Duration::from_secs(60);

/// Copies every disk, lets the planned faults continue for `age`, and then waits for a healthy cluster without faults.
async fn copy_disks(script: &Script, age: Duration) -> anyhow::Result<BTreeMap<u64, SimDisk>> {
    let copies = script.sim().disks().iter().map(|(node, disk)| (*node, disk.fork())).collect();
    script.sleep(age).await;
    script.postpone(Postponed::NodeFaults).await?;
    script.until_caught_up().await?;
    let all_reachable =
        || script.nodes().into_iter().all(|node| script.status(node).members.iter().all(|member| member.reachable));
    script.until_stable("all nodes reach each other", SETTLES_WITHIN, all_reachable).await?;
    Ok(copies)
}

pub async fn start_clone(
    script: &Script,
    target: Target,
    age: Duration,
    advertises_itself: bool,
) -> anyhow::Result<()> {
    let copies = copy_disks(script, age).await?;
    let node = match target {
        Target::Leader => script.leader().await?,
        Target::Node(node) => node,
    };
    let clone = ClonedNode::start(&mut script.sim_mut(), node, copies[&node].clone(), advertises_itself);
    script.within(REPORTS_WITHIN, || clone.has_reported()).await;
    script.sleep(SETTLES_WITHIN).await;
    script.resume();
    script.count(if advertises_itself { "clone" } else { "clone_with_same_address" });
    clone.finish(&mut script.sim_mut())
}

pub async fn roll_back(script: &Script, hits_leader: bool, age: Duration, bare_quorum: bool) -> anyhow::Result<()> {
    let copies = copy_disks(script, age).await?;
    let leader = script.leader().await?;
    let mut followers: Vec<u64> = script.nodes().into_iter().filter(|node| *node != leader).collect();
    let first = Rng::new(script.plan.seed).below(followers.len() as u64);
    followers.rotate_left(first as usize);
    let node = if hits_leader { leader } else { followers[0] };
    let lagging = followers.split_off(followers.len() / 2);
    if bare_quorum {
        script.inject(partition(lagging.iter().copied()), UNTIL_ENDED);
        script.sleep(SETTLES_WITHIN).await;
    }
    script.act(|faults, sim, recorder| {
        recorder.fault(&host(node), history::Fault::Killed);
        sim.roll_back(node, &copies[&node]);
        sim.disks()[&node].set_capacity(None);
        recorder.fault(&host(node), history::Fault::Healed);
        faults.start(node, sim);
    });
    script.count(if hits_leader { "roll_back_leader" } else { "roll_back_follower" });
    let target = Target::Node(node);
    if bare_quorum {
        // No new leader is elected in time, or what the leader sends does not become durable.
        let ms = SLOW_FLUSH_MS;
        let slow =
            if hits_leader { Fault::SlowMajority { except: target, ms } } else { Fault::SlowDisk { target, ms } };
        script.inject(slow, ASKS_WITHIN);
    }
    script.until(&format!("node {node} starts"), || script.sim().handle(node).is_some()).await?;
    script.sleep(ASKS_WITHIN).await;
    if bare_quorum {
        script.end_faults();
        let witnesses = script.nodes().into_iter().filter(|other| *other != node && !lagging.contains(other));
        script.inject(partition(witnesses), QUORUM_ABSENT_FOR);
        if !hits_leader {
            script.inject(Fault::Crash { target, power: Power::Lost }, Duration::ZERO);
        }
    }
    script.resume();
    script.until_caught_up().await
}

fn partition(apart: impl Iterator<Item = u64>) -> Fault {
    Fault::Partition { apart: apart.map(Target::Node).collect() }
}
