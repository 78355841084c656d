//! The ledger files of `wharf demo`. Each worker appends a JSON line to its own file for every event of a lease, and the
//! final report is checked against them.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io::Write;
use std::path::Path;

use anyhow::Context;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    pub id: String,
    pub fence: u64,
    #[serde(flatten)]
    pub what: LeaseEvent,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "what", rename_all = "snake_case")]
pub enum LeaseEvent {
    Delivered,
    /// The handler started.
    Started,
    /// The handler finished, whether or not the cluster later accepts the completion.
    Executed,
    /// The cluster accepted the completion.
    Completed,
    /// The cluster accepted a failure.
    Failed,
    /// The cluster accepted a release.
    Released,
    /// The lease expired or was revoked.
    Lost,
    /// The cluster refused a completion.
    Refused {
        reason: String,
    },
}

/// Appends to a worker's file. Each entry is a single unbuffered write, so SIGKILL loses no written entry.
pub struct LedgerWriter(Mutex<File>);

impl LedgerWriter {
    pub fn open(path: &Path) -> anyhow::Result<Self> {
        let file = OpenOptions::new().create(true).append(true).open(path);
        Ok(Self(Mutex::new(file.with_context(|| format!("cannot write {}", path.display()))?)))
    }

    /// Panics if the file cannot be written, because the run could not be verified.
    pub fn write(&self, id: &str, fence: u64, what: LeaseEvent) {
        let entry = Entry { id: id.to_owned(), fence, what };
        let mut line = serde_json::to_vec(&entry).expect("an entry is plain data");
        line.push(b'\n');
        self.0.lock().write_all(&line).expect("the worker's file can be written");
    }
}

/// Whether the demo killed a worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    Survived,
    Killed,
}

/// The entries of all workers, by package id and fence.
#[derive(Debug, Default)]
pub struct Ledger {
    pub packages: BTreeMap<String, BTreeMap<u64, Lease>>,
    pub refused: u64,
}

/// What is known of one lease.
#[derive(Debug, Default)]
pub struct Lease {
    pub started: bool,
    pub executed: bool,
    /// Completions that the cluster accepted: 0 or 1.
    pub completed: u32,
    pub failed: bool,
    pub released: bool,
    pub lost: bool,
    pub holder_killed: bool,
}

impl Lease {
    /// Whether the handler has started and not finished.
    pub fn is_running(&self) -> bool {
        self.started && !self.executed && !self.lost
    }
}

impl Ledger {
    /// Reads a worker's file.
    pub fn read(&mut self, path: &Path, fate: Fate) -> anyhow::Result<()> {
        let text = std::fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
        let mut lines = text.lines().enumerate().peekable();
        while let Some((number, line)) = lines.next() {
            match serde_json::from_str(line) {
                Ok(entry) => self.enter(entry, fate),
                // The worker was killed in the middle of its last write.
                Err(_) if fate == Fate::Killed && lines.peek().is_none() => {}
                Err(error) => anyhow::bail!("{} line {}: {error}", path.display(), number + 1),
            }
        }
        Ok(())
    }

    pub fn enter(&mut self, entry: Entry, fate: Fate) {
        let lease = self.packages.entry(entry.id).or_default().entry(entry.fence).or_default();
        lease.holder_killed |= fate == Fate::Killed;
        match entry.what {
            LeaseEvent::Delivered => {}
            LeaseEvent::Started => lease.started = true,
            LeaseEvent::Executed => lease.executed = true,
            LeaseEvent::Completed => lease.completed += 1,
            LeaseEvent::Failed => lease.failed = true,
            LeaseEvent::Released => lease.released = true,
            LeaseEvent::Lost => lease.lost = true,
            LeaseEvent::Refused { .. } => self.refused += 1,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_round_trip() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("w1");
        let ledger = LedgerWriter::open(&path).unwrap();
        ledger.write("a", 7, LeaseEvent::Started);
        ledger.write("a", 7, LeaseEvent::Refused { reason: "LEASE_LOST".into() });
        ledger.write("a", 9, LeaseEvent::Completed);
        let mut ledger = Ledger::default();
        ledger.read(&path, Fate::Survived).unwrap();
        assert!(ledger.packages["a"][&7].started);
        assert_eq!((ledger.packages["a"][&9].completed, ledger.refused), (1, 1));

        // Only a killed worker may leave half a line.
        std::fs::write(&path, "{\"id\":\"a\",\"fence\":7,\"what\":\"started\"}\n{\"id\":").unwrap();
        assert!(Ledger::default().read(&path, Fate::Survived).is_err());
        Ledger::default().read(&path, Fate::Killed).unwrap();
    }
}
