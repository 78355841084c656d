//! Runs fixed seeds through the `wharf sim` command. `.ci/soak` tries new ones.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::path::Path;
use std::time::Duration;

use parking_lot::Mutex;
use wharf_testkit::report::{Report, Verdict};
use wharf_testkit::sim::seeds::{Seed, run_all};

use crate::coverage::{Covered, assert_covers};

/// Together they inject every kind of fault. In seed 4, a leader once redialled a dead follower in a busy loop.
const PLAIN_SEEDS: [u64; 17] = [1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16, 38];
/// How many of those run twice.
const REPEATED: usize = 3;
/// In seed 1, a waiting client once hung on a connection to a removed node.
const MEMBERS_SEEDS: [u64; 5] = [1, 2, 3, 4, 5];
/// Together they take every step in `INCIDENT_STEPS`.
const INCIDENT_SEEDS: [u64; 15] = [1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15];
const REPLACEMENT_SEEDS: [u64; 2] = [1, 2];
/// The plans of these seeds have every kind of fault, and replacements for fixed seeds come from them.
const CANDIDATES: RangeInclusive<u64> = 1..=1_000;

/// The options of a run, without its seed.
const PLAIN: Seed = Seed { seed: 0, fault_time: Duration::from_secs(20), only: None, members: false, incident: false };
const MEMBERS: Seed = Seed { members: true, ..PLAIN };
const INCIDENT: Seed = Seed { incident: true, ..PLAIN };
const REPLACEMENT: Seed = Seed { members: true, incident: true, ..PLAIN };

const INCIDENT_STEPS: [&str; 17] = [
    "wiped_first_node",
    "replace",
    "remove_and_add",
    "predecessor_membership",
    "clone",
    "clone_with_same_address",
    "roll_back_leader",
    "roll_back_follower",
    "flip_entry",
    "flip_vote",
    "flip_segment_head",
    "delete_segment",
    "delete_snapshots",
    "delete_identity",
    "snapshot_during_truncation",
    "move_all",
    "move_majority",
];

fn reports(seeds: impl IntoIterator<Item = u64>, options: &Seed) -> Vec<Report> {
    let seeds: Vec<Seed> = seeds.into_iter().map(|seed| Seed { seed, ..options.clone() }).collect();
    let reports = Mutex::new(Vec::new());
    let jobs = std::thread::available_parallelism().map_or(1, usize::from);
    run_all(Path::new(env!("CARGO_BIN_EXE_wharf-testkit")), &seeds, jobs, |seed, report| {
        reports.lock().push(report.map_err(|error| format!("{error:#}; again: {}", seed.again())));
    });
    let mut reports: Vec<Report> =
        reports.into_inner().into_iter().map(|report| report.unwrap_or_else(|error| panic!("{error}"))).collect();
    reports.sort_by_key(|report| report.seed);
    reports
}

fn covered(reports: &[Report]) -> Covered {
    reports.iter().flat_map(|report| report.faults.keys().cloned()).collect()
}

fn planned_faults(seed: u64) -> BTreeSet<&'static str> {
    Seed { seed, ..PLAIN }.plan().faults.iter().map(|planned| planned.fault.name()).collect()
}

/// Asserts that no run failed or was undecided, and that at most a fifth missed a fault. Prints how to repeat those runs.
fn assert_pass(reports: &[Report], options: &Seed) {
    let failed: Vec<&Report> =
        reports.iter().filter(|report| report.verdict == Verdict::Fail || report.undecided > 0).collect();
    let missed: Vec<&Report> = reports.iter().filter(|report| !report.missed.is_empty()).collect();
    let again = |report: &&Report| Seed { seed: report.seed, ..options.clone() }.again();
    for report in &failed {
        println!("{report:#?}\nagain: {0}\nwith the fewest faults: {0} --shrink\n", again(report));
    }
    for report in &missed {
        println!("{:?}\nagain: {}\n", report.missed, again(report));
    }
    assert!(failed.is_empty() && missed.len() <= reports.len().div_ceil(5), "see the commands above");
    let idle = reports.iter().find(|report| report.confirmed < 100);
    assert_eq!(idle, None, "a run confirmed too few packages to be meaningful");
}

/// The only whole-cluster seeds that every change runs. They are short, because the default tier is not optimized.
#[test]
fn a_few_short_seeds_pass() {
    let short = Seed { fault_time: Duration::from_secs(8), ..PLAIN };
    assert_pass(&reports(1..5, &short), &short);
}

#[test]
#[ignore = "slow"]
fn fixed_seeds_cover_every_fault_and_are_deterministic() {
    let first = reports(PLAIN_SEEDS, &PLAIN);
    assert_pass(&first, &PLAIN);
    let kinds: BTreeSet<&str> = CANDIDATES.flat_map(planned_faults).collect();
    let candidates =
        |kind| CANDIDATES.filter(move |seed| !PLAIN_SEEDS.contains(seed) && planned_faults(*seed).contains(kind));
    assert_covers(&covered(&first), kinds, candidates, |seed| covered(&reports([seed], &PLAIN)));
    assert!(first.iter().any(|report| report.snapshots_installed > 0), "no node installed a snapshot");
    assert!(first.iter().any(|report| report.snapshot_parts > 0), "no snapshot had parts");
    assert!(first.iter().any(|report| report.payload_files > 0), "no payload moved to disk");

    let repeated = &first[..REPEATED];
    let second = reports(repeated.iter().map(|report| report.seed), &PLAIN);
    assert_eq!(repeated, second, "the same seed gave a different report");
    assert_ne!(first[0].digest, first[1].digest, "the seed has no effect");
}

#[test]
#[ignore = "slow"]
fn seeds_with_membership_changes_pass() {
    assert_pass(&reports(MEMBERS_SEEDS, &MEMBERS), &MEMBERS);
}

#[test]
#[ignore = "slow"]
fn the_cluster_recovers_from_incidents() {
    let fixed = reports(INCIDENT_SEEDS, &INCIDENT);
    assert_pass(&fixed, &INCIDENT);
    let candidates = |_| CANDIDATES.filter(|seed| !INCIDENT_SEEDS.contains(seed));
    assert_covers(&covered(&fixed), INCIDENT_STEPS, candidates, |seed| covered(&reports([seed], &INCIDENT)));
}

/// In this seed a leader finds a log segment missing while it is cut off, and steps down before its purge has run.
#[test]
#[ignore = "slow"]
fn a_repair_continues_after_the_leader_steps_down() {
    assert_pass(&reports([242_287_048_280_072], &INCIDENT), &INCIDENT);
}

#[test]
#[ignore = "slow"]
fn a_node_is_replaced_while_members_change() {
    assert_pass(&reports(REPLACEMENT_SEEDS, &REPLACEMENT), &REPLACEMENT);
}

/// In this seed all other nodes are down, so the full-disk fault targets a wiped node just before its first start.
#[test]
#[ignore = "slow"]
fn a_disk_is_not_filled_before_its_node_has_a_directory() {
    let report = reports([35_022_160_932_175], &PLAIN).remove(0);
    assert_ne!(report.verdict, Verdict::Fail, "{report:#?}");
    assert!(report.faults.contains_key("full_disk"), "{report:#?}");
}
