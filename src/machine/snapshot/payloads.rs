//! Lets a node move payloads between memory and its own files, outside `apply`.
//!
//! Invariants: where a payload is changes no reply, effect, budget or hash. `apply` copies references and never reads a
//! file.

use std::ops::Range;

use wharf_base::types::Revision;

use crate::machine::Machine;
use crate::model::body::PackageBody;
use crate::model::package::{OVERHEAD_BYTES, Package};
use crate::model::payload::StoredRef;
use crate::model::{QueueNo, Slot};

/// Queues and packages that one step of a scan visits. `apply` waits meanwhile.
const VISITS_PER_STEP: usize = 4_096;

/// A pass over some packages. The state may change between its steps.
pub struct Scan(Cursor);

enum Cursor {
    Range { range: Range<u64>, queue: QueueNo, seq: u64 },
    Replacements { slot: Slot },
}

impl Scan {
    /// The packages in a range of sequence numbers, queue by queue in submit order.
    pub fn new(range: Range<u64>) -> Self {
        Self(Cursor::Range { queue: 0, seq: range.start, range })
    }

    /// Debounced packages that arrived with a payload in memory, but have the sequence number of one that they
    /// replaced. Also those that have continued or were retried with a new payload.
    pub fn replacements() -> Self {
        Self(Cursor::Replacements { slot: 0 })
    }
}

/// A package that a scan found.
pub struct Found {
    slot: Slot,
    /// A package that has changed since can have another payload.
    revision: Revision,
    /// Slots and sequence numbers are reused, but revisions are not.
    pub create_revision: Revision,
    pub content_hash: u64,
    pub body: PackageBody,
}

impl Found {
    pub(crate) fn new(slot: Slot, package: &Package) -> Self {
        let Package { body, create_revision, content_hash, .. } = package;
        Self {
            slot,
            revision: package.revision(),
            create_revision: *create_revision,
            content_hash: *content_hash,
            body: body.clone(),
        }
    }
}

impl Machine {
    /// The bytes of the payloads in memory that are large enough to move to disk.
    pub fn cached_payload_bytes(&self) -> u64 {
        self.index.payloads.cached
    }

    /// The bytes of the payloads in files.
    pub fn stored_payload_bytes(&self) -> u64 {
        self.index.payloads.stored
    }

    /// The index of the last log entry that was applied.
    pub fn applied_index(&self) -> u64 {
        self.state.index
    }

    /// The sequence number of the next package.
    pub fn next_seq(&self) -> u64 {
        self.state.next_seq
    }

    /// Adds `wanted` packages to `found` until their payloads use up `bytes`. Returns whether the scan has more steps.
    pub fn scan(
        &self,
        scan: &mut Scan,
        bytes: &mut usize,
        found: &mut Vec<Found>,
        wanted: impl Fn(&PackageBody) -> bool,
    ) -> bool {
        let mut visits = 0;
        let mut visit = |slot: Option<Slot>| {
            if visits == VISITS_PER_STEP || *bytes == 0 {
                return false;
            }
            visits += 1;
            if let Some(slot) = slot
                && let package @ Package { body, .. } = self.state.packages.at(slot)
                && wanted(body)
            {
                let is_written = body.shared().is_some_and(|shared| shared.stored().is_some());
                *bytes = bytes.saturating_sub(if is_written { OVERHEAD_BYTES } else { body.payload_len() });
                found.push(Found::new(slot, package));
            }
            true
        };
        match &mut scan.0 {
            Cursor::Replacements { slot: next } => {
                for slot in self.index.replacements.range(*next..) {
                    if !visit(Some(*slot)) {
                        return true;
                    }
                    *next = slot + 1;
                }
            }
            Cursor::Range { range, queue, seq: next } => {
                while let Some(queue_index) = self.index.by_queue.get(*queue as usize) {
                    for (seq, slot) in queue_index.by_seq.from(*next).take_while(|(seq, _)| *seq < range.end) {
                        if !visit(Some(slot)) {
                            return true;
                        }
                        *next = seq + 1;
                    }
                    if !visit(None) {
                        return true;
                    }
                    (*queue, *next) = (*queue + 1, range.start);
                }
            }
        }
        false
    }

    /// Points a package at a durable copy of its payload, unless it has dropped or replaced the payload since it was found.
    pub fn relocate(&mut self, found: &Found, to: impl Into<StoredRef>) {
        let to = to.into();
        let is_same = self.state.packages.get(found.slot).is_some_and(|package| {
            let body = &package.body;
            let crc = || body.stored().map_or_else(|| crc32c::crc32c(body.payload()), |stored| stored.location().crc);
            package.create_revision == found.create_revision
                && (package.revision() == found.revision || crc() == to.location().crc)
                && package.body.payload_len() == to.location().len as usize
        });
        if is_same && self.has_payload_files() {
            let body = &mut self.state.packages.at_mut(found.slot).body;
            self.index.payloads.remove(body);
            *body = PackageBody::on_disk(body.profile().clone(), body.id().clone(), body.priority(), body.create(), to);
            self.index.payloads.add(body);
            self.index.replacements.remove(&found.slot);
        }
    }
}
