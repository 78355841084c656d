//! The public gRPC API of a node.
//!
//! # The path of a submit
//!
//! 1. `request` authenticates the caller. On a follower it forwards the call to the leader, where it checks permissions.
//! 2. `services::package::submit` validates each package with `admission`, and `convert` turns it into its stored form.
//! 3. The service proposes the packages to Raft as one command, and waits until that is applied.
//! 4. The state machine's reply becomes the response. `errors` turns each rejection into a gRPC status.
//!
//! # Layers
//!
//! Each module uses only those above it. This file assembles them.
//!
//! | Module | Contents |
//! |---|---|
//! | `text` | String helpers |
//! | [`errors`] | gRPC codes, reasons and messages |
//! | `admission` | Checks before a proposal: fields, payload schemas and the content hash |
//! | `convert` | Conversion between public and stored messages |
//! | `local` | Unreplicated state in memory: rates, activity, listeners |
//! | `request` | Authentication, authorization, auditing and forwarding, and the handles that services share |
//! | `services` | One module for each gRPC service |
//!
//! # Invariants
//!
//! - Generated API types do not go further into the server, and only `errors` chooses codes and reasons.
//! - A call has a deadline, or waits in a bounded table. A stream has a bounded number of requests and responses in flight.
//! - No state kept here is needed for correctness.
//!
//! The state machine assigns packages to workers, `dispatch` tracks worker streams, and `node` owns the sockets and TLS.

mod admission;
mod compat;
mod convert;
pub mod errors;
mod local;
mod request;
mod services;
#[cfg(test)]
mod tests;
mod text;

use std::sync::Arc;

pub use compat::*;
use request::Core;
pub use request::{Api, Mode};
pub use services::backup::{restored_package, to_restore};
use services::health;
use services::package::SUBMIT_STREAM;
use services::worker::WORK;
use tokio::time::Duration;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::transport::Server;
use wharf_base::env::Env;
use wharf_base::proto::direct::Direct;
use wharf_base::proto::internal::listening_server::ListeningServer;
use wharf_base::proto::internal::provider_keys_server::ProviderKeysServer;
use wharf_base::proto::v1::access_service_server::AccessServiceServer;
use wharf_base::proto::v1::alert_service_server::AlertServiceServer;
use wharf_base::proto::v1::attribute_service_server::AttributeServiceServer;
use wharf_base::proto::v1::auth_service_server::AuthServiceServer;
use wharf_base::proto::v1::backup_service_server::BackupServiceServer;
use wharf_base::proto::v1::batch_service_server::BatchServiceServer;
use wharf_base::proto::v1::capacity_service_server::CapacityServiceServer;
use wharf_base::proto::v1::cluster_service_server::ClusterServiceServer;
use wharf_base::proto::v1::failure_service_server::FailureServiceServer;
use wharf_base::proto::v1::group_service_server::GroupServiceServer;
use wharf_base::proto::v1::inspect_service_server::InspectServiceServer;
use wharf_base::proto::v1::job_service_server::JobServiceServer;
use wharf_base::proto::v1::member_service_server::MemberServiceServer;
use wharf_base::proto::v1::package_service_server::PackageServiceServer;
use wharf_base::proto::v1::provider_service_server::ProviderServiceServer;
use wharf_base::proto::v1::queue_service_server::QueueServiceServer;
use wharf_base::proto::v1::quota_service_server::QuotaServiceServer;
use wharf_base::proto::v1::route_service_server::RouteServiceServer;
use wharf_base::proto::v1::schedule_service_server::ScheduleServiceServer;
use wharf_base::proto::v1::selection_service_server::SelectionServiceServer;
use wharf_base::proto::v1::step_service_server::StepServiceServer;
use wharf_base::proto::v1::topology_service_server::TopologyServiceServer;
use wharf_base::proto::v1::worker_service_server::WorkerServiceServer;
use wharf_base::proto::v1::workflow_service_server::WorkflowServiceServer;
use wharf_base::types::limits;

use crate::auth::audit::Audit;
use crate::auth::{Authenticator, LocalTokens};
use crate::{dispatch, raft};

impl Api {
    pub fn new(raft: raft::Handle, dispatch: dispatch::Handle, history: crate::history::Handle, env: Env) -> Self {
        let auth = Authenticator::new(raft.clone(), &env, LocalTokens::default(), Audit::default());
        Self::with_auth(raft, dispatch, history, env, Arc::new(auth))
    }

    pub fn with_auth(
        raft: raft::Handle,
        dispatch: dispatch::Handle,
        history: crate::history::Handle,
        env: Env,
        auth: Arc<Authenticator>,
    ) -> Self {
        Self { core: Arc::new(Core::new(raft, dispatch, history, env, auth)), mode: Mode::Client }
    }

    /// The services to mount on a listener. The client listener also gets health and reflection, and the peer listener
    /// serves forwarded calls.
    pub fn routes(&self, mode: Mode) -> Routes {
        let api = Self { core: self.core.clone(), mode };
        let limit = match mode {
            Mode::Client => limits::MAX_CLIENT_MESSAGE_BYTES,
            Mode::Peer => limits::MAX_PEER_MESSAGE_BYTES,
        };
        macro_rules! limited {
            ($server:ident) => {
                $server::new(api.clone()).max_decoding_message_size(limit).max_encoding_message_size(limit)
            };
        }
        let packages = Direct { service: limited!(PackageServiceServer), method: SUBMIT_STREAM, most_bytes: limit };
        let routes = Routes::new(packages)
            .add_service(Direct { service: limited!(WorkerServiceServer), method: WORK, most_bytes: limit })
            .add_service(limited!(QueueServiceServer))
            .add_service(limited!(RouteServiceServer))
            .add_service(limited!(AttributeServiceServer))
            .add_service(limited!(TopologyServiceServer))
            .add_service(limited!(AlertServiceServer))
            .add_service(limited!(ClusterServiceServer))
            .add_service(limited!(MemberServiceServer))
            .add_service(limited!(GroupServiceServer))
            .add_service(limited!(CapacityServiceServer))
            .add_service(limited!(WorkflowServiceServer))
            .add_service(limited!(InspectServiceServer))
            .add_service(limited!(FailureServiceServer))
            .add_service(limited!(JobServiceServer))
            .add_service(limited!(ScheduleServiceServer))
            .add_service(limited!(BatchServiceServer))
            .add_service(limited!(AuthServiceServer))
            .add_service(limited!(AccessServiceServer))
            .add_service(limited!(QuotaServiceServer))
            .add_service(limited!(ProviderServiceServer))
            .add_service(limited!(SelectionServiceServer))
            .add_service(limited!(StepServiceServer))
            .add_service(limited!(BackupServiceServer));
        let routes = request::caller::authenticated(request::oversize::with_reasons(routes), api.clone());
        let checked = |routes| request::cluster_id::checked(routes, self.core.raft.clone());
        match mode {
            Mode::Client => health::mount(checked(routes), &self.core.health),
            Mode::Peer => {
                checked(routes.add_service(limited!(ListeningServer)).add_service(limited!(ProviderKeysServer)))
            }
        }
    }

    /// Runs the background tasks until the node stops: health reporting, credential checks, rate sampling, fan-out to
    /// listeners, reports of invalid submits, and schedules.
    pub async fn run(&self, stop: CancellationToken) {
        tokio::select! {
            () = stop.cancelled() => {}
            () = health::follow(&self.core.health, &self.core.raft) => {}
            () = self.core.watch_leader() => {}
            () = self.core.auth.run() => {}
            () = self.core.sample_rates() => {}
            () = self.core.listeners.run(&self.core.raft) => {}
            () = self.core.rejections.run() => {}
            () = crate::cron::run(&self.core.raft) => {}
        }
        self.core.stopping.cancel();
        health::not_serving(&self.core.health).await;
    }
}

/// A gRPC server with the limits of a client listener. `node` adds the routes and connections.
pub fn server() -> Server {
    const STREAM_WINDOW: u32 = 8 << 20;
    const CONNECTION_WINDOW: u32 = 16 << 20;
    Server::builder()
        .max_concurrent_streams(limits::MAX_STREAMS_PER_CONNECTION)
        // Calls that expire while this node is stalled must not make it close the connection. The default is 20.
        .http2_max_pending_accept_reset_streams(Some(limits::MAX_STREAMS_PER_CONNECTION as usize))
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_frame_size(limits::CLIENT_FRAME_BYTES)
        .http2_keepalive_interval(Some(Duration::from_millis(limits::KEEPALIVE_EVERY_MS)))
        .http2_keepalive_timeout(Some(Duration::from_millis(limits::KEEPALIVE_TIMEOUT_MS)))
}
