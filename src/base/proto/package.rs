//! Building a package to submit, and what became of one.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;

use super::durations::duration;
use super::text::escape;
use super::v1::{NewPackage, Package, State};
use crate::proto::v1::new_package::{Expiry, Schedule};
use crate::types::{Wall, limits};

impl NewPackage {
    /// A package for `queue`. The client mints its id if none is set.
    pub fn new(queue: impl Into<String>, payload: impl Into<Bytes>) -> Self {
        Self { queue: queue.into(), payload: payload.into(), ..Default::default() }
    }

    /// Unique in its queue; submitting the same twice makes one package.
    pub fn with_id(mut self, id: impl Into<String>) -> Self {
        self.id = id.into();
        self
    }

    /// Workers may ask for certain kinds only.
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

    /// 0 to 9, 9 first; the queue's default if not set.
    pub fn with_priority(mut self, priority: u32) -> Self {
        self.priority = Some(priority);
        self
    }

    /// Leases that may count before the package is dead; the queue's default if not set.
    pub fn with_max_attempts(mut self, attempts: u32) -> Self {
        self.max_attempts = Some(attempts);
        self
    }

    /// A queue that gets word of the package's end, whatever it is: a package with its id and labels, with the result
    /// as its payload.
    pub fn with_reply_to(mut self, queue: impl Into<String>) -> Self {
        self.reply_to = queue.into();
        self
    }

    /// A queue that gets the result as a package, in the step that completes this one; or, where no queue has that name, the
    /// subject under which it is published then.
    pub fn with_forward_to(mut self, to: impl Into<String>) -> Self {
        self.forward_to = to.into();
        self
    }

    /// Not due before this much time has passed since it was taken.
    pub fn with_delay(mut self, delay: Duration) -> Self {
        self.schedule = Some(Schedule::Delay(duration(delay)));
        self
    }

    /// Not due before this moment.
    pub fn with_not_before(mut self, at: Wall) -> Self {
        self.schedule = Some(Schedule::NotBefore(timestamp(at)));
        self
    }

    /// Expires this much time after it was taken, unless it is leased or finished by then.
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

    /// Expires at this moment, unless it is leased or finished by then.
    pub fn with_expire_time(mut self, at: Wall) -> Self {
        self.expiry = Some(Expiry::ExpireTime(timestamp(at)));
        self
    }
}

impl Package {
    /// Of a finished package: itself, with its result; or what its worker said against it, as an error.
    ///
    /// `client.call_package(request, within).await?.completed()?` is a call whose failures are all errors.
    pub fn completed(self) -> Result<Self, NotCompleted> {
        NotCompleted::of(&self).map_or(Ok(self), Err)
    }
}

/// Why a finished package has no result: it failed for good, expired or was cancelled.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NotCompleted {
    pub queue: String,
    pub id: String,
    pub state: State,
    /// What its last worker said, or who cancelled it. Empty: nobody said anything.
    pub message: String,
    /// The worker's own code for that, or none.
    pub code: String,
}

impl NotCompleted {
    /// Returns `None` if the package was completed.
    pub fn of(package: &Package) -> Option<Self> {
        let state = package.state();
        if state == State::Completed {
            return None;
        }
        // One that expired did so for no fault of its last attempt.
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
    fn what_a_worker_says_against_a_package_is_an_error() {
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
