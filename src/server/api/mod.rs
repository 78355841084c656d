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
//! | `pattern` | The pattern of an error, by which failures are grouped |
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
mod convert;
pub mod errors;
mod local;
mod pattern;
mod request;
mod services;
#[cfg(test)]
mod tests;
mod text;

use std::sync::Arc;

#[doc(hidden)]
pub use pattern::{summary as error_summary, without_colours};
use request::Core;
pub use request::{Api, Mode};
pub use services::backup::{restored_package, to_restore};
use services::health;
use tokio::time::Duration;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::transport::Server;
use wharf_base::env::Env;
use wharf_base::proto::internal::erasing_server::ErasingServer;
use wharf_base::proto::internal::listening_server::ListeningServer;
use wharf_base::proto::internal::provider_keys_server::ProviderKeysServer;
use wharf_base::proto::v1::sign_in_service_server::SignInServiceServer;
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

    /// The services to mount on a listener. The client listener also gets sign-in, health and reflection, and the peer listener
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
        let routes = request::routing::routes(&api, services::PUBLIC, limit);
        let routes = request::caller::authenticated(request::oversize::with_reasons(routes), api.clone());
        let checked = |routes| request::cluster_id::checked(routes, self.core.raft.clone());
        match mode {
            Mode::Client => {
                let sign_in = SignInServiceServer::new(api).max_decoding_message_size(limits::MAX_PUBLIC_REQUEST_BYTES);
                health::mount(checked(routes.add_service(sign_in)), &self.core.health)
            }
            Mode::Peer => {
                let routes = routes.add_service(limited!(ListeningServer)).add_service(limited!(ProviderKeysServer));
                checked(routes.add_service(limited!(ErasingServer)))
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
