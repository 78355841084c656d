//! Describes the failure of a package or a dead letter.

use std::sync::Arc;

use wharf_base::types::{PackageId, QueueName, Revision, State as Phase, Wall};

use crate::model::labels::{CAUSE, ERROR, dead_letter_origin, label};
use crate::model::package::Package;

/// A failed package or a dead letter.
#[derive(Clone, Debug)]
pub struct Dead {
    /// Its position in submission order.
    pub seq: u64,
    pub id: PackageId,
    pub revision: Revision,
    /// When it failed.
    pub time: Wall,
    /// The message of its last failure, or else the cause.
    pub error: Arc<str>,
    /// The queue from which a dead letter came.
    pub origin: Option<QueueName>,
}

/// The last failure of a package. For a dead letter that has not died again, it is the one in its origin queue.
pub struct LastFailure<'a> {
    pub time: Wall,
    /// Its message, or else its cause.
    pub error: &'a str,
    pub code: &'a str,
}

impl Package {
    pub(super) fn last_failure(&self) -> Option<LastFailure<'_>> {
        let failure = self.carried().and_then(|carried| carried.failure.as_deref());
        let is_letter = self.phase != Phase::Dead && self.is_dead();
        // A letter's label has the start of the error. The whole failure is missing after a restore, or once a handler has failed the letter.
        if is_letter && (failure.is_none() || self.attempts > 0) {
            let error =
                [ERROR, CAUSE].into_iter().filter_map(|key| label(&self.body, key)).find(|text| !text.is_empty());
            return Some(LastFailure { time: self.body.create(), error: error.unwrap_or_default(), code: "" });
        }
        let is_retried = !self.phase.is_finished() && self.attempts == 0 && !is_letter && !self.is_unrunnable();
        let failure = failure.filter(|_| self.phase != Phase::Completed && !is_retried)?;
        let error = if failure.message.is_empty() { failure.cause.as_str() } else { &failure.message };
        Some(LastFailure { time: failure.time, error, code: &failure.code })
    }

    pub(super) fn as_dead(&self) -> Dead {
        let (time, error) = self.last_failure().map(|failure| (failure.time, failure.error)).unwrap_or_default();
        Dead {
            seq: self.seq,
            id: self.body.id().clone(),
            revision: self.revision(),
            time,
            error: error.into(),
            origin: dead_letter_origin(self),
        }
    }
}
