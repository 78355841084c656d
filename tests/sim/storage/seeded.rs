//! Runs in which a seed selects the cluster, its disks, the backlog and a sequence of faults.

use wharf_base::types::limits::DISK_RESERVE_BYTES;
use wharf_testkit::rng::Rng;

use super::cluster::{Cluster, MIB, PATIENCE};
use super::faults::Interruption;
use super::workload::{BACKLOG, PACKAGES_PER_MIB};
use crate::coverage::{Covered, assert_covers};
use crate::subprocess;

const TEST: &str = "storage::seeded::backlogs_survive_combined_faults";
/// Together they cover `SITUATIONS`.
const SEEDS: [u64; 7] = [7, 9, 26, 35, 43, 69, 84];
const SITUATIONS: [&str; 20] = [
    "Large disks on 1 nodes",
    "Tight disks on 1 nodes",
    "Large disks on 3 nodes",
    "Tight disks on 3 nodes",
    "SmallFollower disks on 3 nodes",
    "PowerLoss",
    "CorruptSnapshot",
    "Absence { replace_backlog: false }",
    "Absence { replace_backlog: true }",
    "SlowTransfer",
    "InterruptedTransfer(Cut)",
    "InterruptedTransfer(FollowerCrash)",
    "InterruptedTransfer(LeaderChange)",
    "Damage { delete: false, second: PowerLoss }",
    "Damage { delete: false, second: Absence }",
    "Damage { delete: false, second: CorruptSnapshot }",
    "Damage { delete: true, second: PowerLoss }",
    "Damage { delete: true, second: Absence }",
    "Damage { delete: true, second: CorruptSnapshot }",
    "power loss on a full disk",
];
const FAULTS_PER_RUN: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Disks {
    Large,
    /// Equal disks. The run ends by filling them up to the reserve.
    Tight,
    /// The backlog takes over half of one follower's disk. The run ends by filling that disk completely.
    SmallFollower,
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    /// All nodes lose power during writes.
    PowerLoss,
    /// A node restarts with a corrupt snapshot after compaction.
    CorruptSnapshot,
    /// A follower is down until it needs a snapshot.
    Absence {
        replace_backlog: bool,
    },
    SlowTransfer,
    InterruptedTransfer(Interruption),
    /// Payloads are damaged on all nodes but one, and that one has a second fault.
    Damage {
        delete: bool,
        second: Second,
    },
}

#[derive(Clone, Copy, Debug)]
enum Second {
    PowerLoss,
    Absence,
    CorruptSnapshot,
}

fn pick<T: Copy>(rng: &mut Rng, choices: &[T]) -> T {
    choices[rng.below(choices.len() as u64) as usize]
}

fn draw_fault(rng: &mut Rng, nodes: u64) -> Fault {
    use Interruption::{Cut, FollowerCrash, LeaderChange};
    match rng.below(if nodes == 1 { 2 } else { 10 }) {
        0 => Fault::PowerLoss,
        1 => Fault::CorruptSnapshot,
        2 | 3 => Fault::Absence { replace_backlog: rng.coin() },
        4 => Fault::SlowTransfer,
        5 | 6 => Fault::InterruptedTransfer(pick(rng, &[Cut, FollowerCrash, LeaderChange])),
        _ => Fault::Damage {
            delete: rng.coin(),
            second: pick(rng, &[Second::PowerLoss, Second::Absence, Second::CorruptSnapshot]),
        },
    }
}

fn inject(cluster: &mut Cluster, fault: Fault, node: u64, disks: Disks) {
    let live = cluster.workload().live().len() as u64;
    match fault {
        Fault::PowerLoss => {
            let _writer = cluster.spawn(async |load| tokio::join!(load.submit(&[BACKLOG], 2), load.publish(16)));
            let delay = cluster.rng.below(50);
            cluster.advance_ms(delay);
            cluster.power_cycle(&cluster.nodes());
        }
        Fault::CorruptSnapshot => {
            compact(cluster, disks);
            cluster.restart_with_corrupt_snapshot(node);
        }
        Fault::Absence { replace_backlog } => {
            cluster.leave_behind(node, |cluster| {
                if replace_backlog {
                    cluster.run(async move |load| load.consume(live * 9 / 10, false).await);
                    cluster.submit(8);
                }
            });
            cluster.power_on(&[node]);
        }
        Fault::SlowTransfer => {
            let mib = if disks == Disks::Large { 48 } else { 2 };
            cluster.leave_behind(node, |cluster| cluster.submit(mib));
            cluster.return_on_slow_link(node);
            cluster.run(async move |load| load.consume(mib * PACKAGES_PER_MIB, false).await);
        }
        Fault::InterruptedTransfer(interruption) => {
            cluster.leave_behind(node, |cluster| cluster.submit(4));
            let bytes = MIB / 2 + cluster.rng.below(3 * MIB);
            cluster.interrupt_transfer(node, bytes, interruption);
        }
        Fault::Damage { delete, second } => damage(cluster, node, delete, second, disks),
    }
}

fn compact(cluster: &mut Cluster, disks: Disks) {
    // A nearly full disk is compacted with less garbage.
    cluster.churn(if disks == Disks::SmallFollower { 6 } else { 32 });
    cluster.check_recovers();
}

fn damage(cluster: &mut Cluster, intact: u64, delete: bool, second: Second, disks: Disks) {
    match second {
        Second::PowerLoss => cluster.power_off(&[intact]),
        Second::Absence => {
            cluster.leave_behind(intact, |cluster| cluster.run(async |load| load.consume(8, true).await))
        }
        Second::CorruptSnapshot => compact(cluster, disks),
    }
    assert!(cluster.missing(&[intact]).is_empty(), "node {intact} lacks payloads before the others are damaged");
    let others = cluster.others(intact);
    if delete {
        cluster.power_off(&others);
        others.iter().for_each(|node| cluster.delete_payload_files(*node));
    } else {
        let ids = cluster.workload().live().into_iter().step_by(7).collect();
        others.iter().for_each(|node| cluster.flip_payloads(*node, &ids));
    }
    match second {
        Second::PowerLoss | Second::Absence => cluster.power_on(&[intact]),
        Second::CorruptSnapshot => cluster.restart_with_corrupt_snapshot(intact),
    }
    if delete {
        cluster.power_on(&others);
    }
}

fn run(seed: u64) -> Covered {
    use Disks::{Large, SmallFollower, Tight};
    let mut rng = Rng::new(seed);
    let (nodes, disks) = pick(
        &mut rng,
        &[(1, Large), (1, Tight), (3, Large), (3, Large), (3, Tight), (3, SmallFollower), (3, SmallFollower)],
    );
    let backlog_mib = if disks == SmallFollower { 26 } else { 2 } + rng.below(6);
    eprintln!("seed {seed}: {nodes} nodes, {disks:?} disks, a backlog of {backlog_mib} MiB");
    let mut covered = Covered::from([format!("{disks:?} disks on {nodes} nodes")]);

    let mut cluster = Cluster::start(seed, nodes);
    let small = (disks == SmallFollower).then(|| cluster.follower());
    for node in cluster.nodes() {
        let capacity = DISK_RESERVE_BYTES + if disks == Tight { 128 * MIB } else { 2_048 * MIB };
        cluster.disk(node).set_capacity(Some(capacity));
    }
    cluster.submit(backlog_mib);
    if let Some(node) = small {
        cluster.trim_logs();
        cluster.leave_free(node, 24);
    }
    for _ in 0..FAULTS_PER_RUN {
        let (publishes, dead_letters) = (rng.below(8), rng.below(8));
        cluster.run(async move |load| tokio::join!(load.publish(publishes), load.consume(dead_letters, true)));
        cluster.check_recovers();
        let (fault, node) = (draw_fault(&mut rng, nodes), small.unwrap_or(1 + rng.below(nodes)));
        if small.is_some() {
            cluster.trim_logs();
        }
        if cluster.free_bytes(node) < 14 * MIB {
            eprintln!("node {node} has no space for what another fault would write");
            break;
        }
        eprintln!("{:?}: {fault:?} on node {node}", cluster.sim.elapsed());
        inject(&mut cluster, fault, node, disks);
        covered.insert(format!("{fault:?}"));
        cluster.check_recovers();
    }

    let (power_loss, pipeline) = (rng.coin(), rng.below(4) > 0);
    eprintln!("{:?}: fill and drain, power loss: {power_loss}, pipeline: {pipeline}", cluster.sim.elapsed());
    if let Some(node) = small {
        cluster.submit(cluster.free_bytes(node) / MIB + 16);
    } else if disks == Tight {
        cluster.run(async |load| load.fill().await);
    }
    if power_loss {
        cluster.power_cycle(&cluster.nodes());
        if disks == Tight {
            covered.insert("power loss on a full disk".into());
            // A restart frees some space, and the drain must start without any.
            cluster.run(async |load| load.fill().await);
        }
    }
    cluster.check_drains(pipeline);
    cluster.until("submits are accepted again", PATIENCE, |cluster| {
        cluster.run(async |load| load.submit(&[BACKLOG], 1).await.is_ok())
    });
    covered
}

/// Each seed runs in its own process, which makes it repeatable.
#[test]
#[ignore = "slow"]
fn backlogs_survive_combined_faults() {
    let chosen = subprocess::chosen_seed();
    if subprocess::run_if_child(|| run(chosen.expect("the parent sets it"))) {
        return;
    }
    let run = |seed| subprocess::run_one::<Covered>(TEST, seed);
    let candidates = |_| (1..).filter(|seed| !SEEDS.contains(seed));
    match chosen {
        Some(seed) => drop(run(seed)),
        None => assert_covers(&SEEDS.into_iter().flat_map(run).collect(), SITUATIONS, candidates, run),
    }
}
