//! Draws a simulation's cluster size, clock offsets and fault schedule from its seed. Changing the order of the draws changes
//! what every recorded seed does.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::incidents::Incident;
use crate::rng::Rng;

/// Everything that a seed decides before a run starts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    pub seed: u64,
    pub nodes: u64,
    /// This many nodes form the cluster, and the others wait to be added.
    pub founders: u64,
    /// Membership changes, in order.
    pub changes: Vec<Change>,
    pub workers: u64,
    /// How long faults are injected before all are healed.
    #[serde(rename = "suffer")]
    pub fault_time: Duration,
    /// The initial offset of each node's wall clock.
    pub skews_ms: Vec<i64>,
    /// In order of time.
    pub faults: Vec<Planned>,
    pub incident: Option<Incident>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Planned {
    pub at: Duration,
    pub until: Duration,
    pub fault: Fault,
}

/// The node that a fault hits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Target {
    /// The leader at that time, or else the first running node.
    Leader,
    Node(u64),
}

/// What a crash does to unsynced writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Power {
    /// Only the process dies, so they survive.
    Killed,
    /// They are all lost.
    Lost,
    /// Random sectors of them are lost.
    Torn,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Fault {
    /// A node is killed or loses power, and is then restarted.
    Crash { target: Target, power: Power },
    /// The same for all nodes at once.
    CrashAll { power: Power },
    /// The nodes `apart` are cut off from the others in both directions.
    Partition { apart: Vec<Target> },
    /// The target cannot receive from the other nodes if `deaf`, and otherwise cannot send to them.
    OneWay { target: Target, deaf: bool },
    /// The other nodes are split into two halves, which both reach this node.
    Bridge { over: Target },
    /// Each node reaches only its two neighbours.
    Ring,
    /// In each millisecond, everything in flight between the target and another node is lost with this probability. A connection
    /// that lost bytes stays silent until one end closes it.
    Loss { target: Target, per_mille: u64 },
    /// Connections between the leader and the other nodes are reset, and new ones refused. The others elect a new leader at once,
    /// so for a second two nodes believe that they lead.
    Reset,
    /// The target's messages and flushes are held until the fault ends.
    Freeze { target: Target },
    /// Messages to and from the target take up to `ms` milliseconds.
    Delay { target: Target, ms: u64 },
    /// A node's wall clock steps.
    ClockStep { target: Target, by_ms: i64 },
    /// Each flush of a node's log takes `ms` milliseconds longer.
    SlowDisk { target: Target, ms: u64 },
    /// The same on every node but this one, so that each commit and each election waits for it.
    SlowMajority { except: Target, ms: u64 },
    /// A node's disk is full.
    FullDisk { target: Target },
    /// A node's disk fails after the first number of `operations`. The node exits and crashes with `power`. After each restart,
    /// the disk fails again after the next number.
    DiskFails { target: Target, operations: Vec<u64>, power: Power },
    /// A node loses its disk, restarts with an empty one, and is replaced under the same number.
    Wipe { target: Target },
    /// Leadership is transferred.
    Transfer { to: u64 },
    /// A node takes a snapshot at once.
    Snapshot { node: u64 },
    /// A worker is killed and restarted.
    WorkerCrash { worker: u64 },
    /// A worker cannot receive (`deaf`), cannot send (`mute`), or both.
    WorkerCut { worker: u64, deaf: bool, mute: bool },
    /// A worker's messages are held until the fault ends.
    WorkerFreeze { worker: u64 },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// A waiting node becomes a learner.
    Add(u64),
    /// Learners become voters.
    Promote(Vec<u64>),
    Remove(Vec<u64>),
}

impl Fault {
    /// The name in reports.
    pub fn name(&self) -> &'static str {
        match self {
            Fault::Crash { power: Power::Killed, .. } => "kill",
            Fault::Crash { .. } => "power_loss",
            Fault::CrashAll { power: Power::Killed } => "kill_all",
            Fault::CrashAll { .. } => "power_loss_all",
            Fault::Partition { .. } => "partition",
            Fault::OneWay { .. } => "one_way",
            Fault::Bridge { .. } => "bridge",
            Fault::Ring => "ring",
            Fault::Loss { .. } => "loss",
            Fault::Reset => "reset",
            Fault::Freeze { .. } => "freeze",
            Fault::Delay { .. } => "delay",
            Fault::ClockStep { .. } => "clock_step",
            Fault::SlowDisk { .. } => "slow_disk",
            Fault::SlowMajority { .. } => "slow_majority",
            Fault::FullDisk { .. } => "full_disk",
            Fault::DiskFails { .. } => "disk_fails",
            Fault::Wipe { .. } => "wipe",
            Fault::Transfer { .. } => "transfer",
            Fault::Snapshot { .. } => "snapshot",
            Fault::WorkerCrash { .. } => "worker_kill",
            Fault::WorkerCut { .. } => "worker_cut",
            Fault::WorkerFreeze { .. } => "worker_freeze",
        }
    }
}

const HOUR_MS: i64 = 3_600_000;
const YEAR_MS: i64 = 365 * 24 * HOUR_MS;
/// The time before the first fault, in which the cluster forms and work begins.
const WARM_UP: Duration = Duration::from_secs(3);
/// No fault is planned to start in this last part of the fault period.
const NO_STARTS_IN_LAST: Duration = Duration::from_secs(2);
/// No fault is planned to last into this last part of the fault period.
const NO_FAULTS_IN_LAST: Duration = Duration::from_secs(1);
/// The longest time between the starts of two faults.
const EVERY_MS: u64 = 2_500;

impl Plan {
    pub fn draw(seed: u64, fault_time: Duration) -> Self {
        Self::draw_of(seed, fault_time, None)
    }

    fn draw_of(seed: u64, fault_time: Duration, nodes: Option<u64>) -> Self {
        let mut rng = Rng::new(seed);
        let drawn = if rng.below(4) == 0 { 5 } else { 3 };
        let nodes = nodes.unwrap_or(drawn);
        let workers = 2 + rng.below(3);
        let skews_ms = (0..nodes).map(|_| rng.skew()).collect();
        let mut faults = Vec::new();
        let mut at = WARM_UP + rng.ms(1, EVERY_MS);
        while at + NO_STARTS_IN_LAST <= fault_time {
            let until = (at + rng.ms(100, 4_000)).min(fault_time - NO_FAULTS_IN_LAST);
            faults.push(Planned { at, until, fault: rng.fault(nodes, workers) });
            at += rng.ms(1, EVERY_MS);
        }
        let latest = fault_time.saturating_sub(NO_STARTS_IN_LAST).as_millis() as u64;
        let mut once = |one_run_of, fault: &dyn Fn(Target) -> Fault| {
            if rng.below(one_run_of) == 0 && latest > WARM_UP.as_millis() as u64 {
                let at = rng.ms(WARM_UP.as_millis() as u64, latest);
                let until = (at + rng.ms(100, 4_000)).min(fault_time - NO_FAULTS_IN_LAST);
                let position = faults.partition_point(|planned: &Planned| planned.at <= at);
                faults.insert(position, Planned { at, until, fault: fault(rng.target(nodes)) });
            }
        };
        // At most one, because data that only two of three disks hold could be lost.
        once(3, &|target| Fault::Wipe { target });
        // Frequent, because no other fault keeps two leaders for long.
        once(2, &|_| Fault::Reset);
        once(3, &|except| Fault::SlowMajority { except, ms: 500 * (1 + seed % 6) });
        Self {
            seed,
            nodes,
            founders: nodes,
            changes: Vec::new(),
            workers,
            fault_time,
            skews_ms,
            faults,
            incident: None,
        }
    }

    /// A plan with membership changes: three nodes form the cluster, two join, and two leave.
    pub fn with_changes(seed: u64, fault_time: Duration) -> Self {
        let mut rng = Rng::new(seed ^ 0x3e3b_e125);
        let plan = Self::draw_of(seed, fault_time, Some(5));
        let first = 1 + rng.below(3);
        let second = 1 + (first + rng.below(2)) % 3;
        let changes = if rng.coin() {
            vec![Change::Add(4), Change::Add(5), Change::Promote(vec![4, 5]), Change::Remove(vec![first, second])]
        } else {
            let swap = |joins, leaves| [Change::Add(joins), Change::Promote(vec![joins]), Change::Remove(vec![leaves])];
            swap(4, first).into_iter().chain(swap(5, second)).collect()
        };
        let mut faults = plan.faults.clone();
        // Replacing a node would compete with the membership changes.
        faults.retain(|planned| !matches!(planned.fault, Fault::Wipe { .. }));
        Self { founders: 3, changes, faults, ..plan }
    }

    /// A plan with an incident, which also lengthens it. Some of these clusters grow from one node.
    pub fn with_incident(seed: u64, fault_time: Duration) -> Self {
        let nodes = Self::draw(seed, fault_time).nodes;
        let (incident, founders) = Incident::draw(seed, nodes);
        let mut plan = Self::draw(seed, fault_time + incident.extra_time());
        // Only one node at a time may lose what it acknowledged.
        plan.faults.retain(|planned| !matches!(planned.fault, Fault::Wipe { .. }));
        let joining = founders + 1..=nodes;
        let promote = (founders < nodes).then(|| Change::Promote(joining.clone().collect()));
        Self { founders, changes: joining.map(Change::Add).chain(promote).collect(), incident: Some(incident), ..plan }
    }

    /// Like [`Self::with_changes`], and one of the nodes that stay loses its disk meanwhile.
    pub fn with_changes_and_replacement(seed: u64, fault_time: Duration) -> Self {
        let plan = Self::with_changes(seed, fault_time);
        Self { incident: Some(Incident::draw_replacement(seed, &plan.voters())), ..plan }
    }

    /// The voters after all membership changes.
    pub fn voters(&self) -> Vec<u64> {
        let mut voters: BTreeSet<u64> = (1..=self.founders).collect();
        for change in &self.changes {
            match change {
                Change::Add(_) => {}
                Change::Promote(nodes) => voters.extend(nodes),
                Change::Remove(nodes) => voters.retain(|voter| !nodes.contains(voter)),
            }
        }
        voters.into_iter().collect()
    }

    /// Keeps only the faults at these positions.
    pub fn only(mut self, positions: &[usize]) -> Self {
        let mut position = 0;
        self.faults.retain(|_| {
            position += 1;
            positions.contains(&(position - 1))
        });
        self
    }
}

impl Rng {
    /// Most clocks are right, and some are off by an hour or a year.
    fn skew(&mut self) -> i64 {
        match self.below(8) {
            0 => HOUR_MS,
            1 => -HOUR_MS,
            2 => YEAR_MS,
            _ => 0,
        }
    }

    pub fn target(&mut self, nodes: u64) -> Target {
        if self.coin() { Target::Leader } else { Target::Node(1 + self.below(nodes)) }
    }

    pub(super) fn power(&mut self) -> Power {
        [Power::Killed, Power::Lost, Power::Torn][self.below(3) as usize]
    }

    fn fault(&mut self, nodes: u64, workers: u64) -> Fault {
        let target = self.target(nodes);
        match self.below(36) {
            0..=4 => Fault::Crash { target, power: self.power() },
            5 => Fault::CrashAll { power: self.power() },
            6..=7 => Fault::Partition { apart: vec![target] },
            8 if nodes > 3 => Fault::Partition { apart: vec![target, self.target(nodes)] },
            8..=9 => Fault::OneWay { target, deaf: self.coin() },
            10 if nodes > 3 => Fault::Ring,
            10..=11 => Fault::Bridge { over: Target::Node(1 + self.below(nodes)) },
            12..=13 => Fault::Freeze { target },
            14..=15 => Fault::Delay { target, ms: 5 + self.below(400) },
            16..=17 => {
                let by_ms = [HOUR_MS, -HOUR_MS, YEAR_MS, -YEAR_MS, 1_500, -1_500][self.below(6) as usize];
                Fault::ClockStep { target, by_ms }
            }
            18 => Fault::SlowDisk { target, ms: 5 + self.below(300) },
            19 => Fault::FullDisk { target },
            20..=21 => Fault::Transfer { to: 1 + self.below(nodes) },
            22..=23 => Fault::Snapshot { node: 1 + self.below(nodes) },
            24..=25 => Fault::WorkerCrash { worker: 1 + self.below(workers) },
            26..=27 => Fault::WorkerFreeze { worker: 1 + self.below(workers) },
            28..=30 => Fault::Loss { target, per_mille: 1 + self.below(10) },
            31..=33 => {
                // Starting a node takes about 100 disk operations.
                let operations = (0..=self.below(3)).map(|start| self.below(if start == 0 { 400 } else { 120 }));
                let operations = operations.collect();
                Fault::DiskFails { target, operations, power: self.power() }
            }
            _ => {
                let (worker, deaf) = (1 + self.below(workers), self.coin());
                Fault::WorkerCut { worker, deaf, mute: !deaf || self.coin() }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plans_are_deterministic_and_cover_all_faults() {
        let draw = |seed| Plan::draw(seed, Duration::from_secs(20));
        assert_eq!(draw(7), draw(7));
        assert_ne!(draw(7), draw(8));
        let plans: Vec<Plan> = (0..200).map(draw).collect();
        let names: BTreeSet<_> =
            plans.iter().flat_map(|plan| &plan.faults).map(|planned| planned.fault.name()).collect();
        assert_eq!(names.len(), 23, "{names:?}");
        assert!(plans.iter().all(|plan| plan.faults.iter().all(|planned| planned.until <= plan.fault_time)));
        assert!(plans.iter().any(|plan| plan.nodes == 5));
    }

    #[test]
    fn membership_changes_leave_three_voters() {
        for seed in 0..50 {
            let plan = Plan::with_changes(seed, Duration::from_secs(20));
            let voters = plan.voters();
            assert!(voters.len() == 3 && voters.contains(&4) && voters.contains(&5), "{seed}: {:?}", plan.changes);
        }
    }

    #[test]
    fn a_subset_of_a_plan_keeps_its_order() {
        let plan = Plan::draw(3, Duration::from_secs(20));
        let part = plan.clone().only(&[2, 0]);
        assert_eq!(part.faults, [plan.faults[0].clone(), plan.faults[2].clone()]);
    }
}
