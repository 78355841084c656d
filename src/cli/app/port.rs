//! Recognizes an `--addr` that names a node's admin or peer port instead of its client port.

use std::time::Duration;

use tokio::time::{sleep, timeout};
use tonic::Code;
use wharf_base::tls;
use wharf_base::types::limits::MAX_HEALTH_RESPONSE_BYTES;

use crate::exit::{Exit, Failure};
use crate::input::args::Target;
use crate::tools::http;

/// How long a command runs before its addresses are checked, and the timeout of each check.
const CHECK_TIMEOUT: Duration = Duration::from_secs(1);

/// Resolves only if the addresses are wrong. The client would otherwise retry until its timeout.
pub async fn watch(target: &Target) -> Failure {
    sleep(CHECK_TIMEOUT).await;
    match check(target).await {
        Some(failure) => failure,
        None => std::future::pending().await,
    }
}

/// Whether an error came from something other than Wharf's API, which always gives a reason.
pub fn is_suspect(error: &anyhow::Error) -> bool {
    let error = error.chain().find_map(|cause| cause.downcast_ref::<wharf_client::Error>());
    error.is_some_and(|error| error.reason().is_empty())
}

/// An error if every address is known not to be a client port.
pub async fn check(target: &Target) -> Option<Failure> {
    let mut problems = Vec::new();
    for addr in &target.addr {
        problems.push(format!("{addr} {}", problem(target, addr).await?));
    }
    let message = format!("wrong port in --addr or WHARF_ADDR: {}", problems.join("; "));
    Some(Failure::new(Exit::Unreachable, message).next("use the node's client port (listen.client, 7411 by default)"))
}

async fn problem(target: &Target, addr: &str) -> Option<&'static str> {
    let error = target.client().ok()?.status_of(addr, CHECK_TIMEOUT).await.err()?;
    if error.code() == Code::Unimplemented {
        return Some("does not serve the client API; it may be a node's peer port");
    }
    let security = target.security.security();
    match timeout(CHECK_TIMEOUT, http::get(addr, &security, "/livez", MAX_HEALTH_RESPONSE_BYTES)).await.ok()? {
        Ok(response) => {
            response.starts_with("HTTP/1.1 200").then_some("speaks HTTP, not gRPC; it may be a node's admin port")
        }
        Err(error) => {
            tls::needs_node_certificate(&error).then_some("requires a node certificate; it may be a node's peer port")
        }
    }
}
