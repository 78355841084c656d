//! Serves gRPC on a listener.
//!
//! Tasks run in the order in which they were woken. When thousands of clients reconnect at once, Raft's heartbeats would wait
//! behind them for seconds, and the election that follows would make them all reconnect again. So only the first client
//! connections share their threads with Raft, which is faster. The others, and all TLS handshakes, run on an [`Overflow`].

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, StreamExt};
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::transport::Server;
use wharf_base::env::link::{Keepalive, NO_PING_TIMEOUT, Rate};
use wharf_base::types::limits;

use super::listen::{Accepted, Port};
use crate::config::ListenerKind;
use crate::dispatch;

/// Connections that wait for the overflow threads. More wait in the kernel's backlog.
const HANDED_OVER: usize = 256;

/// A task that waits this long for its thread is a sign of overload.
const MAX_DELAY: Duration = Duration::from_millis(250);

/// Two more runtimes, each with as many threads as the current one. Handshakes have their own, so that established
/// connections do not queue behind them.
pub(super) struct Overflow {
    connections: Handle,
    handshakes: Handle,
    runtimes: Vec<Runtime>,
    dispatch: dispatch::Handle,
}

impl Overflow {
    pub fn new(dispatch: dispatch::Handle) -> io::Result<Self> {
        let threads = Handle::current().metrics().num_workers();
        let runtime = |name| Builder::new_multi_thread().worker_threads(threads).thread_name(name).enable_all().build();
        let runtimes = vec![runtime("wharf-clients")?, runtime("wharf-tls")?];
        Ok(Self {
            connections: runtimes[0].handle().clone(),
            handshakes: runtimes[1].handle().clone(),
            runtimes,
            dispatch,
        })
    }

    /// Measures how long new tasks wait. It never returns.
    async fn report_delays(&self) {
        loop {
            sleep(2 * MAX_DELAY).await;
            let mut probes =
                pin!(futures::future::join(self.connections.spawn(async {}), self.handshakes.spawn(async {})));
            while timeout(MAX_DELAY, &mut probes).await.is_err() {
                self.dispatch.report_delay();
            }
        }
    }
}

impl Drop for Overflow {
    fn drop(&mut self) {
        self.runtimes.drain(..).for_each(Runtime::shutdown_background);
    }
}

#[derive(Clone)]
pub(super) struct Service {
    pub server: Server,
    pub routes: Routes,
    pub keepalive: Keepalive,
    /// Cancelled to close the connections gracefully.
    pub closing: CancellationToken,
}

impl Service {
    /// Returns the listener's name and its task.
    pub fn spawn(self, port: Port, overflow: Option<Overflow>) -> (&'static str, JoinHandle<()>) {
        let (kind, keepalive) = (port.kind, self.keepalive);
        let rate = if kind == ListenerKind::Peer { Rate::PEER } else { Rate::CLIENT };
        let handshakes = overflow.as_ref().map(|overflow| overflow.handshakes.clone());
        let connections = Port { handshakes, ..port }.connections();
        let Some(overflow) = overflow else {
            let connections = connections.map(move |new| Accepted::new(new, keepalive, rate, None));
            return (kind.as_str(), tokio::spawn(self.serve(kind, connections)));
        };
        let (hand_over, handed_over) = mpsc::channel(HANDED_OVER);
        let others = ReceiverStream::new(handed_over).map(move |new| Accepted::new(new, keepalive, rate, None));
        let others = overflow.connections.spawn(self.clone().serve(kind, others));
        let permits = Arc::new(Semaphore::new(limits::CONNECTIONS_BESIDE_RAFT));
        let first = connections.filter_map(move |new| {
            let (permit, hand_over) = (Arc::clone(&permits).try_acquire_owned(), hand_over.clone());
            async move {
                match permit {
                    Ok(permit) => Some(Accepted::new(new, keepalive, rate, Some(permit))),
                    Err(_) => hand_over.send(new).await.map_or(None, |()| None),
                }
            }
        });
        let task = tokio::spawn(async move {
            tokio::select! {
                () = self.serve(kind, first) => {}
                () = overflow.report_delays() => {}
            }
            // That task logs its own failure.
            let _ = others.await;
        });
        (kind.as_str(), task)
    }

    async fn serve(self, kind: ListenerKind, connections: impl Stream<Item = Accepted>) {
        let server = self
            .server
            .http2_keepalive_interval(Some(self.keepalive.interval))
            .http2_keepalive_timeout(Some(NO_PING_TIMEOUT))
            .add_routes(self.routes);
        let connections = connections.map(io::Result::Ok);
        if let Err(error) = server.serve_with_incoming_shutdown(connections, self.closing.cancelled_owned()).await {
            tracing::error!(listener = kind.as_str(), %error, "the listener failed");
        }
    }
}
