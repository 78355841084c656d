//! A package's unread messages. They are entries of its run, and have their own limits.

use wharf_base::types::limits;

use super::restart::reopened;
use super::{DurableStep, Kind, Run, Status, data_bytes};
use crate::model::package::Package;
use crate::model::reject::{Reject, Result};
use crate::tables::ids::hash_of;

/// The idempotency keys that a package remembers.
const MAX_KEYS: usize = 1_024;

/// Identifies the content of a message or a signal.
pub(crate) fn message_hash(DurableStep { name, value, content_type, .. }: &DurableStep) -> u64 {
    hash_of(name) ^ hash_of(value).rotate_left(1) ^ hash_of(content_type).rotate_left(2)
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

    /// The content hash of the earlier message or signal with this key.
    pub(crate) fn sent_with(&self, key: &str) -> Option<u64> {
        let hash = hash_of(key);
        self.message_keys.iter().find(|[known, _]| *known == hash).map(|[_, content]| *content)
    }

    /// An awaited message may use the free space of the steps, so that other messages cannot block it.
    pub(crate) fn check_mailbox(&self, message: &DurableStep, is_awaited: bool) -> Result<()> {
        let (count, bytes) = match is_awaited {
            true => (
                self.steps.len().saturating_sub(limits::MAX_STEPS),
                self.data_bytes.saturating_sub(limits::MAX_STEP_BYTES),
            ),
            false => self.mailbox_size(),
        };
        let (limit, unit) = if count >= limits::MAX_MAILBOX_MESSAGES {
            (limits::MAX_MAILBOX_MESSAGES, "messages")
        } else if bytes + data_bytes(message) > limits::MAX_MAILBOX_BYTES {
            (limits::MAX_MAILBOX_BYTES, "message bytes")
        } else {
            return Ok(());
        };
        Err(Reject::StepLimit { step: message.name.clone(), limit: limit as u64, unit })
    }

    /// Whether a message that took the place of a submit is unread, and has not been reported.
    pub(crate) fn must_read_message(&self) -> bool {
        self.for_handler().any(|step| step.kind() == Kind::Message && step.tracked && !step.handled)
    }

    pub(crate) fn set_messages_reported(&mut self, handled: bool) {
        self.rewrite(|step| (step.kind() == Kind::Message).then(|| DurableStep { handled, ..step.clone() }));
    }

    /// Stores a message or a signal, and remembers its key.
    pub(crate) fn put_with_key(&mut self, key: &str, message: DurableStep) {
        if !key.is_empty() {
            let kept = &self.message_keys[self.message_keys.len().saturating_sub(MAX_KEYS - 1)..];
            self.message_keys = [kept, &[[hash_of(key), message_hash(&message)]]].concat().into();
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
        let last_lease = self.for_handler().map(|step| step.fence).max()?;
        let mut failed = self
            .for_handler()
            .filter(|step| step.status() == Status::Failed && step.fence == last_lease && !step.handled);
        failed.find(|step| step.kind() == Kind::Receive && self.message(&step.signal).is_some()).map(reopened)
    }
}
