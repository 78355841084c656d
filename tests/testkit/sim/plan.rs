//! What a seed says shall happen.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::incidents::Incident;
use crate::dice::Dice;

/// A run: who takes part, for how long, and what happens to them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    pub seed: u64,
    pub nodes: u64,
    /// So many of them form the cluster; the others wait to be added.
    pub founders: u64,
    /// What is done about members, one after the other.
    pub changes: Vec<Change>,
    pub workers: u64,
    /// How long faults come; then all is healed.
    pub suffer: Duration,
    /// By how much the wall clock of each node is wrong from the beginning, in milliseconds.
    pub skews_ms: Vec<i64>,
    /// In order of time.
    pub faults: Vec<Planned>,
    pub incident: Option<Incident>,
}

/// A fault, when it comes and when it goes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Planned {
    pub at: Duration,
    pub until: Duration,
    pub fault: Fault,
}

/// Whom a fault hits, as far as a plan can know.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Target {
    /// Who leads just then; without one the first node that runs.
    Leader,
    Node(u64),
}

/// What is left of unsynced writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Power {
    /// The process is killed: what it wrote is there.
    Killed,
    /// All of it is lost.
    Lost,
    /// Any sectors of it are lost.
    Torn,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Fault {
    /// A node's process or power ends; it is started again.
    Crash { target: Target, power: Power },
    /// The same for all nodes at once.
    CrashAll { power: Power },
    /// Nodes `apart` do not hear the others, nor the others them.
    Partition { apart: Vec<Target> },
    /// The target sends and is not heard, or hears and cannot send.
    OneWay { target: Target, deaf: bool },
    /// The others fall into two halves that do not hear each other, and both hear this node.
    Bridge { over: Target },
    /// Each node hears its two neighbours alone.
    Ring,
    /// In each millisecond, all that is on the way between the target and another node is lost with this chance. A
    /// connection that lost something is dumb until an end gives it up.
    Loss { target: Target, per_mille: u64 },
    /// Connections between the leader and the other nodes break, and new ones are refused. They take it for dead, and replace it
    /// at once: for a second two nodes think that they lead.
    Reset,
    /// The target is frozen: what goes to and from it arrives when this ends, and what it flushes is on its disk then.
    Freeze { target: Target },
    /// Messages to and from the target take up to so many milliseconds.
    Delay { target: Target, ms: u64 },
    /// A node's wall clock steps.
    ClockStep { target: Target, by_ms: i64 },
    /// Each flush of a node's log takes so many milliseconds more.
    SlowDisk { target: Target, ms: u64 },
    /// The same on every node but this one, so that each commit and each election waits for it.
    SlowMajority { except: Target, ms: u64 },
    /// A node's disk has no room left.
    FullDisk { target: Target },
    /// An operation of a node's disk fails, the first of these from now; the power ends with the process that cannot
    /// live with that, and after each start the next one fails, counted from there.
    DiskFails { target: Target, operations: Vec<u64>, power: Power },
    /// A node's process ends and its disk is lost. It starts with an empty one, and is given its place anew.
    Wipe { target: Target },
    /// Leadership is handed over.
    Transfer { to: u64 },
    /// A node takes a snapshot at once.
    Snapshot { node: u64 },
    /// A worker's process ends, and starts again.
    WorkerCrash { worker: u64 },
    /// A worker hears nobody, or is not heard, or both.
    WorkerCut { worker: u64, deaf: bool, mute: bool },
    /// A worker is frozen: what goes to and from it arrives when this ends.
    WorkerFreeze { worker: u64 },
}

/// A change of members.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// A node that waits becomes a learner.
    Add(u64),
    /// Learners become voters.
    Promote(Vec<u64>),
    Remove(Vec<u64>),
}

impl Fault {
    /// What it is called in reports.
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
/// Before the first fault: a cluster forms, and work begins.
const CALM: Duration = Duration::from_secs(3);
/// After the last one's beginning. Then only those come that had to wait for others.
const LAST: Duration = Duration::from_secs(2);
/// After the end of all that did not have to wait.
const SPARE: Duration = Duration::from_secs(1);
/// Between the beginnings of two faults, at most.
const EVERY_MS: u64 = 2_500;

impl Plan {
    /// Draws the plan of `seed`.
    pub fn draw(seed: u64, suffer: Duration) -> Self {
        Self::draw_of(seed, suffer, None)
    }

    fn draw_of(seed: u64, suffer: Duration, nodes: Option<u64>) -> Self {
        let mut dice = Dice::new(seed);
        let drawn = if dice.below(4) == 0 { 5 } else { 3 };
        let nodes = nodes.unwrap_or(drawn);
        let workers = 2 + dice.below(3);
        let skews_ms = (0..nodes).map(|_| dice.skew()).collect();
        let mut faults = Vec::new();
        let mut at = CALM + dice.ms(1, EVERY_MS);
        while at + LAST <= suffer {
            let until = (at + dice.ms(100, 4_000)).min(suffer - SPARE);
            faults.push(Planned { at, until, fault: dice.fault(nodes, workers) });
            at += dice.ms(1, EVERY_MS);
        }
        let latest = suffer.saturating_sub(LAST).as_millis() as u64;
        let mut once = |one_run_of, fault: &dyn Fn(Target) -> Fault| {
            if dice.below(one_run_of) == 0 && latest > CALM.as_millis() as u64 {
                let at = dice.ms(CALM.as_millis() as u64, latest);
                let until = (at + dice.ms(100, 4_000)).min(suffer - SPARE);
                let place = faults.partition_point(|planned: &Planned| planned.at <= at);
                faults.insert(place, Planned { at, until, fault: fault(dice.target(nodes)) });
            }
        };
        // One at most: what two disks of three held alone would be gone.
        once(3, &|target| Fault::Wipe { target });
        // Often: nothing else makes two leaders for long.
        once(2, &|_| Fault::Reset);
        once(3, &|except| Fault::SlowMajority { except, ms: 500 * (1 + seed % 6) });
        Self { seed, nodes, founders: nodes, changes: Vec::new(), workers, suffer, skews_ms, faults, incident: None }
    }

    /// The same with members that come and go: three found the cluster, two join them, two leave.
    pub fn with_changes(seed: u64, suffer: Duration) -> Self {
        let mut dice = Dice::new(seed ^ 0x3e3b_e125);
        let plan = Self::draw_of(seed, suffer, Some(5));
        let first = 1 + dice.below(3);
        let second = 1 + (first + dice.below(2)) % 3;
        let changes = if dice.coin() {
            vec![Change::Add(4), Change::Add(5), Change::Promote(vec![4, 5]), Change::Remove(vec![first, second])]
        } else {
            let swap = |joins, leaves| [Change::Add(joins), Change::Promote(vec![joins]), Change::Remove(vec![leaves])];
            swap(4, first).into_iter().chain(swap(5, second)).collect()
        };
        let mut faults = plan.faults.clone();
        // The operator has enough to do.
        faults.retain(|planned| !matches!(planned.fault, Fault::Wipe { .. }));
        Self { founders: 3, changes, faults, ..plan }
    }

    /// A plan with an incident, which also lengthens it. Some of these clusters grow from one node.
    pub fn with_incident(seed: u64, suffer: Duration) -> Self {
        let nodes = Self::draw(seed, suffer).nodes;
        let (incident, founders) = Incident::draw(seed, nodes);
        let mut plan = Self::draw(seed, suffer + incident.extra_time());
        // Only one node at a time may lose what it acknowledged.
        plan.faults.retain(|planned| !matches!(planned.fault, Fault::Wipe { .. }));
        let joining = founders + 1..=nodes;
        let promote = (founders < nodes).then(|| Change::Promote(joining.clone().collect()));
        Self { founders, changes: joining.map(Change::Add).chain(promote).collect(), incident: Some(incident), ..plan }
    }

    /// Like [`Self::with_changes`], and one of the nodes that stay loses its disk meanwhile.
    pub fn with_changes_and_replacement(seed: u64, suffer: Duration) -> Self {
        let plan = Self::with_changes(seed, suffer);
        Self { incident: Some(Incident::draw_replacement(seed, &plan.voters())), ..plan }
    }

    /// Who votes once all changes are made.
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

    /// The same with only some of its faults, by their places.
    pub fn only(mut self, places: &[usize]) -> Self {
        let mut place = 0;
        self.faults.retain(|_| {
            place += 1;
            places.contains(&(place - 1))
        });
        self
    }
}

impl Dice {
    /// Most clocks are right; some are an hour wrong, a few by a year.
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
                // A start does about a hundred.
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
    fn a_seed_has_one_plan_and_seeds_together_have_all_faults() {
        let draw = |seed| Plan::draw(seed, Duration::from_secs(20));
        assert_eq!(draw(7), draw(7));
        assert_ne!(draw(7), draw(8));
        let plans: Vec<Plan> = (0..200).map(draw).collect();
        let names: BTreeSet<_> =
            plans.iter().flat_map(|plan| &plan.faults).map(|planned| planned.fault.name()).collect();
        assert_eq!(names.len(), 23, "{names:?}");
        assert!(plans.iter().all(|plan| plan.faults.iter().all(|planned| planned.until <= plan.suffer)));
        assert!(plans.iter().any(|plan| plan.nodes == 5));
    }

    #[test]
    fn members_come_and_go_and_three_are_left() {
        for seed in 0..50 {
            let plan = Plan::with_changes(seed, Duration::from_secs(20));
            let voters = plan.voters();
            assert!(voters.len() == 3 && voters.contains(&4) && voters.contains(&5), "{seed}: {:?}", plan.changes);
        }
    }

    #[test]
    fn a_part_of_a_plan_keeps_the_order() {
        let plan = Plan::draw(3, Duration::from_secs(20));
        let part = plan.clone().only(&[2, 0]);
        assert_eq!(part.faults, [plan.faults[0].clone(), plan.faults[2].clone()]);
    }
}
