//! A buffer of the payloads, logs and durations that this node has applied and its history has not recorded yet.
//!
//! It is separate from the ring of changes, so that watchers neither retain these bytes nor lose changes to them. Apply never waits
//! for the recorder: when the buffer is full, its oldest entries are dropped, and the recorder marks what is missing.

use std::collections::VecDeque;

use parking_lot::Mutex;
use wharf_base::types::{Revision, limits};
use wharf_machine::details::Details;

#[derive(Default)]
pub(crate) struct DetailsBuffer(Mutex<Buffer>);

#[derive(Default)]
struct Buffer {
    /// The details of log entries, each with the state's revision after it.
    entries: VecDeque<(Revision, Details)>,
    bytes: usize,
    dropped: Revision,
    is_closed: bool,
}

/// The details that go with a range of changes.
#[derive(Default)]
pub(crate) struct Unrecorded {
    pub entries: Vec<Details>,
    /// Details up to this revision may have been dropped.
    pub dropped: Revision,
}

impl DetailsBuffer {
    pub fn append(&self, details: Details, revision: Revision) {
        if details.is_empty() {
            return;
        }
        // Declared first, so that it is freed after the lock is released.
        let mut evicted = Vec::new();
        let mut buffer = self.0.lock();
        if buffer.is_closed {
            return;
        }
        buffer.bytes += details.bytes();
        buffer.entries.push_back((revision, details));
        while buffer.bytes > limits::HISTORY_DETAILS_BYTES
            && let Some((revision, oldest)) = buffer.pop()
        {
            buffer.dropped = revision;
            evicted.push(oldest);
        }
    }

    /// Removes the details up to `last`, and returns those of the log entries that end at or after `first`.
    pub fn take(&self, first: Revision, last: Revision) -> Unrecorded {
        let mut taken = Vec::new();
        let mut buffer = self.0.lock();
        while buffer.entries.front().is_some_and(|(revision, _)| *revision <= last) {
            taken.extend(buffer.pop());
        }
        let dropped = buffer.dropped;
        drop(buffer);
        let wanted = taken.into_iter().filter(|(revision, _)| *revision >= first);
        Unrecorded { entries: wanted.map(|(_, details)| details).collect(), dropped }
    }

    /// Discards all details from now on, because nothing will record them.
    pub fn close(&self) {
        *self.0.lock() = Buffer { is_closed: true, ..Buffer::default() };
    }
}

impl Buffer {
    fn pop(&mut self) -> Option<(Revision, Details)> {
        self.entries.pop_front().inspect(|(_, details)| self.bytes -= details.bytes())
    }
}
