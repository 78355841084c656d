//! Draws a chaos run's fault schedule from its seed. Changing the order of the draws changes what every recorded seed does.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::rng::Rng;
use crate::sim::plan::Target;

/// The settings and faults of a run. Stored as `plan.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    pub seed: u64,
    pub nodes: u64,
    pub workers: u64,
    /// Packages per second.
    pub rate: u32,
    /// How long faults are injected before all are healed.
    #[serde(rename = "suffer")]
    pub fault_time: Duration,
    /// The requested kinds of fault.
    pub kinds: Vec<Kind>,
    /// In order of time.
    pub faults: Vec<Planned>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Planned {
    pub at: Duration,
    pub until: Duration,
    pub fault: Fault,
}

/// A kind of fault, as named on the command line and in reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "snake_case")]
#[value(rename_all = "snake_case")]
pub enum Kind {
    /// A node's process gets SIGKILL, and is started again
    Kill,
    /// All nodes get SIGKILL at once
    KillAll,
    /// A node's process gets SIGSTOP, later SIGCONT
    Freeze,
    /// Every node in turn gets SIGTERM and is started again
    RollingRestart,
    /// One node is cut off from the others
    Single,
    /// The nodes are partitioned into two halves
    Halves,
    /// The link between two nodes is cut
    Pair,
    /// Each node reaches only its two neighbours in a ring; three nodes form a line
    Ring,
    /// Two halves are connected only through one node
    Bridge,
    /// One node is cut off from clients and workers
    Clients,
    /// A node cannot send to the other nodes, or cannot receive from them
    OneWay,
    /// Some packets to a node are lost
    Loss,
    /// Connections to a node are reset
    Reset,
    /// All nodes lose power, and with it their unsynced writes
    PowerLoss,
    /// A node's disk is full
    FullDisk,
    /// A node's syncs fail with EIO
    SyncsFail,
    /// A node's wall clock steps
    ClockStep,
    /// A node is started again with too little memory
    Memory,
    /// Leadership is transferred
    Transfer,
    /// A node takes a snapshot at once
    Snapshot,
    /// An extra node becomes a voter, and leaves again
    Members,
    /// A worker's process gets SIGKILL, and is started again
    WorkerKill,
    /// A worker's process gets SIGSTOP, later SIGCONT
    WorkerFreeze,
    /// A stopped node's files are corrupted; only if asked for, and not together with other node faults
    Damage,
    /// A node gets a new certificate and SIGHUP; only if asked for, and the whole run then uses TLS and authentication
    Certificates,
    /// A node loses its data directory, starts again and is replaced under the same number; only if asked for
    Replace,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fault {
    pub kind: Kind,
    /// The target, for kinds that hit one node.
    pub target: Target,
    /// The second node, for `pair` and `halves`.
    pub other: Target,
    /// The target, for kinds that hit a worker.
    pub worker: u64,
    /// A parameter that depends on the kind: a percentage, a direction, milliseconds, MiB or a seed.
    pub measure: i64,
}

impl Kind {
    /// The default kinds, which a cluster must survive in any combination. Damage is survivable only while the other nodes are
    /// intact, because they have the only copies of what the damaged node lost.
    pub const ALL: [Kind; 23] = {
        use Kind::*;
        [
            Kill,
            KillAll,
            Freeze,
            RollingRestart,
            Single,
            Halves,
            Pair,
            Ring,
            Bridge,
            Clients,
            OneWay,
            Loss,
            Reset,
            PowerLoss,
            FullDisk,
            SyncsFail,
            ClockStep,
            Memory,
            Transfer,
            Snapshot,
            Members,
            WorkerKill,
            WorkerFreeze,
        ]
    };

    /// The name in reports.
    pub fn name(self) -> String {
        serde_json::to_value(self).ok().and_then(|name| name.as_str().map(str::to_owned)).unwrap_or_default()
    }

    fn lasts(self, rng: &mut Rng) -> Duration {
        match self {
            Kind::Reset => rng.ms(100, 500),
            Kind::SyncsFail => rng.ms(300, 1_500),
            Kind::Memory => rng.ms(1_000, 3_000),
            Kind::WorkerFreeze => rng.ms(300, 6_000),
            // These end by themselves, usually within this time.
            Kind::Certificates
            | Kind::Transfer
            | Kind::Snapshot
            | Kind::ClockStep
            | Kind::Members
            | Kind::RollingRestart
            | Kind::Replace
            | Kind::Damage => Duration::from_secs(8),
            _ => rng.ms(300, 3_000),
        }
    }

    /// `Pair` and `Clients` always hit the leader, because other links of these kinds carry little traffic.
    fn target(self, rng: &mut Rng, nodes: u64) -> Target {
        let drawn = rng.target(nodes);
        if matches!(self, Kind::Pair | Kind::Clients) { Target::Leader } else { drawn }
    }

    fn measure(self, rng: &mut Rng) -> i64 {
        const HOUR_MS: i64 = 3_600_000;
        const YEAR_MS: i64 = 365 * 24 * HOUR_MS;
        match self {
            Kind::OneWay => i64::from(rng.coin()),
            Kind::Loss => 5 + rng.below(45) as i64,
            Kind::ClockStep => [HOUR_MS, -HOUR_MS, YEAR_MS, 1_500, -1_500][rng.below(5) as usize],
            Kind::Memory => 6 + rng.below(8) as i64,
            Kind::Damage => rng.below(1 << 32) as i64,
            _ => 0,
        }
    }
}

/// The time before the first fault.
const WARM_UP: Duration = Duration::from_secs(1);
/// The range of the time between the starts of two faults.
const EVERY_MS: (u64, u64) = (400, 2_400);
/// No fault starts in this last part of the fault period.
const NO_STARTS_IN_LAST: Duration = Duration::from_secs(1);

impl Plan {
    /// Draws the plan of `seed`. Each of `kinds` occurs once before any repeats. A power loss comes first, one second after the
    /// cluster has formed.
    pub fn draw(seed: u64, nodes: u64, rate: u32, fault_time: Duration, kinds: &[Kind]) -> Self {
        let mut rng = Rng::new(seed ^ 0xc4a0_5000);
        let workers = 3;
        let (mut deck, mut faults) = (Vec::new(), Vec::new());
        let mut at = WARM_UP;
        let mut members = false;
        while at + NO_STARTS_IN_LAST <= fault_time && !kinds.is_empty() {
            if deck.is_empty() {
                deck = kinds.to_vec();
            }
            let power = deck.iter().position(|kind| *kind == Kind::PowerLoss).filter(|_| faults.is_empty());
            let place = power.unwrap_or_else(|| rng.below(deck.len() as u64) as usize);
            let kind: Kind = deck.swap_remove(place);
            // The extra node joins and leaves only once.
            if kind == Kind::Members && std::mem::replace(&mut members, true) {
                if kinds == [Kind::Members] {
                    break;
                }
                continue;
            }
            let until = (at + kind.lasts(&mut rng)).min(fault_time);
            let fault = Fault {
                kind,
                target: kind.target(&mut rng, nodes),
                other: Target::Node(1 + rng.below(nodes)),
                worker: 1 + rng.below(workers),
                measure: kind.measure(&mut rng),
            };
            faults.push(Planned { at, until, fault });
            at += rng.ms(EVERY_MS.0, EVERY_MS.1);
        }
        Self { seed, nodes, workers, rate, fault_time, kinds: kinds.to_vec(), faults }
    }

    /// Removes the faults that cannot be injected. The others keep their times, so a seed means the same on every machine.
    pub fn without(mut self, lacking: &BTreeMap<Kind, String>) -> Self {
        self.faults.retain(|planned| !lacking.contains_key(&planned.fault.kind));
        self
    }

    /// Whether the cluster uses TLS and authentication.
    pub fn is_secure(&self) -> bool {
        self.kinds.contains(&Kind::Certificates)
    }

    /// The command line arguments that repeat this run.
    pub fn args(&self) -> Vec<String> {
        let Self { seed, nodes, rate, fault_time, kinds, .. } = self;
        let mut args = format!("chaos --seed {seed} --nodes {nodes} --for {}ms --rate {rate}", fault_time.as_millis());
        if *kinds != Kind::ALL {
            let names: Vec<String> = kinds.iter().map(|kind| kind.name()).collect();
            args += &format!(" --only {}", names.join(","));
        }
        args.split(' ').map(str::to_owned).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn plans_are_deterministic_and_a_long_one_has_every_kind() {
        let draw = |seed| Plan::draw(seed, 3, 100, Duration::from_secs(60), &Kind::ALL);
        assert_eq!(draw(7), draw(7));
        assert_ne!(draw(7), draw(8));
        for seed in 0..20 {
            let plan = draw(seed);
            let kinds: BTreeSet<Kind> = plan.faults.iter().map(|planned| planned.fault.kind).collect();
            assert_eq!(kinds.len(), Kind::ALL.len(), "seed {seed}");
            let members = plan.faults.iter().filter(|planned| planned.fault.kind == Kind::Members).count();
            assert_eq!(members, 1, "seed {seed}");
            assert_eq!((plan.faults[0].fault.kind, plan.faults[0].at), (Kind::PowerLoss, WARM_UP));
            assert!(plan.faults.iter().all(|planned| planned.until <= plan.fault_time));
        }
        assert_eq!(Plan::draw(1, 3, 100, Duration::from_secs(60), &[Kind::Members]).faults.len(), 1);
        assert!(Plan::draw(1, 3, 100, Duration::from_secs(60), &[]).faults.is_empty());
    }

    #[test]
    fn removing_unavailable_kinds_keeps_the_other_faults_and_the_command() {
        let fault_time = Duration::from_secs(60);
        let plan = Plan::draw(7, 3, 100, fault_time, &[Kind::Kill, Kind::Single, Kind::Freeze]);
        let part = plan.clone().without(&BTreeMap::from([(Kind::Single, "no root".to_owned())]));
        let left = plan.faults.iter().filter(|planned| planned.fault.kind != Kind::Single);
        assert!(part.faults.len() < plan.faults.len() && left.eq(&part.faults));
        let command = "chaos --seed 7 --nodes 3 --for 60000ms --rate 100";
        assert_eq!(part.args().join(" "), format!("{command} --only kill,single,freeze"));
        assert_eq!(Plan::draw(7, 3, 100, fault_time, &Kind::ALL).args().join(" "), command);
    }

    #[test]
    fn names_are_those_of_the_command_line() {
        use clap::ValueEnum;
        for kind in Kind::ALL.into_iter().chain([Kind::Damage, Kind::Certificates, Kind::Replace]) {
            assert_eq!(Kind::from_str(&kind.name(), false), Ok(kind));
        }
    }
}
