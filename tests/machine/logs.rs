//! Members of different programs apply one log: it must lead each to the states that it led an earlier one to.
//!
//! `tests/fixtures/logs/vN.zst` holds random runs under machine version N, each entry with the hash of the state behind it.
//! `WHARF_BLESS=1 cargo test --test machine logs` writes that of the current version if it is missing, never one that is there.

use std::path::{Path, PathBuf};

use prost::Message;
use wharf_machine::command::Batch;
use wharf_machine::{Machine, Meta, version};

use crate::random;

/// The first version of which logs were kept.
const FIRST: u32 = 4;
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
    /// None: an entry without commands.
    #[prost(message, tag = "3")]
    batch: Option<Batch>,
    /// The beginning of the state's hash.
    #[prost(string, tag = "4")]
    state: String,
}

impl Entry {
    /// What `state` is to hold.
    fn apply(&self, machine: &mut Machine) -> String {
        if self.index == 1 {
            *machine = Machine::new();
        }
        let meta = Meta { index: self.index, term: self.term };
        match &self.batch {
            Some(batch) => drop(machine.apply(meta, batch).expect("the machine goes on")),
            None => machine.skip(meta),
        }
        machine.freeze().hash()[..8].to_owned()
    }
}

fn path(version: u32) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../../tests/fixtures/logs/v{version}.zst"))
}

fn record() -> Vec<u8> {
    let mut machine = Machine::new();
    let entries = (0..SEEDS).flat_map(|seed| random::log(seed, STEPS)).map(|(Meta { index, term }, batch)| {
        let entry = Entry { index, term, batch, state: String::new() };
        Entry { state: entry.apply(&mut machine), ..entry }
    });
    zstd::encode_all(&Logs { entries: entries.collect() }.encode_to_vec()[..], 19).expect("it is in memory")
}

#[test]
fn a_stored_log_gives_the_same_states_for_ever() {
    if std::env::var("WHARF_BLESS").is_ok() && !path(version::CURRENT).exists() {
        std::fs::write(path(version::CURRENT), record()).expect("the fixtures' folder is writable");
    }
    for version in FIRST..=version::CURRENT {
        let stored = std::fs::read(path(version)).expect("`WHARF_BLESS=1 cargo test --test machine logs` writes it");
        let logs = Logs::decode(&zstd::decode_all(&stored[..]).expect("it is whole")[..]).expect("it decodes");
        assert!(logs.entries.len() > STEPS);
        let mut machine = Machine::new();
        for entry in &logs.entries {
            assert_eq!(
                entry.apply(&mut machine),
                entry.state,
                "other rules need another version than {version}: {entry:?}"
            );
        }
    }
}
