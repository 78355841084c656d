//! Several nodes restart at once with new peer addresses.

use std::time::Duration;

use wharf_server::config::Cluster;

use super::Script;
use crate::rng::Rng;
use crate::sim::plan::{Fault, Power, Target};
use crate::sim::simulator::{Simulator, host};

const NEW_PEER_PORT: u16 = 7512;
const DOWNTIME: Duration = Duration::from_millis(500);

/// Configures these nodes with a new peer port for their next start. If all nodes move, `cluster.nodes` lists the new
/// addresses. Otherwise no node's configuration has another node's new address.
pub fn move_peer_ports(sim: &Simulator, nodes: &[u64]) {
    let addr = |node: u64| format!("{}:{NEW_PEER_PORT}", host(node));
    let entry = |node: &u64| format!("{node}={}", addr(*node));
    for node in nodes {
        let mut config = sim.config(*node);
        config.listen.peer = format!("0.0.0.0:{NEW_PEER_PORT}");
        config.advertise.peer = Some(addr(*node));
        if nodes.len() as u64 == sim.nodes() {
            config.cluster = Cluster { nodes: nodes.iter().map(entry).collect(), join: false };
        } else if let Some(own) = config.cluster.nodes.iter_mut().find(|own| own.starts_with(&format!("{node}="))) {
            *own = entry(node);
        }
    }
}

pub(super) async fn restart_elsewhere(script: &Script, all: bool, power: Power) -> anyhow::Result<()> {
    let mut nodes = script.nodes();
    if !all {
        let first = Rng::new(script.plan.seed).below(script.plan.nodes);
        nodes.rotate_left(first as usize);
        nodes.truncate(nodes.len() / 2 + 1);
    }
    move_peer_ports(&script.sim(), &nodes);
    for node in &nodes {
        script.inject(Fault::Crash { target: Target::Node(*node), power }, DOWNTIME);
    }
    script.count(if all { "move_all" } else { "move_majority" });
    let has_new_addresses = || {
        let members = script.sim().leader().map(|leader| script.status(leader).members).unwrap_or_default();
        let moved = members.iter().filter(|one| one.member.peer_addr.ends_with(&format!(":{NEW_PEER_PORT}")));
        moved.count() == nodes.len()
    };
    script.until("a leader's membership has the new addresses", has_new_addresses).await?;
    script.until_caught_up().await
}
