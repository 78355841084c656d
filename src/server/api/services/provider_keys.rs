//! The internal `ProviderKeys` service, through which a follower has the leader fetch an identity provider's keys.

use tonic::{Request, Response, Status};
use wharf_base::proto::internal::provider_keys_server::ProviderKeys;
use wharf_base::proto::internal::{FetchKeysRequest, FetchKeysResponse};

use crate::api::request::Api;
use crate::api::request::freshness::unverified;
use crate::auth::Failure;

/// Served only on the peer listener.
#[tonic::async_trait]
impl ProviderKeys for Api {
    async fn fetch_keys(&self, request: Request<FetchKeysRequest>) -> Result<Response<FetchKeysResponse>, Status> {
        if self.core.raft.standing().borrow().leading.is_none() {
            return Err(unverified());
        }
        let revision = match self.core.auth.keys.refresh(&request.get_ref().issuer).await {
            Ok(()) => Some(self.core.revision()),
            Err(Failure::ProviderUnavailable) => None,
            Err(_) => return Err(unverified()),
        };
        Ok(Response::new(FetchKeysResponse { revision }))
    }
}
