//! What a worker tells about itself while it runs, and at the end.

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;

use crate::Error;

/// A lease, as it is named everywhere.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lease {
    pub queue: Arc<str>,
    pub id: Arc<str>,
    pub fence: u64,
}

impl fmt::Display for Lease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}#{}", self.queue, self.id, self.fence)
    }
}

/// The same for the ledger, made for less: of most leases nobody wants to be told. It shares no text with others: to count who
/// shares it would take longer than to copy it.
#[derive(Clone, Debug)]
pub(super) struct Name {
    pub queue: Text,
    pub id: Text,
    pub fence: u64,
}

impl Name {
    pub fn told(&self) -> Lease {
        Lease { queue: Arc::from(&*self.queue.text()), id: Arc::from(&*self.id.text()), fence: self.fence }
    }
}

/// Bytes of a text that are kept in place. The ids that SDKs mint have room.
const IN_PLACE: usize = 38;

/// A queue's name or a package's id.
#[derive(Clone, Debug)]
pub(super) enum Text {
    Short { len: u8, bytes: [u8; IN_PLACE] },
    Long(Box<str>),
}

impl Text {
    pub fn bytes(&self) -> &[u8] {
        match self {
            Self::Short { len, bytes } => &bytes[..usize::from(*len)],
            Self::Long(text) => text.as_bytes(),
        }
    }

    /// Nothing is lost: it was made of a text.
    pub fn text(&self) -> Cow<'_, str> {
        String::from_utf8_lossy(self.bytes())
    }
}

impl From<&str> for Text {
    fn from(text: &str) -> Self {
        let mut bytes = [0; IN_PLACE];
        match bytes.get_mut(..text.len()) {
            Some(place) => {
                place.copy_from_slice(text.as_bytes());
                Self::Short { len: text.len() as u8, bytes }
            }
            None => Self::Long(text.into()),
        }
    }
}

/// How a lease was settled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Done,
    Fail,
    /// Released, snoozed or suspended.
    Release,
}

/// What happens to a worker; see [`super::Builder::on_event`].
#[derive(Clone, Debug)]
pub enum Event {
    /// The session has a stream. `reattached`: it had one before.
    Attached { session: Arc<str>, epoch: u64, term: u64, node: Arc<str>, reattached: bool },
    /// The stream broke; the worker connects again.
    Detached { error: Error },
    /// A package arrived.
    Delivered { lease: Lease, attempt: u32 },
    /// Its handler starts.
    Started { lease: Lease },
    /// The cluster answered a completion, failure or release. An error: refused, the package is
    /// somebody else's.
    Settled { lease: Lease, kind: Kind, result: Result<(), Error> },
    /// The lease ended without the worker's doing; its handler is cancelled.
    Lost { lease: Lease, why: String },
    /// A queue is sealed and has nothing left, or it was deleted.
    EndOfWork { queue: String },
}

/// What a worker did; the result of [`super::Worker::run`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// Packages that arrived; one that came twice with the same fence counts once.
    pub delivered: u64,
    /// Completions accepted.
    pub completed: u64,
    /// Failures accepted.
    pub failed: u64,
    /// Leases given back, including by a snooze or a suspension.
    pub released: u64,
    /// Settlements refused because the lease had ended.
    pub refused: u64,
    /// Leases that ended without the worker's doing.
    pub lost: u64,
    /// Handlers that were dropped because they did not end in time after a drain.
    pub abandoned: u64,
    /// Times that the session got a new stream.
    pub reattached: u64,
    /// All its queues ended. False: it was drained.
    pub end_of_work: bool,
}
