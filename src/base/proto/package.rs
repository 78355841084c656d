//! Builder methods of [`NewPackage`], and the outcome of a finished [`Package`].

use std::fmt;
use std::time::Duration;

use bytes::Bytes;

use super::durations::duration;
use super::text::escape;
use super::v1::{NewPackage, Package, State};
use crate::proto::v1::new_package::{Expiry, Schedule};
use crate::types::{Wall, limits};

impl NewPackage {
    /// Creates a package for `queue`. The client generates an id if none is set.
    pub fn new(queue: impl Into<String>, payload: impl Into<Bytes>) -> Self {
        Self { queue: queue.into(), payload: payload.into(), ..Default::default() }
    }

    /// Sets the id, which is unique in its queue. Submitting the same package twice stores it once.
    pub fn with_id(mut self, id: impl Into<String>) -> Self {
        self.id = id.into();
        self
    }

    /// Sets the kind. Workers can subscribe to specific kinds.
    pub fn with_kind(mut self, kind: impl Into<String>) -> Self {
        self.kind = kind.into();
        self
    }

    pub fn with_content_type(mut self, content_type: impl Into<String>) -> Self {
        self.content_type = content_type.into();
        self
    }

    pub fn with_label(mut self, key: impl Into<String>, value: impl Into<String>) -> Self {
        self.labels.insert(key.into(), value.into());
        self
    }

    /// Sets the priority, from 0 (lowest) to 9 (highest). Default: the queue's setting.
    pub fn with_priority(mut self, priority: u32) -> Self {
        self.priority = Some(priority);
        self
    }

    /// Sets the number of attempts after which the package is dead. Default: the queue's setting.
    pub fn with_max_attempts(mut self, attempts: u32) -> Self {
        self.max_attempts = Some(attempts);
        self
    }

    /// Sets the queue that receives a reply when the package finishes, in any state. The reply has the same id and labels,
    /// and the result as its payload.
    pub fn with_reply_to(mut self, queue: impl Into<String>) -> Self {
        self.reply_to = queue.into();
        self
    }

    /// Sets the queue that receives the result as a new package, atomically with the completion. If no queue has that name,
    /// the result is published with it as the subject.
    pub fn with_forward_to(mut self, to: impl Into<String>) -> Self {
        self.forward_to = to.into();
        self
    }

    /// Sets the group, whose packages start in order.
    pub fn with_group(mut self, key: impl Into<String>) -> Self {
        self.group_key = key.into();
        self
    }

    /// While an unfinished package of the queue has this key, a submit returns that package instead.
    pub fn with_unique_key(mut self, key: impl Into<String>) -> Self {
        self.unique_key = key.into();
        self
    }

    /// Replaces a waiting package with the same unique key, and starts after `delay` without another, or after `max_wait`.
    pub fn with_debounce(mut self, delay: Duration, max_wait: Duration) -> Self {
        let (delay, max_wait) = (Some(duration(delay)), Some(duration(max_wait)));
        self.debounce = Some(Box::new(super::v1::Debounce { delay, max_wait }));
        self
    }

    /// Adds the package to an open batch.
    pub fn with_batch(mut self, batch: impl Into<String>) -> Self {
        self.batch = batch.into();
        self
    }

    /// Makes the package wait for an earlier one, whose result it gets in `Package::inputs`.
    pub fn with_after(mut self, queue: impl Into<String>, id: impl Into<String>) -> Self {
        self.after.push(super::v1::PackageRef { queue: queue.into(), id: id.into() });
        self
    }

    /// Delays delivery by this long after the submit.
    pub fn with_delay(mut self, delay: Duration) -> Self {
        self.schedule = Some(Schedule::Delay(duration(delay)));
        self
    }

    /// Delays delivery until this time.
    pub fn with_not_before(mut self, at: Wall) -> Self {
        self.schedule = Some(Schedule::NotBefore(timestamp(at)));
        self
    }

    /// Expires the package this long after the submit, unless it is leased or finished by then.
    pub fn with_ttl(mut self, ttl: Duration) -> Self {
        self.expiry = Some(Expiry::Ttl(duration(ttl)));
        self
    }

    /// Sets an expiry for a call that waits this long, unless one is set, in case the caller dies before it can cancel.
    #[doc(hidden)]
    pub fn for_a_call(self, within: Duration) -> Self {
        let within = within.min(Duration::from_millis(limits::CLIENT_FOREVER_MS));
        if self.expiry.is_some() { self } else { self.with_ttl(within * 2) }
    }

    /// Expires the package at this time, unless it is leased or finished by then.
    pub fn with_expire_time(mut self, at: Wall) -> Self {
        self.expiry = Some(Expiry::ExpireTime(timestamp(at)));
        self
    }
}

impl Package {
    /// Returns a finished package if it was completed, and otherwise the reason why not.
    ///
    /// `client.call_package(request, within).await?.completed()?` is a call whose failures are all errors.
    pub fn completed(self) -> Result<Self, NotCompleted> {
        NotCompleted::of(&self).map_or(Ok(self), Err)
    }
}

/// Why a finished package has no result: it is dead, expired or cancelled.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NotCompleted {
    pub queue: String,
    pub id: String,
    pub state: State,
    /// The last failure message, or who cancelled the package. Can be empty.
    pub message: String,
    /// The worker's error code. Can be empty.
    pub code: String,
}

impl NotCompleted {
    /// Returns `None` if the package was completed.
    pub fn of(package: &Package) -> Option<Self> {
        let state = package.state();
        if state == State::Completed {
            return None;
        }
        // An expiry is unrelated to the last attempt's failure.
        let why = package.last_failure.clone().filter(|_| state != State::Expired).unwrap_or_default();
        let (queue, id) = (package.queue.clone(), package.id.clone());
        Some(Self { queue, id, state, message: why.message, code: why.code })
    }
}

impl fmt::Display for NotCompleted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{} ended as {}", self.queue, escape(&self.id), self.state.as_str_name())?;
        if !self.message.is_empty() {
            write!(f, ": {}", escape(&self.message))?;
        }
        if !self.code.is_empty() {
            write!(f, " ({})", escape(&self.code))?;
        }
        Ok(())
    }
}

impl std::error::Error for NotCompleted {}

fn timestamp(at: Wall) -> prost_types::Timestamp {
    prost_types::Timestamp { seconds: (at.0 / 1000) as i64, nanos: ((at.0 % 1000) * 1_000_000) as i32 }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::v1::Failure as LastFailure;

    #[test]
    fn an_uncompleted_package_converts_to_an_error() {
        let ended = |state: State| Package {
            queue: "sums".into(),
            id: "a".into(),
            state: state as i32,
            last_failure: Some(LastFailure { message: "no luck".into(), code: "E7".into(), ..Default::default() }),
            ..Default::default()
        };
        assert_eq!(ended(State::Completed).completed().unwrap().id, "a");
        let error = ended(State::Dead).completed().unwrap_err();
        assert_eq!((error.state, &*error.message, &*error.code), (State::Dead, "no luck", "E7"));
        assert_eq!(error.to_string(), "sums/a ended as DEAD: no luck (E7)");
        assert_eq!(ended(State::Expired).completed().unwrap_err().to_string(), "sums/a ended as EXPIRED");
    }
}
