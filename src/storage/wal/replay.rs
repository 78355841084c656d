//! Passes committed entries to the caller while recovery reads them, so that startup can apply them in parallel and need not read
//! the log twice (`docs/adr/0032`).
//!
//! Invariants: an entry is passed on only after a commit record names it, or a later entry, by term and index. Entries arrive in
//! order, but any may be omitted. The consumer must check for gaps, and read the rest from the log once that is open.

use std::collections::VecDeque;
use std::mem::take;
use std::ops::ControlFlow;

use bytes::Bytes;
use wharf_base::types::limits;

use super::record::Body;
use crate::log::{Entry, LogId};

/// Receives a batch of entries, and returns whether it wants more.
type Consumer = Box<dyn FnMut(Vec<Entry>) -> ControlFlow<()> + Send>;

/// The destination of committed entries during recovery. The default discards them.
#[derive(Default)]
pub struct Replay {
    consumer: Option<Consumer>,
    /// The entries up to this index are not wanted.
    pub(super) after: Option<u64>,
    /// The entries that are not known to be committed yet, and their size.
    uncommitted: VecDeque<Entry>,
    uncommitted_bytes: usize,
    /// The committed entries that have not been passed on yet.
    batch: Vec<Entry>,
    batch_bytes: usize,
}

impl Replay {
    /// Passes the entries after `index` to `consumer`, in batches of about `MAX_APPEND_BYTES`. Recovery blocks on each call, and can
    /// still fail afterwards.
    pub fn after(index: Option<u64>, consumer: impl FnMut(Vec<Entry>) -> ControlFlow<()> + Send + 'static) -> Self {
        Self { consumer: Some(Box::new(consumer)), after: index, ..Self::default() }
    }

    /// Passes on no entries. A snapshot covers those up to this index.
    pub fn covered(index: Option<u64>) -> Self {
        Self { after: index, ..Self::default() }
    }

    /// Processes the next record of the log.
    pub(super) fn found(&mut self, record: &Body<'_>) {
        match *record {
            Body::Entry { id, kind, payload } if self.consumer.is_some() && Some(id.index) > self.after => {
                let entry = Entry { id, kind, payload: Bytes::copy_from_slice(payload) };
                self.uncommitted_bytes += entry.cost_bytes();
                self.uncommitted.push_back(entry);
                if self.uncommitted_bytes > limits::REPLAY_AHEAD_BYTES {
                    self.end();
                }
            }
            Body::Committed(Some(id)) => self.commit(id),
            Body::Truncate(last) => self.retain(|index| Some(index) <= last.map(|last| last.index)),
            // A leader's snapshot can replace entries that were never committed.
            Body::Purge(upto) => self.retain(|index| index > upto.index),
            _ => {}
        }
    }

    /// Passes on the remaining committed entries, and drops the consumer.
    pub(super) fn end(&mut self) {
        self.send_batch();
        *self = Self::default();
    }

    fn retain(&mut self, is_kept: impl Fn(u64) -> bool) {
        self.uncommitted.retain(|entry| is_kept(entry.id.index));
        self.uncommitted_bytes = self.uncommitted.iter().map(Entry::cost_bytes).sum();
    }

    fn commit(&mut self, id: LogId) {
        let at = self.uncommitted.front().and_then(|first| id.index.checked_sub(first.id.index));
        let Some(at) = at.filter(|at| self.uncommitted.get(*at as usize).is_some_and(|entry| entry.id == id)) else {
            return;
        };
        for entry in self.uncommitted.drain(..=at as usize) {
            self.uncommitted_bytes -= entry.cost_bytes();
            self.batch_bytes += entry.cost_bytes();
            self.batch.push(entry);
        }
        if self.batch_bytes as u64 >= limits::MAX_APPEND_BYTES {
            self.send_batch();
        }
    }

    fn send_batch(&mut self) {
        self.batch_bytes = 0;
        let batch = take(&mut self.batch);
        if !batch.is_empty() && self.consumer.as_mut().is_some_and(|consumer| consumer(batch).is_break()) {
            *self = Self::default();
        }
    }
}
