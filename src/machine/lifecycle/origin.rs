//! The ways in which a package can enter a queue.

use std::fmt;

use crate::model::QueueNo;

/// Who submits a package, for what may refuse it and what a refusal names.
#[derive(Clone, Copy)]
pub(crate) enum Origin {
    /// A client, as this one of its call.
    Client(usize),
    /// The same from a backup: a tombstone of its id does not count.
    Restore(usize),
    /// A client, under a subject.
    Publisher,
    /// A worker, as this child of this completion, of a package in this queue.
    Child { completion: usize, place: usize, parent: QueueNo },
}

impl Origin {
    /// Is it opened from within this queue?
    pub(crate) fn is_within(self, queue: Option<QueueNo>) -> bool {
        matches!(self, Origin::Child { parent, .. } if Some(parent) == queue)
    }
}

/// The package's path in the call.
impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Origin::Client(place) | Origin::Restore(place) => write!(f, "packages[{place}]"),
            Origin::Publisher => f.write_str("package"),
            Origin::Child { completion, place, .. } => write!(f, "completions[{completion}].children[{place}]"),
        }
    }
}
