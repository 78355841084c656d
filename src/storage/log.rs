//! The Raft log's types, and the [`Log`] trait that the WAL and the in-memory log implement. The server adapts it to openraft.

use std::io;
use std::ops::Range;

use bytes::Bytes;
use futures::future::BoxFuture;

/// Identifies an entry. Ordered by term, then index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LogId {
    pub term: u64,
    pub index: u64,
}

/// The node that this node voted for, or follows, in a term.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Vote {
    pub term: u64,
    pub node: u64,
    pub committed: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// No payload: a leader's first entry.
    Blank,
    /// An encoded `Batch`.
    Normal,
    /// An encoded `Membership`.
    Membership,
}

/// A log entry. Cloning shares the payload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    pub id: LogId,
    pub kind: Kind,
    pub payload: Bytes,
}

impl Entry {
    /// The entry's size for memory and message limits.
    pub fn cost_bytes(&self) -> usize {
        self.payload.len() + ENTRY_OVERHEAD_BYTES
    }
}

/// The approximate overhead of an entry, in memory and in a message.
const ENTRY_OVERHEAD_BYTES: usize = 64;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Ends {
    /// The last entry that was removed because a snapshot covers it.
    pub purged: Option<LogId>,
    /// The last entry, or `purged` if there is none.
    pub last: Option<LogId>,
}

/// Called once, when an operation has become durable or has failed. Callbacks run in the order of their operations, on one
/// thread, and must not block.
pub type Done = Box<dyn FnOnce(io::Result<()>) + Send>;

pub enum Read {
    Ready(Vec<Entry>),
    /// Some entries must be read from disk. Call this where blocking is allowed.
    Blocking(Box<dyn FnOnce() -> io::Result<Vec<Entry>> + Send>),
}

impl Read {
    /// Returns the entries, blocking on file reads if necessary.
    pub fn wait(self) -> io::Result<Vec<Entry>> {
        match self {
            Read::Ready(entries) => Ok(entries),
            Read::Blocking(read) => read(),
        }
    }
}

/// A Raft log and its vote. Writes of votes and entries take effect in the order of the calls, both in memory and on disk. A read
/// sees every write that returned before it.
///
/// After a failed write, all operations fail until the log is reopened.
pub trait Log: Send + Sync + 'static {
    fn ends(&self) -> Ends;

    fn vote(&self) -> Option<Vote>;

    /// What [`Log::save_committed`] saved last.
    fn committed(&self) -> Option<LogId>;

    /// Appends entries. Their indexes must continue the log without a gap.
    fn append(&self, entries: Vec<Entry>, done: Done) -> io::Result<()>;

    fn save_vote(&self, vote: Vote, done: Done) -> io::Result<()>;

    /// Stores the commit index as a hint for the next start. It is written with the next flush.
    fn save_committed(&self, committed: Option<LogId>) -> io::Result<()>;

    /// Drops every entry after `last` (`None`: all).
    fn truncate_after(&self, last: Option<LogId>) -> io::Result<()>;

    /// Drops every entry up to and including `upto`. The caller holds a durable snapshot of it.
    fn purge(&self, upto: LogId) -> io::Result<()>;

    /// Reads the entries in this range that the log has, up to `max_bytes`. The first one is returned even if it is larger.
    fn read(&self, range: Range<u64>, max_bytes: u64) -> io::Result<Read>;

    /// Hints that the entries before this index are applied, and can be evicted from the cache.
    fn applied_before(&self, index: u64);

    /// The bytes of log after this index, which a restart would replay on top of a snapshot at that index.
    fn bytes_after(&self, index: Option<u64>) -> u64;

    /// Waits until the queue of unwritten operations is below its limit. This is the backpressure for `append`.
    fn room(&self) -> BoxFuture<'_, ()>;
}
