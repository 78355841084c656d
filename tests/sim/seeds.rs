//! Runs fixed and new seeds through the `wharf sim` command.

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;

use parking_lot::Mutex;
use wharf_testkit::report::{Report, Verdict};
use wharf_testkit::sim::incidents::SCENARIOS;
use wharf_testkit::sim::seeds::{Seed, run_all};

/// How many seeds run.
struct Tier {
    /// Fixed seeds, so that a failure comes from a change.
    fixed: Range<u64>,
    /// Seeds that change with the sources. For more, run `wharf sim --seeds 500`.
    fresh: u64,
    /// How many of the fixed seeds run twice.
    twice: usize,
    /// Fixed and fresh seeds with membership changes.
    members: (u64, u64),
    /// Fixed and fresh seeds with an incident.
    incidents: (u64, u64),
    /// Seeds with membership changes and a replacement.
    replacements: u64,
}

const QUICK: Tier = Tier { fixed: 1..7, fresh: 1, twice: 1, members: (1, 1), incidents: (3, 1), replacements: 1 };
const FULL: Tier = Tier {
    fixed: 1..101,
    fresh: 20,
    twice: 20,
    members: (20, 5),
    incidents: (4 * SCENARIOS, SCENARIOS),
    replacements: 5,
};

pub fn is_full() -> bool {
    std::env::var_os("WHARF_FULL").is_some()
}

fn tier() -> Tier {
    if is_full() { FULL } else { QUICK }
}

const KINDS: usize = 23;
/// Seeds that found bugs and must stay among the fixed ones, with whether they have membership changes. In seed 4, a leader
/// redials a dead follower in a busy loop. In seed 1, a waiting client hangs on a connection to a removed node.
const REGRESSION_SEEDS: [(u64, bool); 2] = [(4, false), (1, true)];

/// The options of a run, without its seed.
const PLAIN: Seed = Seed { seed: 0, fault_time: Duration::from_secs(20), only: None, members: false, incident: false };
const MEMBERS: Seed = Seed { members: true, ..PLAIN };
const INCIDENT: Seed = Seed { incident: true, ..PLAIN };
const REPLACEMENT: Seed = Seed { members: true, incident: true, ..PLAIN };

/// The fixed seeds of the full tier cover these steps of incidents.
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

fn reports(seeds: impl Iterator<Item = u64>, options: &Seed) -> Vec<Report> {
    let seeds: Vec<Seed> = seeds.map(|seed| Seed { seed, ..options.clone() }).collect();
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

/// Asserts that the runs together cover every kind of fault, snapshot transfers and payloads on disk.
fn assert_coverage(reports: &[Report]) {
    let landed: BTreeSet<&String> = reports.iter().flat_map(|report| report.faults.keys()).collect();
    assert_eq!(landed.len(), KINDS, "{landed:?}");
    assert!(reports.iter().any(|report| report.snapshots_installed > 0), "no node installed a snapshot");
    assert!(reports.iter().any(|report| report.snapshot_parts > 0), "no snapshot had parts");
    assert!(reports.iter().any(|report| report.payload_files > 0), "no payload moved to disk");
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
fn fixed_seeds_pass_and_are_deterministic() {
    let is_fixed =
        |(seed, members): &(u64, bool)| if *members { *seed <= tier().members.0 } else { tier().fixed.contains(seed) };
    assert!(REGRESSION_SEEDS.iter().all(is_fixed));
    let first = reports(tier().fixed, &PLAIN);
    assert_pass(&first, &PLAIN);
    if is_full() {
        assert_coverage(&first);
    }
    let second = reports(tier().fixed.take(tier().twice), &PLAIN);
    for (first, second) in first.iter().zip(&second) {
        assert_eq!(first, second, "the same seed gave a different report");
    }
    assert_ne!(first[0].digest, first[1].digest, "the seed has no effect");
}

#[test]
#[ignore = "slow"]
fn fresh_seeds_pass() {
    assert_pass(&reports(fresh(tier().fresh), &PLAIN), &PLAIN);
}

#[test]
#[ignore = "slow"]
fn seeds_with_membership_changes_pass() {
    let (fixed, new) = tier().members;
    assert_pass(&reports((1..=fixed).chain(fresh(new)), &MEMBERS), &MEMBERS);
}

#[test]
#[ignore = "slow"]
fn the_cluster_recovers_from_incidents() {
    let (fixed, new) = tier().incidents;
    let reports = reports((1..=fixed).chain(fresh(new)), &INCIDENT);
    assert_pass(&reports, &INCIDENT);
    let is_missing = |step: &&str| reports.iter().all(|report| !report.faults.contains_key(*step));
    let missing: Vec<_> = INCIDENT_STEPS.into_iter().filter(is_missing).collect();
    assert!(!is_full() || missing.is_empty(), "no seed covered {missing:?}");
}

/// In this seed a leader finds a log segment missing while it is cut off, and steps down before its purge has run.
#[test]
#[ignore = "slow"]
fn a_repair_continues_after_the_leader_steps_down() {
    assert_pass(&reports([242_287_048_280_072].into_iter(), &INCIDENT), &INCIDENT);
}

#[test]
#[ignore = "slow"]
fn a_node_is_replaced_while_members_change() {
    assert_pass(&reports(1..=tier().replacements, &REPLACEMENT), &REPLACEMENT);
}

/// Seeds derived from a hash of the sources. Every change gets new ones, but a commit that passed once cannot fail later by
/// chance.
fn fresh(count: u64) -> Range<u64> {
    let mut sources = blake3::Hasher::new();
    hash_sources(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../../src"), &mut sources);
    let digest = sources.finalize();
    let from = u64::from_le_bytes(*digest.as_bytes().first_chunk().expect("a hash has 32 bytes")) >> 16;
    println!("seeds {from} to {}", from + count - 1);
    from..from + count
}

/// Hashes all files under a directory, in order.
fn hash_sources(folder: &Path, sources: &mut blake3::Hasher) {
    let entries = std::fs::read_dir(folder).expect("the directory exists");
    let mut paths: Vec<PathBuf> = entries.map(|entry| entry.expect("it can be read").path()).collect();
    paths.sort();
    for path in paths {
        if path.is_dir() {
            hash_sources(&path, sources);
        } else {
            sources.update(&std::fs::read(&path).expect("a source can be read"));
        }
    }
}

/// In this seed all other nodes are down, so the full-disk fault targets a wiped node just before its first start.
#[test]
#[ignore = "slow"]
fn a_disk_is_not_filled_before_its_node_has_a_directory() {
    let report = reports([35_022_160_932_175].into_iter(), &PLAIN).remove(0);
    assert_ne!(report.verdict, Verdict::Fail, "{report:#?}");
    assert!(report.faults.contains_key("full_disk"), "{report:#?}");
}
