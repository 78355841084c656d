//! Recovery reads all of the log, and a start applies most of it. So recovery hands out the committed entries as it finds them
//! (`docs/adr/0032`).
//!
//! Invariants: an entry is handed out only once the log names it, or one that follows it, as committed, by term and index. They come in
//! their order. Any may be left out: whoever takes them looks for gaps, and reads the rest from the log once that is open.

use std::collections::VecDeque;
use std::mem::take;
use std::ops::ControlFlow;

use bytes::Bytes;
use wharf_base::types::limits;

use super::record::Body;
use crate::log::{Entry, LogId};

/// Takes the next entries, and says whether it wants more.
type Taker = Box<dyn FnMut(Vec<Entry>) -> ControlFlow<()> + Send>;

/// See the module. By default nobody wants any.
#[derive(Default)]
pub struct Replay {
    taker: Option<Taker>,
    /// The entries up to this index are not wanted.
    pub(super) after: Option<u64>,
    /// Not known to be committed, and their bytes.
    open: VecDeque<Entry>,
    open_bytes: usize,
    /// Committed and not handed out yet.
    piece: Vec<Entry>,
    piece_bytes: usize,
}

impl Replay {
    /// Of the entries after an index, in pieces of about `MAX_APPEND_BYTES`. Recovery waits for `taker`, and may yet fail afterwards.
    pub fn after(index: Option<u64>, taker: impl FnMut(Vec<Entry>) -> ControlFlow<()> + Send + 'static) -> Self {
        Self { taker: Some(Box::new(taker)), after: index, ..Self::default() }
    }

    /// Passes on no entries. A snapshot covers those up to this index.
    pub fn covered(index: Option<u64>) -> Self {
        Self { after: index, ..Self::default() }
    }

    /// The next record of the log.
    pub(super) fn found(&mut self, record: &Body<'_>) {
        match *record {
            Body::Entry { id, kind, payload } if self.taker.is_some() && Some(id.index) > self.after => {
                let entry = Entry { id, kind, payload: Bytes::copy_from_slice(payload) };
                self.open_bytes += entry.cost_bytes();
                self.open.push_back(entry);
                if self.open_bytes > limits::REPLAY_AHEAD_BYTES {
                    self.end();
                }
            }
            Body::Committed(Some(id)) => self.commit(id),
            Body::Truncate(last) => self.keep(|index| Some(index) <= last.map(|last| last.index)),
            // A leader's snapshot takes the place of entries that may never have been committed.
            Body::Purge(upto) => self.keep(|index| index > upto.index),
            _ => {}
        }
    }

    /// Hands out what is left, and lets go of the taker.
    pub(super) fn end(&mut self) {
        self.hand_out();
        *self = Self::default();
    }

    fn keep(&mut self, stays: impl Fn(u64) -> bool) {
        self.open.retain(|entry| stays(entry.id.index));
        self.open_bytes = self.open.iter().map(Entry::cost_bytes).sum();
    }

    fn commit(&mut self, id: LogId) {
        let at = self.open.front().and_then(|first| id.index.checked_sub(first.id.index));
        let Some(at) = at.filter(|at| self.open.get(*at as usize).is_some_and(|entry| entry.id == id)) else { return };
        for entry in self.open.drain(..=at as usize) {
            self.open_bytes -= entry.cost_bytes();
            self.piece_bytes += entry.cost_bytes();
            self.piece.push(entry);
        }
        if self.piece_bytes as u64 >= limits::MAX_APPEND_BYTES {
            self.hand_out();
        }
    }

    fn hand_out(&mut self) {
        self.piece_bytes = 0;
        let piece = take(&mut self.piece);
        if !piece.is_empty() && self.taker.as_mut().is_some_and(|taker| taker(piece).is_break()) {
            *self = Self::default();
        }
    }
}
