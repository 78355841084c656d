//! Replays recorded logs. Nodes of different releases apply the same log, so each must reach the recorded states.
//!
//! `tests/fixtures/logs/vN.zst` holds random runs under machine version N, with the state hash after each entry. `vN-scheduling.zst` adds
//! scheduling, tokens and a tight memory budget. `WHARF_BLESS=1 cargo test --test machine logs` writes both for the current version if they
//! are missing. It never overwrites one, and never records a released version again.
//!
//! `tests/compat/COMMIT/log.zst` is the log of a real node of that release, which `tests/compat/record` has filled.

mod pressure;

use std::path::{Path, PathBuf};

use prost::Message;
use wharf_machine::command::Batch;
use wharf_machine::{Machine, Meta, version};

use crate::{random, scheduling};

type Log = Vec<(Meta, Option<Batch>)>;

/// The oldest version with recorded logs.
const FIRST: u32 = 4;
/// The version of the last release. Its rules are final, so a log of it that no longer replays is a bug in the machine.
const RELEASED: u32 = 10;
const SEEDS: u64 = 4;
const STEPS: usize = 400;

#[derive(Message)]
struct Logs {
    /// Each log begins at index 1.
    #[prost(message, repeated, tag = "1")]
    entries: Vec<Entry>,
}

#[derive(Message)]
struct Entry {
    #[prost(uint64, tag = "1")]
    index: u64,
    #[prost(uint64, tag = "2")]
    term: u64,
    /// `None` for an entry without commands.
    #[prost(message, tag = "3")]
    batch: Option<Batch>,
    /// A prefix of the state hash. In a node's log, it is empty unless the node hashed its state at this entry.
    #[prost(string, tag = "4")]
    state: String,
}

impl Entry {
    /// Applies the entry and returns the hash prefix to compare with `state`.
    fn apply(&self, machine: &mut Machine) -> String {
        if self.index == 1 {
            *machine = Machine::new();
        }
        let meta = Meta { index: self.index, term: self.term };
        match &self.batch {
            Some(batch) => drop(machine.apply(meta, batch).expect("apply the batch")),
            None => machine.skip(meta),
        }
        machine.freeze().hash()[..8].to_owned()
    }
}

fn path(version: u32, suffix: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../../tests/fixtures/logs/v{version}{suffix}.zst"))
}

fn record(runs: fn(u64) -> Log) -> Vec<u8> {
    let mut machine = Machine::new();
    let entries = (0..SEEDS).flat_map(runs).map(|(Meta { index, term }, batch)| {
        let entry = Entry { index, term, batch, state: String::new() };
        Entry { state: entry.apply(&mut machine), ..entry }
    });
    zstd::encode_all(&Logs { entries: entries.collect() }.encode_to_vec()[..], 19).expect("compress the log")
}

fn read(path: &Path) -> Vec<Entry> {
    let stored = std::fs::read(path).unwrap_or_else(|error| {
        panic!("{}: {error}; restore a released log from git, or record a new one with WHARF_BLESS=1", path.display())
    });
    Logs::decode(&zstd::decode_all(&stored[..]).expect("decompress the log")[..]).expect("decode the log").entries
}

/// Replays the log of every version since `first`. With `WHARF_BLESS`, `runs` provides a missing one for the current version.
fn replay(suffix: &str, first: u32, runs: fn(u64) -> Log) {
    let current = path(version::CURRENT, suffix);
    if std::env::var("WHARF_BLESS").is_ok() && !current.exists() {
        let is_released = (FIRST..=RELEASED).contains(&version::CURRENT);
        assert!(!is_released, "{} is released: restore it from git, and raise the machine version", current.display());
        std::fs::write(current, record(runs)).expect("write the file");
    }
    for version in first..=version::CURRENT {
        let entries = read(&path(version, suffix));
        assert!(entries.len() > STEPS);
        let mut machine = Machine::new();
        for entry in &entries {
            assert_eq!(
                entry.apply(&mut machine),
                entry.state,
                "the behaviour of version {version} changed; gate it on a new version: {entry:?}"
            );
        }
    }
}

#[test]
fn a_recorded_log_replays_to_the_same_states() {
    replay("", FIRST, |seed| random::log(seed, STEPS));
}

#[test]
fn a_recorded_log_with_scheduling_tokens_and_a_tight_budget_replays_to_the_same_states() {
    replay("-scheduling", version::SCHEDULING, |seed| {
        let log = scheduling::log(seed);
        [log.clone(), pressure::rerun(log)].concat()
    });
}

fn replay_release(commit: &str, version: u32) {
    let entries = read(&Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../../tests/compat/{commit}/log.zst")));
    assert!(entries.iter().filter(|entry| !entry.state.is_empty()).count() > 20);
    let mut machine = Machine::new();
    for entry in &entries {
        let state = entry.apply(&mut machine);
        if !entry.state.is_empty() {
            assert_eq!(state, entry.state, "the state differs from that of release {commit} at entry {}", entry.index);
        }
    }
    assert_eq!(machine.version(), version);
}

#[test]
fn a_released_log_with_steps_signals_and_quotas_replays_to_the_same_states() {
    replay_release("ce2ef09", 6);
}

#[test]
fn a_released_log_with_parked_packages_mailboxes_and_redriven_jobs_replays_to_the_same_states() {
    replay_release("46a4d3fb", 7);
}

#[test]
fn a_released_log_with_rollbacks_and_presumed_claims_replays_to_the_same_states() {
    replay_release("9ef1e450", 8);
}

#[test]
fn a_released_log_with_families_and_recorded_details_replays_to_the_same_states() {
    replay_release("04f35d54", 9);
}

#[test]
fn a_released_log_with_cancelled_families_and_declarations_replays_to_the_same_states() {
    replay_release("20fd5e06", 10);
}
