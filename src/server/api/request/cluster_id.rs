//! Rejects requests that are meant for another cluster.
//!
//! Behind a tunnel or NAT, a leader's advertised address can belong to another cluster on the client's network. A client
//! that follows a leader hint therefore names the cluster it expects. So does a node that calls another's API, because a
//! member that was recovered keeps its addresses in the new cluster.

use axum::extract::Request;
use axum::middleware::map_request;
use axum::response::Response;
use http::HeaderMap;
use http::header::USER_AGENT;
use tonic::Status;
use tonic::service::Routes;

use crate::api::errors::Refusal;
use crate::raft;

/// In a response, the node's cluster id. In a request, the id that the client expects.
pub const CLUSTER: &str = "wharf-cluster";

/// Adds the cluster id check to the routes.
pub fn checked(routes: Routes, raft: raft::Handle) -> Routes {
    let check = move |request: Request| {
        let checked: Result<Request, Response> = match mismatch(request.headers(), &raft) {
            Some(refusal) => Err(Status::from(refusal).into_http()),
            None => Ok(request),
        };
        std::future::ready(checked)
    };
    Routes::from(routes.into_axum_router().layer(map_request(check)))
}

fn mismatch(headers: &HeaderMap, raft: &raft::Handle) -> Option<Refusal> {
    let expected = expected(headers)?;
    let actual = raft.cluster_id_text();
    // A node without an id has not joined a cluster, and has no leader to serve the request.
    (!actual.is_empty() && actual != expected).then_some(Refusal::WrongCluster { actual })
}

/// The user agent is the one header that every gRPC library can set for a whole channel, so it may carry the id too.
fn expected(headers: &HeaderMap) -> Option<&str> {
    if let Some(id) = headers.get(CLUSTER) {
        return Some(id.to_str().unwrap_or_default());
    }
    let mut products = headers.get(USER_AGENT)?.to_str().ok()?.split(' ');
    products.find_map(|product| product.strip_prefix(CLUSTER)?.strip_prefix('/'))
}
