//! The test harness around a [`Machine`]. It applies batches, checks the invariants after each, and keeps the log, so
//! that a test can verify at its end that the log replays to the same results.

use std::collections::BTreeMap;

use prost::Message as _;
use wharf_base::proto::internal::snapshot_record::Record;
use wharf_base::proto::internal::{PayloadLocation, SnapshotRecord};
use wharf_base::types::stored::{PayloadFile, StoredPayload};
use wharf_machine::command::{Batch, Command, Op};
use wharf_machine::payloads::Scan;
use wharf_machine::{Applied, Effect, Machine, Meta, version};

use crate::change_tracker::ChangeTracker;
use crate::fixtures::in_rows;

/// The number of snapshots from which the log is replayed.
const SNAPSHOTS: usize = 24;

/// A log entry, and the debug text of everything that applying it returned.
struct Entry {
    meta: Meta,
    /// `None` for an entry without commands (blank or membership).
    batch: Option<Vec<u8>>,
    output: String,
}

pub struct Harness {
    pub machine: Machine,
    /// The timestamps for the next batch.
    pub ticks: u64,
    pub wall: u64,
    pub term: u64,
    first_version: u32,
    log: Vec<Entry>,
    /// The session that got each fence, according to the effects.
    granted: BTreeMap<u64, String>,
    tracker: ChangeTracker,
}

/// The initial wall clock: 2026-01-01T00:00:00Z.
pub const WALL_BEGIN: u64 = 1_767_225_600_000;

impl Harness {
    pub fn new() -> Self {
        Self::at(1)
    }

    /// Starts with an empty machine at this version.
    pub fn at(first_version: u32) -> Self {
        Self {
            machine: machine_at(first_version),
            first_version,
            ticks: 0,
            wall: WALL_BEGIN,
            term: 1,
            log: Vec::new(),
            granted: BTreeMap::new(),
            tracker: ChangeTracker::default(),
        }
    }

    /// Applies one batch with the current timestamps. The error names the violated invariant.
    pub fn apply(&mut self, ops: Vec<Op>) -> Result<Applied, String> {
        let commands: Vec<Command> = ops.into_iter().map(|op| Command { op: Some(op) }).collect();
        let count = commands.len();
        let batch = Batch { min_version: 1, ticks: self.ticks, wall: self.wall, commands };
        let meta = Meta { index: self.log.len() as u64 + 1, term: self.term };
        // Round-trip through the stored encoding, as a node does.
        let bytes = batch.encode_to_vec();
        let batch = Batch::decode(bytes.as_slice()).map_err(|e| format!("batch does not decode: {e}"))?;
        let before = self.machine.summary().revision;
        let applied = self.machine.apply(meta, &batch).map_err(|e| format!("the machine halted: {e}"))?;
        self.log.push(Entry { meta, batch: Some(bytes), output: text(&applied) });

        let violations = self.machine.check();
        if !violations.is_empty() {
            return Err(format!("invariants broken at index {}:\n  {}", meta.index, violations.join("\n  ")));
        }
        if applied.outcomes.len() != count {
            return Err(format!("{count} commands, {} outcomes", applied.outcomes.len()));
        }
        let mut last = before;
        for outcome in &applied.outcomes {
            if outcome.revision < last {
                return Err(format!("the revision fell from {last} to {}", outcome.revision));
            }
            last = outcome.revision;
        }
        self.check_fences(&applied.effects)?;
        self.tracker.follow(&applied, &self.machine)?;
        Ok(applied)
    }

    /// Applies an entry without commands.
    pub fn skip(&mut self) {
        let meta = Meta { index: self.log.len() as u64 + 1, term: self.term };
        self.machine.skip(meta);
        self.log.push(Entry { meta, batch: None, output: String::new() });
    }

    /// Checks that new fences increase, and that a resent one goes to the session that holds it.
    fn check_fences(&mut self, effects: &[Effect]) -> Result<(), String> {
        let highest_before = self.granted.keys().next_back().copied().unwrap_or(0);
        for effect in effects {
            let Effect::Deliver { session, deliveries, .. } = effect else { continue };
            let mut last = 0;
            for delivery in deliveries {
                let fence = delivery.fence.0;
                if fence <= last {
                    return Err(format!("{session} gets fence {fence} after {last}: not oldest first"));
                }
                last = fence;
                match self.granted.get(&fence) {
                    Some(holder) if **holder == **session => {}
                    Some(holder) => return Err(format!("fence {fence} of {holder} is delivered to {session}")),
                    None if fence <= highest_before => {
                        return Err(format!("fence {fence} is granted after {highest_before}"));
                    }
                    None => {
                        self.granted.insert(fence, session.to_string());
                    }
                }
            }
        }
        Ok(())
    }

    /// The number of applied entries.
    pub fn steps(&self) -> usize {
        self.log.len()
    }

    /// All entries, with `None` for those without commands.
    pub fn log(&self) -> Vec<(Meta, Option<Batch>)> {
        let decode = |bytes: &Vec<u8>| Batch::decode(bytes.as_slice()).expect("decode the batch");
        self.log.iter().map(|entry| (entry.meta, entry.batch.as_ref().map(decode))).collect()
    }

    /// Describes where a replay from a snapshot first diverges from a replay from scratch.
    fn first_divergence(&self, at: usize, snapshot: &[u8]) -> String {
        let mut scratch = machine_at(self.first_version);
        for entry in &self.log[..at] {
            if let Err(why) = replay(&mut scratch, entry, "from scratch") {
                return why;
            }
        }
        let mut reader = snapshot;
        let Ok(mut restored) = Machine::restore(&mut reader) else { return "unreadable".into() };
        for entry in &self.log[at..] {
            let (first, second) = (replay(&mut scratch, entry, ""), replay(&mut restored, entry, ""));
            if let Err(why) = first.and(second) {
                return why;
            }
            let (left, right) = (snapshot_bytes(&scratch), snapshot_bytes(&restored));
            if left != right {
                let batch = entry.batch.as_ref().map(|bytes| Batch::decode(bytes.as_slice()));
                let (left, right) = (records(&left), records(&right));
                let place = left.iter().zip(&right).position(|(a, b)| a != b).unwrap_or(left.len().min(right.len()));
                return format!(
                    "\n  they diverge at index {}: {batch:?}\n  scratch  {:?}\n  restored {:?}",
                    entry.meta.index,
                    left.get(place),
                    right.get(place)
                );
            }
        }
        String::new()
    }

    /// Checks that a follower, which emits no deliveries or publications, has the same state and other output.
    fn check_without_deliveries(&self, end: &str) -> Result<(), String> {
        let (mut leader, mut follower) = (machine_at(self.first_version), machine_at(self.first_version));
        follower.deliver(false);
        follower.listen(false);
        for entry in &self.log {
            let (Some(mut expected), Some(output)) = (entry.apply(&mut leader)?, entry.apply(&mut follower)?) else {
                continue;
            };
            expected.effects.retain(|effect| !matches!(effect, Effect::Deliver { .. }));
            expected.publications.clear();
            let (expected, output) = (text(&expected), text(&output));
            if expected != output {
                return Err(format!("without deliveries: index {}\n  {output}\n  {expected}", entry.meta.index));
            }
        }
        if follower.freeze().hash() != end {
            return Err("without deliveries the log ends in another state".into());
        }
        Ok(())
    }

    /// Checks that moving every payload to disk at once changes no result, even across a snapshot restore.
    fn check_with_payloads_on_disk(&self, end: &str) -> Result<(), String> {
        let (mut machine, file) = (machine_at(self.first_version), PayloadFile::new(1, 0));
        for (at, entry) in self.log.iter().enumerate() {
            replay(&mut machine, entry, "with payloads on disk")?;
            let (mut scan, mut bytes, mut found) = (Scan::new(0..u64::MAX), usize::MAX, Vec::new());
            while machine.scan(&mut scan, &mut bytes, &mut found, |body| body.cached_bytes() > 0) {}
            for one in &found {
                let (len, crc) = (one.body.payload().len() as u32, crc32c::crc32c(one.body.payload()));
                machine
                    .relocate(one, StoredPayload::new(file.clone(), PayloadLocation { file: 1, offset: 7, len, crc }));
            }
            if machine.has_payload_files() && machine.cached_payload_bytes() > 0 {
                return Err(format!("index {}: a scan missed a payload", entry.meta.index));
            }
            if at == self.log.len() / 2 {
                let mut resolve = |at| StoredPayload::new(file.clone(), at);
                let restored =
                    Machine::restore_with(&mut &snapshot_bytes(&machine)[..], version::CURRENT, &mut resolve);
                machine = restored.map_err(|broken| broken.to_string())?;
            }
        }
        if machine.freeze().hash() != end
            || !machine.check().is_empty()
            || file.live() != machine.stored_payload_bytes()
        {
            return Err(format!("with payloads on disk the log ends in another state: {:?}", machine.check()));
        }
        Ok(())
    }

    /// Replays the log from scratch and from snapshots at many positions. Each replay must give the same snapshot
    /// bytes, results, effects and changes, and therefore the same assignments.
    pub fn check_replay(&self) -> Result<(), String> {
        self.check_replay_every(self.log.len().div_ceil(SNAPSHOTS).max(1))
    }

    /// The same with a snapshot every `every` entries.
    pub fn check_replay_every(&self, every: usize) -> Result<(), String> {
        let end = self.machine.freeze().hash();
        self.tracker.matches_snapshot(&snapshot_bytes(&self.machine))?;
        let mut scratch = machine_at(self.first_version);
        let mut snapshots = Vec::new();
        for (at, entry) in self.log.iter().enumerate() {
            if at % every == 0 {
                let frozen = scratch.freeze();
                let mut bytes = Vec::new();
                frozen.write(&mut bytes).map_err(|e| format!("snapshot at {at}: {e}"))?;
                snapshots.push((at, frozen.hash(), bytes));
            }
            replay(&mut scratch, entry, "from scratch")?;
        }
        if scratch.freeze().hash() != end {
            return Err("a replay from scratch ends in another state".into());
        }
        self.check_without_deliveries(&end)?;
        self.check_with_payloads_on_disk(&end)?;
        for (at, hash, bytes) in snapshots {
            let from = format!("from the snapshot before index {}", at + 1);
            let mut reader = bytes.as_slice();
            let mut machine = Machine::restore(&mut reader).map_err(|e| format!("{from}: {e}"))?;
            if machine.freeze().hash() != hash {
                return Err(format!("{from}: the restored state has another hash"));
            }
            let mut rewritten = Vec::new();
            machine.freeze().write(&mut rewritten).map_err(|e| format!("{from}: {e}"))?;
            if rewritten != bytes {
                return Err(format!("{from}: the restored state serializes to different bytes"));
            }
            for entry in &self.log[at..] {
                replay(&mut machine, entry, &from)?;
            }
            let violations = machine.check();
            if !violations.is_empty() {
                return Err(format!("{from}: invariants broken: {}", violations.join("; ")));
            }
            if machine.freeze().hash() != end {
                return Err(format!("{from}: the replay ends in another state{}", self.first_divergence(at, &bytes)));
            }
        }
        Ok(())
    }
}

/// A snapshot's records as text.
/// An empty machine, without the revision that a command to raise its version would take.
fn machine_at(version: u32) -> Machine {
    let empty = snapshot_bytes(&Machine::new());
    let mut rest = empty.as_slice();
    let mut first = SnapshotRecord::decode_length_delimited(&mut rest).expect("decode the first record");
    let Some(Record::Globals(globals)) = &mut first.record else { panic!("a snapshot begins with the globals") };
    globals.version = version;
    Machine::restore(&mut [&first.encode_length_delimited_to_vec(), rest].concat().as_slice()).expect("restore")
}

fn records(bytes: &[u8]) -> Vec<String> {
    let mut rest = bytes;
    let mut records = Vec::new();
    while !rest.is_empty() {
        match SnapshotRecord::decode_length_delimited(&mut rest) {
            Ok(record) => records.push(format!("{record:?}")),
            Err(error) => {
                records.push(error.to_string());
                break;
            }
        }
    }
    records
}

fn snapshot_bytes(machine: &Machine) -> Vec<u8> {
    let mut bytes = Vec::new();
    if let Err(error) = machine.freeze().write(&mut bytes) {
        return error.to_string().into_bytes();
    }
    bytes
}

impl Entry {
    /// Applies the entry to another machine. Returns `None` for an entry without commands.
    fn apply(&self, machine: &mut Machine) -> Result<Option<Applied>, String> {
        let Some(batch) = &self.batch else {
            machine.skip(self.meta);
            return Ok(None);
        };
        // It was first applied in its plain form, so this checks that the row format gives the same results.
        let mut batch = Batch::decode(batch.as_slice()).map_err(|e| e.to_string())?;
        batch.commands.iter_mut().for_each(|command| command.op = command.op.take().map(in_rows));
        let applied = machine.apply(self.meta, &batch).map_err(|e| format!("index {}: {e}", self.meta.index))?;
        Ok(Some(applied))
    }
}

fn replay(machine: &mut Machine, entry: &Entry, from: &str) -> Result<(), String> {
    let Some(applied) = entry.apply(machine).map_err(|why| format!("{from}: {why}"))? else { return Ok(()) };
    let output = text(&applied);
    if output != entry.output {
        return Err(format!(
            "{from}: index {} has different output\n  first: {}\n  now:   {output}",
            entry.meta.index, entry.output
        ));
    }
    Ok(())
}

fn text(applied: &Applied) -> String {
    format!("{applied:?}")
}
