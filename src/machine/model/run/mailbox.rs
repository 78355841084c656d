//! A package's unread messages. They are entries of its run, and have their own limits.

use wharf_base::types::limits;

use super::restart::reopened;
use super::{DurableStep, Kind, Run, Status, data_bytes};
use crate::model::package::Package;
use crate::model::reject::{Reject, Result};
use crate::tables::ids::hash_of;

/// The idempotency keys that a package remembers.
const MAX_KEYS: usize = 1_024;

fn hashes(key: &str, DurableStep { name, value, content_type, .. }: &DurableStep) -> [u64; 2] {
    [hash_of(key), hash_of(name) ^ hash_of(value).rotate_left(1) ^ hash_of(content_type).rotate_left(2)]
}

impl Package {
    /// The messages that its handler can still receive.
    #[inline(always)]
    pub(crate) fn unread_messages(&self) -> u64 {
        self.run().filter(|_| !self.phase.is_finished()).map_or(0, |run| run.messages().count() as u64)
    }
}

impl Run {
    /// The unread messages, oldest first.
    pub fn messages(&self) -> impl Iterator<Item = &DurableStep> {
        self.steps().filter(|step| step.kind() == Kind::Message)
    }

    /// The oldest message with this name that the current handler can take.
    pub(crate) fn message(&self, name: &str) -> Option<&DurableStep> {
        self.messages().find(|message| message.name == name && self.is_for_handler(message))
    }

    pub(super) fn mailbox_size(&self) -> (usize, usize) {
        self.messages().fold((0, 0), |(count, bytes), message| (count + 1, bytes + data_bytes(message)))
    }

    pub(crate) fn is_duplicate(&self, key: &str, message: &DurableStep) -> Result<bool> {
        let [key_hash, content] = hashes(key, message);
        match self.message_keys.iter().find(|[known, _]| *known == key_hash) {
            Some([_, known]) if *known != content => Err(Reject::BadField {
                field: "key".to_owned(),
                problem: "belongs to an earlier message with another name or value".to_owned(),
            }),
            found => Ok(found.is_some()),
        }
    }

    pub(crate) fn check_mailbox(&self, message: &DurableStep) -> Result<()> {
        let (limit, unit) = match self.mailbox_size() {
            (limits::MAX_MAILBOX_MESSAGES.., _) => (limits::MAX_MAILBOX_MESSAGES, "messages"),
            (_, bytes) if bytes + data_bytes(message) > limits::MAX_MAILBOX_BYTES => {
                (limits::MAX_MAILBOX_BYTES, "message bytes")
            }
            _ => return Ok(()),
        };
        Err(Reject::StepLimit { step: message.name.clone(), limit: limit as u64, unit })
    }

    pub(crate) fn append_message(&mut self, key: &str, message: DurableStep) {
        if !key.is_empty() {
            let kept = &self.message_keys[self.message_keys.len().saturating_sub(MAX_KEYS - 1)..];
            self.message_keys = [kept, &[hashes(key, &message)]].concat().into();
        }
        self.put(message);
    }

    /// Stores a completed RECEIVE step in place of the oldest message that it names.
    pub(crate) fn take_message(&mut self, step: DurableStep) {
        let oldest = self.steps().position(|entry| entry.kind() == Kind::Message && entry.name == step.signal);
        self.data_bytes -= oldest.map_or(0, |at| data_bytes(&self.steps.remove(at)));
        self.put(step);
    }

    /// A `receive` of the last suspension that timed out, and whose message has arrived since, as PENDING again. Nothing that is
    /// recorded depends on the timeout.
    pub(crate) fn overtaken_timeout(&self) -> Option<DurableStep> {
        let last_lease = self.for_handler().map(|step| step.fence).max().filter(|_| self.cancellation().is_none())?;
        let mut failed = self
            .for_handler()
            .filter(|step| step.status() == Status::Failed && step.fence == last_lease && !step.handled);
        failed.find(|step| step.kind() == Kind::Receive && self.message(&step.signal).is_some()).map(reopened)
    }
}
