//! Lets a node move payloads between memory and its own files, outside `apply`.
//!
//! Invariants: where a payload is changes no reply, effect, budget or hash. `apply` copies references and never reads a file.

use std::ops::Range;

use wharf_base::types::Revision;
use wharf_base::types::stored::StoredPayload;

use crate::state::{Package, QueueNo, Slot};
use crate::view::PackageBody;
use crate::{Machine, version};

/// Queues and packages that one step of a scan visits. `apply` waits meanwhile.
const VISITS_PER_STEP: usize = 4_096;

/// The bytes of the payloads above `INLINE_PAYLOAD_BYTES`. Only their sum is the same on every node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct PayloadBytes {
    pub cached: u64,
    pub stored: u64,
}

impl PayloadBytes {
    #[inline(always)]
    pub fn add(&mut self, body: &PackageBody) {
        match body.stored() {
            Some(_) => self.stored += body.payload_len() as u64,
            None => self.cached += body.cached_bytes(),
        }
    }

    #[inline(always)]
    pub fn remove(&mut self, body: &PackageBody) {
        match body.stored() {
            Some(_) => self.stored -= body.payload_len() as u64,
            None => self.cached -= body.cached_bytes(),
        }
    }
}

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

    /// Debounced packages that arrived with a payload in memory, but have the sequence number of one that they replaced.
    pub fn replacements() -> Self {
        Self(Cursor::Replacements { slot: 0 })
    }
}

/// A package that a scan found.
pub struct Found {
    slot: Slot,
    /// Slots and sequence numbers are reused, but revisions are not.
    create_revision: Revision,
    pub body: PackageBody,
}

impl Machine {
    /// Whether payloads may move to disk.
    #[inline(always)]
    pub fn has_payload_files(&self) -> bool {
        self.state.version >= version::PAYLOAD_FILES
    }

    /// The bytes of the payloads that may move to disk, or have moved.
    #[inline(always)]
    pub(crate) fn payload_bytes(&self) -> u64 {
        let PayloadBytes { cached, stored } = self.index.payloads;
        if self.has_payload_files() { cached + stored } else { 0 }
    }

    /// The bytes of the payloads in memory that are large enough to move to disk.
    pub fn cached_payload_bytes(&self) -> u64 {
        self.index.payloads.cached
    }

    /// The bytes of the payloads in files.
    pub fn stored_payload_bytes(&self) -> u64 {
        self.index.payloads.stored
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
                && let Package { body, create_revision, .. } = self.state.packages.at(slot)
                && wanted(body)
            {
                *bytes = bytes.saturating_sub(body.payload_len());
                found.push(Found { slot, create_revision: *create_revision, body: body.clone() });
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
                while let Some(line) = self.index.lines.get(*queue as usize) {
                    for (seq, slot) in line.roll.from(*next).take_while(|(seq, _)| *seq < range.end) {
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

    /// Points a package at a durable copy of its payload, unless it has dropped the payload since it was found.
    pub fn relocate(&mut self, found: &Found, to: StoredPayload) {
        let is_same = self.state.packages.get(found.slot).is_some_and(|package| {
            package.create_revision == found.create_revision && package.body.payload_len() == to.location().len as usize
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
