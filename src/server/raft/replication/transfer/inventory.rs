//! The payloads that a member has before it installs a snapshot: in its state, and in log entries that it has not applied.

use std::io;

use bytes::Bytes;
use prost::Message;
use wharf_base::types::limits;
use wharf_base::types::stored::{MISSING_FILE, StoredPayload};
use wharf_machine::Frozen;
use wharf_machine::command::{Batch, Op};
use wharf_machine::entry::{Step, written};
use wharf_machine::payloads::Found;
use wharf_machine::view::PackageBody;
use wharf_storage::payloads::{Key, Reader};
use wharf_storage::{Kind, Log};

pub enum Source {
    File(StoredPayload),
    Memory(Bytes),
}

impl Source {
    fn of(body: &PackageBody) -> Self {
        body.stored().map_or_else(|| Self::Memory(body.share_payload()), |stored| Self::File(stored.clone()))
    }

    /// Only a file that is known to be damaged is read. The scrub verifies the others.
    pub fn is_usable(&self, reader: &mut Reader) -> bool {
        let Self::File(stored) = self else { return true };
        let file = stored.file();
        file.number != MISSING_FILE && !file.is_released() && (!file.is_damaged() || reader.read(stored).is_ok())
    }
}

/// An index of the local payloads. Both lists are sorted by key.
pub struct Inventory {
    applied: Vec<(Key, PackageBody)>,
    /// These have no revision yet.
    logged: Vec<(Key, Bytes)>,
}

pub fn key_of_found(found: &Found) -> Key {
    let body = &found.body;
    let crc = body.durable().map_or_else(|| crc32c::crc32c(body.payload()), |stored| stored.location().crc);
    Key::new(body.payload_len() as u32, crc, found.content_hash, found.create_revision.0)
}

impl Inventory {
    /// It blocks.
    pub fn new(state: &Frozen, log: &dyn Log) -> Self {
        let mut applied: Vec<_> = state.payloads(|_| true).map(|found| (key_of_found(&found), found.body)).collect();
        // A log that cannot be read must not keep the snapshot from replacing it.
        let mut logged = unapplied(log, state.index()).unwrap_or_default();
        applied.sort_unstable_by_key(|(key, _)| *key);
        logged.sort_unstable_by_key(|(key, _)| *key);
        Self { applied, logged }
    }

    /// The payload of exactly this package.
    pub fn exact(&self, key: &Key) -> Option<Source> {
        self.applied.binary_search_by_key(key, |(key, _)| *key).ok().map(|at| Source::of(&self.applied[at].1))
    }

    /// Payloads with the same checksums, such as that of the package that a dead letter came from.
    pub fn similar(&self, key: Key) -> impl Iterator<Item = Source> {
        matching(&self.applied, key).map(Source::of).chain(matching(&self.logged, key).cloned().map(Source::Memory))
    }
}

fn matching<T>(sorted: &[(Key, T)], wanted: Key) -> impl Iterator<Item = &T> {
    let rest = &sorted[sorted.partition_point(|(key, _)| key.content < wanted.content)..];
    rest.iter().take_while(move |(key, _)| key.content == wanted.content).map(|(_, value)| value)
}

/// A member that stops has acknowledged its last few entries without learning that they were committed.
fn unapplied(log: &dyn Log, applied: u64) -> io::Result<Vec<(Key, Bytes)>> {
    let entries = log.read(applied + 1..u64::MAX, limits::REPLAY_AHEAD_BYTES as u64)?.wait()?;
    let mut payloads = Vec::new();
    for entry in entries.into_iter().filter(|entry| entry.kind == Kind::Normal) {
        for command in Batch::decode(entry.payload)?.commands {
            let step = Step::read(&command).map_err(io::Error::other)?;
            let packages = match step {
                Step::Submit { packages, .. } => packages,
                Step::Complete(_, ref completions) => {
                    completions.iter().flat_map(|one| written(&one.children)).collect()
                }
                Step::Other(Op::Publish(publish)) => written(publish.package.as_slice()),
                Step::Other(Op::Restore(restore)) => written(&restore.packages),
                Step::Other(Op::Suspend(suspend)) => {
                    suspend.waits.iter().flat_map(|wait| written(wait.child.as_slice())).collect()
                }
                Step::Other(_) => continue,
            };
            payloads.extend(packages.iter().filter(|new| new.payload.len() > limits::INLINE_PAYLOAD_BYTES).map(
                |new| {
                    let key = Key::new(new.payload.len() as u32, crc32c::crc32c(new.payload), new.content_hash, 0);
                    (key, Bytes::copy_from_slice(new.payload))
                },
            ));
        }
    }
    Ok(payloads)
}
