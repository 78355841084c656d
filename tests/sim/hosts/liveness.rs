//! The liveness checker: whenever a majority of the voters can exchange all its messages, a write commits within a stated time.
//!
//! A seed places three or five nodes in sites that are up to 300 ms apart, and then breaks and repairs one node after another.
//! After every change, a write that needs large packets must commit. With an odd seed, the nodes also have priorities, and the
//! highest must lead in the end. A third of the seeds add a distant standby that crashes at times, and must catch up in the end.

use std::fmt;
use std::ops::Range;

use tracing_subscriber::fmt::format::Writer;
use wharf_testkit::rng::Rng;
use wharf_testkit::sim::simulator::peer_addr;

use super::standby::{STANDBY, lag};
use super::*;
use crate::coverage::{Covered, assert_covers};
use crate::subprocess;

/// The bound that `docs/operations/networks.md` states.
const COMMIT_WITHIN: Duration = Duration::from_secs(30);
const ROUND_TRIPS_MS: [u64; 5] = [2, 20, 120, 230, 300];
/// A resolver's usual timeout for a silent name server.
const SLOW_LOOKUP: Duration = Duration::from_secs(5);
const CHANGES: u64 = 5;
/// Two runs of each combination of cluster and priorities.
const SEEDS: Range<u64> = 0..12;
const FAULTS: [&str; 10] = [
    "Crash of the leader",
    "Crash of a follower",
    "Silence of the leader",
    "Silence of a follower",
    "LargePacketsLost of the leader",
    "LargePacketsLost of a follower",
    "LargePacketsNotReceived of the leader",
    "LargePacketsNotReceived of a follower",
    "Crash of the standby",
    "slow lookups",
];

#[derive(Clone, Copy, Debug)]
pub(super) enum Fault {
    Crash,
    Silence,
    LargePacketsLost,
    /// Only those that are sent to the node.
    LargePacketsNotReceived,
}

impl Cluster {
    /// Sets the round trip between two nodes.
    pub(super) fn separate(sim: &Simulator, a: u64, b: u64, round_trip_ms: u64) {
        sim.set_latency(&host(a), &host(b), Duration::from_millis(round_trip_ms / 2));
    }

    /// Starts or ends a fault of one node. Clients can still reach it, unless it has crashed.
    pub(super) fn set_fault(&mut self, node: u64, fault: Fault, is_on: bool) {
        let others = (1..=self.sim.nodes()).filter(|other| *other != node);
        match (fault, is_on) {
            (Fault::Crash, true) => self.sim.crash(node, Crash::DropUnsynced),
            (Fault::Crash, false) => self.sim.start(node),
            (Fault::Silence, true) => others.for_each(|other| self.sim.hold(&host(node), &host(other))),
            (Fault::Silence, false) => others.for_each(|other| self.sim.release(&host(node), &host(other))),
            (Fault::LargePacketsLost, _) => others
                .flat_map(|other| [(node, other), (other, node)])
                .for_each(|(from, to)| self.sim.lose_large_packets(from, to, is_on)),
            (Fault::LargePacketsNotReceived, _) => {
                others.for_each(|from| self.sim.lose_large_packets(from, node, is_on))
            }
        }
    }

    /// The checker. Returns how long a write to the `healthy` nodes took. Its client needs no name lookups.
    pub(super) fn assert_commits(&mut self, healthy: &[u64], what: &str) -> Duration {
        self.clients += 1;
        let addrs: Vec<_> = healthy.iter().map(|node| format!("{}:7411", self.sim.ip(*node))).collect();
        let (env, began) = (self.sim.env(self.clients), self.sim.elapsed());
        let result = Rc::new(RefCell::new(None));
        let slot = result.clone();
        self.sim.client(&format!("client-{}", self.clients), async move {
            let client = Client::builder(&addrs.join(",")).env(env).follow_leader(false).timeout(COMMIT_WITHIN);
            let submitted = client.build()?.submit(NewPackage::new(QUEUE, vec![1; 20_000])).await;
            *slot.borrow_mut() = Some(submitted);
            Ok(())
        });
        self.until("end of the write", 2 * COMMIT_WITHIN, |_| result.borrow().is_some());
        let error = result.take().expect("a result").err();
        assert!(error.is_none(), "no commit within {COMMIT_WITHIN:?} after {what}: {error:?}");
        self.sim.elapsed() - began
    }
}

fn check(seed: u64) -> Covered {
    if let Ok(filter) = tracing_subscriber::EnvFilter::try_from_env("WHARF_LOG") {
        let clock: fn(&mut Writer<'_>) -> fmt::Result =
            |to| write!(to, "{:?}", turmoil::sim_elapsed().unwrap_or_default());
        tracing_subscriber::fmt().with_env_filter(filter).with_timer(clock).init();
    }
    let mut rng = Rng::new(seed);
    let nodes = if seed % 3 == 2 { 5 } else { 3 };
    let has_standby = seed % 3 == 1;
    let sites: Vec<u64> = (0..nodes).map(|_| rng.below(3)).collect();
    // By the site that a link does not touch.
    let distances = [(); 3].map(|()| ROUND_TRIPS_MS[rng.below(ROUND_TRIPS_MS.len() as u64) as usize]);
    let has_slow_lookups = rng.coin();
    let mut covered: Covered = has_slow_lookups.then(|| "slow lookups".to_owned()).into_iter().collect();
    let mut story =
        format!("WHARF_SEED={seed}: sites {sites:?}, round trips {distances:?}, slow lookups {has_slow_lookups}");
    let mut cluster = Cluster::start_seeded(seed, nodes + u64::from(has_standby), nodes, |sim| {
        (1..=nodes).filter(|_| has_standby).for_each(|node| Cluster::separate(sim, node, STANDBY, 300));
        for (a, b) in (1..=nodes).flat_map(|a| (1..a).map(move |b| (a, b))) {
            let (site_a, site_b) = (sites[a as usize - 1], sites[b as usize - 1]);
            if site_a != site_b {
                Cluster::separate(sim, a, b, distances[(3 - site_a - site_b) as usize]);
            }
        }
    });
    if has_standby {
        cluster.run(async |client| client.add_standby(STANDBY, &peer_addr(STANDBY)).await.expect("added"));
    }
    cluster.sim.set_lookup_time(if has_slow_lookups { SLOW_LOOKUP } else { Duration::ZERO });
    let mut priorities = Vec::new();
    if seed % 2 == 1 {
        priorities = (1..=nodes).map(|node| (node, rng.below(3) as u32)).collect();
        priorities.iter().for_each(|(node, priority)| cluster.set_priority(*node, *priority));
        story += &format!(", priorities {priorities:?}");
    }
    let mut broken: Vec<(u64, Fault)> = Vec::new();
    for _ in 0..CHANGES {
        if broken.len() as u64 == nodes / 2 {
            let (node, fault) = broken.remove(0);
            cluster.set_fault(node, fault, false);
            story += &format!("; end of {fault:?} on {node}");
            // The next fault may hit before this node has recovered.
            cluster.pass(rng.ms(0, 3_000));
        }
        let mut healthy: Vec<u64> = (1..=nodes).filter(|node| broken.iter().all(|(other, _)| other != node)).collect();
        let any = healthy[rng.below(healthy.len() as u64) as usize];
        let node = cluster.sim.leader().filter(|leader| healthy.contains(leader) && rng.below(3) > 0).unwrap_or(any);
        let fault = [Fault::Crash, Fault::Silence, Fault::LargePacketsLost, Fault::LargePacketsNotReceived]
            [rng.below(4) as usize];
        let role = if cluster.sim.leader() == Some(node) { "the leader" } else { "a follower" };
        covered.insert(format!("{fault:?} of {role}"));
        cluster.set_fault(node, fault, true);
        broken.push((node, fault));
        story += &format!("; {fault:?} on {node}");
        healthy.retain(|other| *other != node);
        let standby_is_down = has_standby && rng.coin();
        if standby_is_down {
            cluster.set_fault(STANDBY, Fault::Crash, true);
            story += ", and a crash of the standby";
            covered.insert("Crash of the standby".into());
        }
        let took = cluster.assert_commits(&healthy, &story);
        if standby_is_down {
            cluster.set_fault(STANDBY, Fault::Crash, false);
        }
        story += &format!(" ({took:?})");
    }
    // A node that has stepped down is passed over for a while.
    priorities.retain(|(node, _)| {
        broken.iter().all(|(other, _)| other != node) && !cluster.has_alarm(*node, "LEADER_STEPPED_DOWN")
    });
    if let Some(highest) = priorities.iter().map(|(_, priority)| *priority).max() {
        let leader = |cluster: &Cluster| (1..=nodes).find(|node| cluster.leads(*node));
        cluster.until(&format!("leader with the highest priority after {story}"), 2 * COMMIT_WITHIN, |cluster| {
            leader(cluster).is_some_and(|node| cluster.priority(node) >= highest)
        });
    }
    if has_standby {
        broken.iter().for_each(|(node, fault)| cluster.set_fault(*node, *fault, false));
        cluster.sim.set_lookup_time(Duration::ZERO);
        let has_caught_up = (0..2 * COMMIT_WITHIN.as_secs()).any(|_| {
            cluster.pass(seconds(1));
            lag(&cluster.standby()) == Some(Duration::ZERO)
        });
        assert!(has_caught_up, "the standby is still behind after {story}");
    }
    println!("{story}");
    assert_eq!(cluster.halted, [], "{story}");
    covered
}

#[test]
#[ignore = "slow"]
fn a_write_commits_whenever_a_majority_can_communicate() {
    const NAME: &str = "hosts::liveness::a_write_commits_whenever_a_majority_can_communicate";
    let chosen = subprocess::chosen_seed();
    if subprocess::run_if_child(|| check(chosen.expect("the parent sets it"))) {
        return;
    }
    let run = |seed| subprocess::run_one::<Covered>(NAME, seed);
    match chosen {
        Some(seed) => drop(run(seed)),
        None => assert_covers(&SEEDS.flat_map(run).collect(), FAULTS, |_| SEEDS.end.., run),
    }
}
