//! The context of a call: its caller, whether it was forwarded, and its deadline.

use std::sync::Arc;

use tokio::time::{Duration, Instant};
use tonic::Request;
use tonic::metadata::MetadataMap;
use wharf_base::types::limits;

use super::caller::Caller;
use crate::api::errors::Refusal;
use crate::auth::Grant;

/// Marks a call that a follower forwarded. Read on the peer listener only.
pub const HOP: &str = "wharf-hop";
/// Response metadata with the leader's client address.
pub const LEADER: &str = "wharf-leader";
const GRPC_TIMEOUT: &str = "grpc-timeout";

/// The listener on which the services are mounted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// The client listener. Calls that need the leader are forwarded to it.
    Client,
    /// The peer listener, which serves forwarded calls and never forwards them again.
    Peer,
}

#[derive(Clone, Debug)]
pub struct Call {
    pub caller: Arc<Caller>,
    /// Another node forwarded the call.
    pub forwarded: bool,
    began: Instant,
    /// Slightly before the client's deadline, so that the client receives a specific error instead of timing out.
    deadline: Option<Instant>,
}

/// A tenth of the client's timeout, but no more than this, is reserved for sending the response.
const RESPONSE_MARGIN: Duration = Duration::from_millis(50);

impl Call {
    pub fn of<T>(request: &Request<T>, mode: Mode) -> Result<Self, Refusal> {
        let caller = request.extensions().get().cloned().ok_or(Refusal::Internal("a request was not authenticated"))?;
        Ok(Self::new(caller, request.metadata(), mode))
    }

    #[cfg(test)]
    pub fn unrestricted() -> Self {
        Self::new(Caller::unrestricted().into(), &MetadataMap::new(), Mode::Client)
    }

    pub fn grant(&self) -> &Grant {
        &self.caller.grant
    }

    fn new(caller: Arc<Caller>, metadata: &MetadataMap, mode: Mode) -> Self {
        let began = Instant::now();
        let timeout = metadata.get(GRPC_TIMEOUT).and_then(|value| value.to_str().ok()).and_then(parse_timeout);
        let forwarded = mode == Mode::Peer;
        Self {
            caller,
            forwarded,
            began,
            deadline: timeout.and_then(|timeout| began.checked_add(timeout - RESPONSE_MARGIN.min(timeout / 10))),
        }
    }

    /// The deadline of an ordinary call: the client's, or else the default.
    pub fn ends(&self) -> Instant {
        self.deadline.unwrap_or(self.began + Duration::from_millis(limits::DEFAULT_CALL_DEADLINE_MS))
    }

    /// The time until [`Self::ends`].
    pub fn left(&self) -> Duration {
        self.ends().saturating_duration_since(Instant::now())
    }

    /// The deadline of a call that may wait for days. It has no default.
    pub fn waits_until(&self) -> Option<Instant> {
        self.deadline
    }

    /// When the call stops waiting for a leader.
    pub fn leader_wait_ends(&self) -> Instant {
        self.ends().min(self.began + Duration::from_millis(limits::LEADER_WAIT_MS))
    }

    /// A context with the default deadline, for cleanup after the call has ended.
    pub fn for_cleanup(&self) -> Self {
        Self { deadline: None, ..self.renewed() }
    }

    /// The same call with its default deadline restarted. The client's deadline still applies.
    pub fn renewed(&self) -> Self {
        Self { began: Instant::now(), ..self.clone() }
    }
}

/// Parses a `grpc-timeout` header: at most 8 digits and a unit.
fn parse_timeout(text: &str) -> Option<Duration> {
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    if digits.is_empty() || digits.len() > 8 || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let count: u64 = digits.parse().ok()?;
    Some(match unit {
        "H" => Duration::from_secs(count * 3600),
        "M" => Duration::from_secs(count * 60),
        "S" => Duration::from_secs(count),
        "m" => Duration::from_millis(count),
        "u" => Duration::from_micros(count),
        "n" => Duration::from_nanos(count),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grpc_timeouts_are_parsed() {
        assert_eq!(parse_timeout("5S"), Some(Duration::from_secs(5)));
        assert_eq!(parse_timeout("250m"), Some(Duration::from_millis(250)));
        assert_eq!(parse_timeout("99999999H"), Some(Duration::from_secs(99_999_999 * 3600)));
        for bad in ["", "S", "5", "123456789S", "-1S", "5x", "5ä"] {
            assert_eq!(parse_timeout(bad), None, "{bad:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_default_deadline_applies_unless_the_call_waits() {
        let call = Call::new(Caller::unrestricted().into(), &MetadataMap::new(), Mode::Client);
        assert_eq!(call.left(), Duration::from_millis(limits::DEFAULT_CALL_DEADLINE_MS));
        assert_eq!(call.waits_until(), None);
        let mut metadata = MetadataMap::new();
        metadata.insert(GRPC_TIMEOUT, "100m".parse().unwrap());
        let call = Call::new(Caller::unrestricted().into(), &metadata, Mode::Client);
        assert_eq!(call.left(), Duration::from_millis(90));
        assert_eq!(call.waits_until(), Some(call.ends()));
        assert_eq!(call.leader_wait_ends(), call.ends());
        metadata.insert(GRPC_TIMEOUT, "1H".parse().unwrap());
        let call = Call::new(Caller::unrestricted().into(), &metadata, Mode::Client);
        let wait = call.leader_wait_ends() - Instant::now();
        assert_eq!(wait, Duration::from_millis(limits::LEADER_WAIT_MS), "the wait for a leader is shorter");
    }
}
