//! A node serves its own state only if it knows the caller's current permissions.
//!
//! A node that is caught up knows them. Any other asks the leader. Without a leader, a node that knows that it is behind serves
//! nothing, and one that may be behind serves the console's view: everything for a short while, and then only metadata.

use std::sync::Arc;

use futures::StreamExt;
use tokio::time::{Duration, Instant, sleep, timeout};
use tonic::{Code, Status};
use wharf_base::proto::v1;
use wharf_base::proto::v1::auth_service_client::AuthServiceClient;
use wharf_base::types::limits;

use super::context::Call;
use super::forward::peer_request;
use super::{BoxStream, Core};
use crate::api::errors::Refusal;
use crate::auth::Failure;
use crate::raft::handle::Freshness;

/// How long a node that has lost the leader keeps serving payloads on the permissions that it knows.
const PAYLOAD_GRACE: Duration = Duration::from_secs(30);
/// A running leader contacts a restarted node within this time.
const STARTUP: Duration = Duration::from_secs(3);
const SYNC: Duration = Duration::from_millis(limits::ACCESS_SYNC_MS);

/// What this node may show a caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Visible {
    Everything,
    Metadata,
}

pub fn unverified() -> Status {
    Refusal::from(Failure::Unverified).into()
}

impl Call {
    pub fn metadata_only(&self) -> Self {
        let mut call = self.clone();
        Arc::make_mut(&mut call.caller).grant = Arc::new(self.grant().metadata_only());
        call
    }
}

impl Core {
    pub(crate) async fn visible_to(&self, call: &Call) -> Result<Visible, Status> {
        let until = call.ends().min((self.began + STARTUP).max(Instant::now()) + SYNC);
        loop {
            let freshness = self.raft.freshness();
            self.auth.recheck(call.grant()).map_err(Refusal::from)?;
            if freshness == Freshness::Current {
                return Ok(Visible::Everything);
            }
            match (
                Box::pin(self.leader_confirms(call)).await?,
                without_leader(freshness, self.began.elapsed(), call.grant().is_enforced()),
            ) {
                (Some(true), _) => return Ok(Visible::Everything),
                (None, Some(visible)) => return Ok(visible),
                _ if Instant::now() >= until || self.raft.stands_apart() => return Err(unverified()),
                _ => sleep(Duration::from_millis(25)).await,
            }
        }
    }

    /// Whether the leader gives the caller the same grant, or `None` if it is unreachable.
    async fn leader_confirms(&self, call: &Call) -> Result<Option<bool>, Status> {
        let leader = self.raft.standing().borrow().leader.clone();
        let Some(channel) = leader.and_then(|leader| self.raft.peer_channel(leader.node)) else { return Ok(None) };
        let (mut leader, grant) = (AuthServiceClient::new(channel), call.grant());
        let limit = self.raft.peer_timeout(limits::ACCESS_SYNC_MS).min(call.left() / 2);
        match timeout(limit, leader.get_auth(peer_request(call, v1::GetAuthRequest {}))).await {
            Ok(Ok(response)) => {
                let v1::GetAuthResponse { enabled, principal, allow, .. } = response.into_inner();
                Ok(Some(
                    !enabled
                        || (allow == grant.permissions().entries() && (grant.is_admin() || principal == grant.name())),
                ))
            }
            Ok(Err(status)) if status.code() == Code::Unauthenticated => Err(super::forward::without_metadata(status)),
            _ => Ok(None),
        }
    }

    /// A node that catches up applies a revocation and what follows it at once, so each response is checked.
    pub(crate) fn rechecked<T: 'static>(&self, call: &Call, responses: BoxStream<T>) -> BoxStream<T> {
        let (auth, grant) = (self.auth.clone(), call.caller.grant.clone());
        Box::pin(
            responses.map(move |response| auth.recheck(&grant).map_err(|why| Refusal::from(why).into()).and(response)),
        )
    }
}

/// What a node serves while it cannot ask the leader.
fn without_leader(freshness: Freshness, uptime: Duration, is_enforced: bool) -> Option<Visible> {
    match freshness {
        Freshness::Behind => None,
        Freshness::Unknown if uptime < STARTUP => None,
        Freshness::CutOff(since) if since < PAYLOAD_GRACE => Some(Visible::Everything),
        Freshness::CutOff(_) | Freshness::Unknown if is_enforced => Some(Visible::Metadata),
        _ => Some(Visible::Everything),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stale_permissions_show_no_payloads() {
        let secured = |freshness| without_leader(freshness, PAYLOAD_GRACE, true);
        assert_eq!(secured(Freshness::CutOff(SYNC)), Some(Visible::Everything));
        assert_eq!(secured(Freshness::CutOff(PAYLOAD_GRACE)), Some(Visible::Metadata));
        assert_eq!(secured(Freshness::Unknown), Some(Visible::Metadata));
        assert_eq!(without_leader(Freshness::Behind, PAYLOAD_GRACE, false), None);
        assert_eq!(without_leader(Freshness::Unknown, SYNC, false), None);
    }
}
