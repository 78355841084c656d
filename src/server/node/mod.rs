//! Builds a node from its configuration, and runs it until it is stopped.
//!
//! Startup binds the listeners first, so that a port conflict is reported before the log is touched. It then recovers the data
//! directory, starts Raft, and serves. Shutdown transfers leadership, reports "not ready", gives calls some time to finish, stops
//! Raft, and releases the data directory.
//!
//! The public async functions delegate to non-generic functions that return boxed futures. An `async fn` is compiled in the crate
//! that awaits it, so without these boundaries most of the server and openraft would be compiled in each caller.
//!
//! Invariants:
//! - Startup completes once the node has recovered and listens. It does not wait for a leader, or a rolling start would deadlock.
//! - The clock, network, randomness and disk come from a [`Platform`], so that a whole node can run in a simulation.
//! - Under [`run`], a panic outside history's threads aborts the process. The next start recovers from the log.

mod grpc;
pub mod listen;
pub(crate) mod memory;
mod secrets;
#[cfg(test)]
mod tests;
mod upgrade;

use std::io::Write as _;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, OptionFuture};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tonic::transport::Server;
use wharf_base::env::{Env, Listener};
use wharf_base::types::limits;
use wharf_machine as machine;
use wharf_storage::data_dir::LockedDir;
use wharf_storage::disk::{Disk, RealDisk};
use wharf_storage::wal::{self, Flusher};

use self::listen::Port;
use self::secrets::{CertificateFiles, Secrets};
use crate::api::{self, Api, Mode};
use crate::auth::Authenticator;
use crate::auth::audit::Audit;
use crate::backup::seed::{self, Seed};
use crate::config::{self, Config, ListenerKind};
use crate::gateway::Gateway;
use crate::notify::Notifier;
use crate::raft::Blocking;
use crate::raft::membership::bootstrap::BootstrapNode;
use crate::raft::types::Member;
use crate::raft::{self, Fatal, Handle, SkipEntry, Tuning};
use crate::telemetry::{self, field};
use crate::{admin, dispatch, history, notify};

/// Why a node failed to start, or had to stop.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot listen on {addr} ({key}): {error}")]
    Bind { key: &'static str, addr: String, error: std::io::Error },
    #[error(transparent)]
    Config(#[from] config::Error),
    #[error(transparent)]
    Seed(#[from] seed::Error),
    #[error(transparent)]
    Storage(#[from] wharf_storage::Error),
    #[error(transparent)]
    Fatal(#[from] Fatal),
    #[error("the {0} listener ended")]
    Listener(&'static str),
    #[error("{0}")]
    System(#[from] std::io::Error),
}

/// A node's external dependencies, real or simulated.
pub struct Platform {
    pub env: Env,
    pub disk: Arc<dyn Disk>,
    pub flusher: Flusher,
    pub blocking: Blocking,
    /// See [`Tuning::stretch_len`]. Simulations lower it because they have few tombstones.
    pub stretch_len: u64,
}

impl Platform {
    pub fn real() -> Self {
        Self {
            env: Env::real(),
            disk: Arc::new(RealDisk),
            flusher: Flusher::Thread,
            blocking: Blocking::Threads,
            stretch_len: limits::TOMBSTONES_PER_STRETCH,
        }
    }
}

/// Validates the certificate and token files that a configuration names.
pub fn check_files(config: &Config) -> Result<(), config::Error> {
    secrets::load(config, Env::real().clock.wall()).map(drop)
}

/// Runs a node until SIGTERM or SIGINT, and then stops it gracefully. A second signal stops it at once. SIGHUP calls
/// `load_config`, and applies the settings that can change at runtime: the log level, certificates and token files.
pub async fn run(
    config: Config,
    level: telemetry::Level,
    load_config: impl Fn() -> Result<Config, config::Error>,
) -> Result<(), Error> {
    run_in(Platform::real(), config, false, level, load_config).await
}

/// Like [`run`], for a node that is meant to be a cluster of its own. With an empty data directory it forms one at once, and it
/// keeps serving if the members of another cluster call it as one of theirs.
pub async fn run_standalone(
    config: Config,
    level: telemetry::Level,
    load_config: impl Fn() -> Result<Config, config::Error>,
) -> Result<(), Error> {
    run_in(Platform::real(), config, true, level, load_config).await
}

/// Like [`run`], on a given platform.
async fn run_in(
    platform: Platform,
    config: Config,
    is_standalone: bool,
    level: telemetry::Level,
    load_config: impl Fn() -> Result<Config, config::Error>,
) -> Result<(), Error> {
    // `load_config` stays in this small future, so that the boxed one is neither generic nor requires it to be `Send`.
    let (requests, mut pending) = mpsc::channel(1);
    let mut running = run_boxed(platform, config, is_standalone, level, requests);
    loop {
        tokio::select! {
            result = &mut running => return result,
            Some(reply) = pending.recv() => drop(reply.send(load_config())),
        }
    }
}

/// Asks [`run_in`] to load the configuration again.
type ConfigRequests = mpsc::Sender<oneshot::Sender<Result<Config, config::Error>>>;

#[inline(never)]
fn run_boxed(
    platform: Platform,
    config: Config,
    is_standalone: bool,
    level: telemetry::Level,
    requests: ConfigRequests,
) -> BoxFuture<'static, Result<(), Error>> {
    Box::pin(supervise(platform, config, is_standalone, level, requests))
}

async fn supervise(
    platform: Platform,
    config: Config,
    is_standalone: bool,
    level: telemetry::Level,
    requests: ConfigRequests,
) -> Result<(), Error> {
    abort_on_panic();
    listen::raise_open_file_limit();
    let mut signals = Signals::new()?;
    let mut hangup = signal(SignalKind::hangup())?;
    machine::salt([platform.env.random.next(), platform.env.random.next()]);
    let mut certificates = CertificateFiles::new(config.clone());
    let mut node = tokio::select! {
        started = Node::start_boxed(&config, platform, is_standalone) => started?,
        // The node has no clients yet, and startup is safe to interrupt.
        () = signals.next() => return Ok(()),
    };
    // There may be no service manager to notify.
    let _ = sd_notify::notify(&[sd_notify::NotifyState::Ready]);
    let mut current_level = config.log.level.clone();
    let has_tls = node.secrets.tls.is_some();
    let stopped = loop {
        tokio::select! {
            error = node.failed() => break Err(error),
            () = signals.next() => break Ok(()),
            Some(()) = hangup.recv() => {
                let (reply, loaded) = oneshot::channel();
                let _ = requests.send(reply).await;
                let Ok(read) = loaded.await else { continue };
                if let Ok(read) = &read {
                    certificates = CertificateFiles::new(read.clone());
                    node.reload(read);
                }
                reload(&config, &mut current_level, &level, read);
            }
            () = certificates.changed(), if has_tls => certificates.reload(&node.secrets),
        }
    };
    let _ = sd_notify::notify(&[sd_notify::NotifyState::Stopping]);
    match stopped {
        Ok(()) => tokio::select! {
            () = node.stop() => {}
            () = signals.next() => tracing::warn!("received a second signal; stopping immediately"),
        },
        Err(error) => {
            tracing::error!(%error, "the node cannot continue");
            node.halt().await;
            return Err(error);
        }
    }
    tracing::info!({ field::NODE } = config.node, "stopped");
    Ok(())
}

/// Applies a reloaded log level, and warns about changed settings that need a restart.
fn reload(
    started: &Config,
    current_level: &mut String,
    level: &telemetry::Level,
    loaded: Result<Config, config::Error>,
) {
    let read = match loaded {
        Ok(read) => read,
        Err(error) => return tracing::error!(%error, "SIGHUP: nothing was changed"),
    };
    let log = config::Log { level: started.log.level.clone(), ..read.log.clone() };
    let others = Config { log, tls: started.tls.clone(), auth: started.auth.clone(), ..read.clone() };
    if others != *started || (read.tls.mode(), read.tls.admin) != (started.tls.mode(), started.tls.admin) {
        tracing::warn!("SIGHUP: some changed settings take effect only after a restart");
    }
    let log_change = || tracing::info!(from = *current_level, to = read.log.level, "SIGHUP: reloaded log.level");
    // Log the change while INFO is enabled: before switching to a quieter level, or after switching to a more verbose one.
    let is_logged = tracing::enabled!(tracing::Level::INFO);
    if is_logged {
        log_change();
    }
    match level.set(&read.log.level) {
        Ok(()) if !is_logged => log_change(),
        Ok(()) => {}
        Err(error) => return tracing::error!(%error, "SIGHUP: nothing was changed"),
    }
    *current_level = read.log.level;
}

/// A running node. Dropping it leaves its tasks to the runtime; see [`Node::stop`].
pub struct Node {
    handle: Handle,
    secrets: Secrets,
    fatal: mpsc::Receiver<Fatal>,
    /// The listeners' tasks, which end only on shutdown or failure.
    listeners: Vec<(&'static str, JoinHandle<()>)>,
    pump: JoinHandle<()>,
    services: JoinHandle<()>,
    notifier: JoinHandle<()>,
    /// Cancelled first on shutdown: health checks fail, and worker streams get `Goaway`.
    leaving: CancellationToken,
    /// Cancelled to close gRPC connections gracefully.
    closing: CancellationToken,
    /// Cancelled last, to stop the admin listener.
    ended: CancellationToken,
}

impl Node {
    /// Binds the listeners, recovers the data directory, starts Raft, and begins to serve.
    pub async fn start(config: &Config, platform: Platform) -> Result<Self, Error> {
        Self::start_boxed(config, platform, false).await
    }

    /// Like [`Self::start`], for a cluster of its own; see [`run_standalone`].
    pub async fn start_standalone(config: &Config, platform: Platform) -> Result<Self, Error> {
        Self::start_boxed(config, platform, true).await
    }

    #[inline(never)]
    fn start_boxed(config: &Config, platform: Platform, is_standalone: bool) -> BoxFuture<'_, Result<Self, Error>> {
        Box::pin(Self::assemble(config, platform, is_standalone))
    }

    async fn assemble(config: &Config, platform: Platform, is_standalone: bool) -> Result<Self, Error> {
        let Platform { env, disk, flusher, blocking, stretch_len } = platform;
        let (tls, tokens) = secrets::load(config, env.clock.wall())?;
        let client = bind(&env, "listen.client", &config.listen.client).await?;
        let peer = bind(&env, "listen.peer", &config.listen.peer).await?;
        let admin = bind(&env, "listen.admin", &config.listen.admin).await?;
        let admin_bound = admin.local_addr()?;
        let member = Member {
            peer_addr: config.advertised_at(ListenerKind::Peer, peer.local_addr()?),
            client_addr: config.advertised_at(ListenerKind::Client, client.local_addr()?),
            admin_addr: config.advertised_at(ListenerKind::Admin, admin_bound),
            incarnation: 0,
        };
        tracing::info!(
            { field::NODE } = config.node,
            client = member.client_addr,
            peer = member.peer_addr,
            admin = member.admin_addr,
            version = env!("CARGO_PKG_VERSION"),
            "starting"
        );

        let (leaving, closing, ended) = (CancellationToken::new(), CancellationToken::new(), CancellationToken::new());
        let (ready, is_ready) = watch::channel(None);
        let (client_limit, limit) = listen::connection_limits(config.limits.connections);
        let port = |kind, listener, limit| Port { kind, listener, limit, tls: tls.clone(), handshakes: None };
        let mut listeners = vec![(
            "admin",
            tokio::spawn(serve_admin(port(ListenerKind::Admin, admin, limit), is_ready, ended.clone())),
        )];

        let seed = match blocking {
            Blocking::Threads => Seed::find(&config.data_dir)?,
            Blocking::Inline => None,
        };
        let claim = lock_data_dir(config, &env, disk, flusher, blocking).await?;
        let audit = start_audit(config, &env, blocking)?;
        let options = raft::Options {
            node: config.node,
            bootstrap: bootstrap_list(config, &member),
            member,
            machine_version: machine::version::CURRENT,
            env: Env { net: tls.as_ref().map_or(env.net.clone(), |tls| tls.for_peers(env.net.clone())), ..env.clone() },
            claim,
            blocking,
            skip_entry: config.recovery.skip_entry.map(|skip| SkipEntry { index: skip.index, crc: skip.crc }),
            tuning: tuning(config, stretch_len, blocking),
        };
        let detected_limit = detects_memory_limit(config, blocking).then_some(options.tuning.memory_limit_bytes);
        let upgrades_old_data = config.upgrade.old_data;
        let check =
            Box::new(move |recovered: &machine::Machine| upgrade::check(recovered.version(), upgrades_old_data));
        let formation = raft::Formation { seed, joins: config.cluster.join, is_standalone, check };
        let started = raft::start_with(options, formation).await?;

        let (dispatcher, pump) = dispatch::new(started.handle.clone(), &env);
        let pump = tokio::spawn(pump.run(leaving.clone()));
        let history = start_history(config, &started.handle, &env, blocking, &leaving);
        let notified = notify::Counts::default();
        let notifier = Notifier::new(started.handle.clone(), dispatcher.clone(), env.clone(), notified.clone());
        let notifier = tokio::spawn(notifier.allowing(config.webhooks.allow.clone()).run(leaving.clone()));
        let mut auth = Authenticator::new(started.handle.clone(), &env, tokens, audit);
        auth.peers_authenticated = tls.as_ref().is_some_and(|tls| tls.is_required());
        auth.trusts_network = config.insecure;
        let secrets = Secrets { tls: tls.clone(), auth: Arc::new(auth), clock: env.clock.clone() };
        secrets.set_certificate_policy(config);
        let api = Api::with_auth(
            started.handle.clone(),
            dispatcher.clone(),
            history.clone(),
            env.clone(),
            secrets.auth.clone(),
        );
        let routes = api.routes(Mode::Peer).add_service(started.peer);
        let server = raft::peer_server::configure(Server::builder());
        let service = |server, routes, keepalive| grpc::Service { server, routes, keepalive, closing: closing.clone() };
        listeners.push(
            service(server, routes, config.keepalive.to_peers()).spawn(port(ListenerKind::Peer, peer, limit), None),
        );
        let (client, routes) = (port(ListenerKind::Client, client, client_limit), api.routes(Mode::Client));
        let gateway = Arc::new(Gateway::new(routes.clone(), secrets.auth.clone(), config, admin_bound, limit));
        // A simulation has one thread.
        let overflow = (blocking == Blocking::Threads).then(|| grpc::Overflow::new(dispatcher)).transpose()?;
        listeners.push(service(api::server(), routes, config.keepalive.to_clients()).spawn(client, overflow));
        let services = tokio::spawn({
            let (leaving, tls, raft) = (leaving.clone(), tls.clone(), started.handle.clone());
            async move {
                tokio::select! {
                    biased;
                    () = api.run(leaving) => {}
                    Some(()) = OptionFuture::from(tls.as_ref().map(|tls| tls.run(&raft, &*env.clock))) => {}
                    Some(()) = OptionFuture::from(detected_limit.map(|bytes| memory::watch(&raft, bytes))) => {}
                }
            }
        });
        let sources = admin::Sources { raft: started.handle.clone(), history, notified, leaving: leaving.clone() };
        let sources = admin::Served { sources, auth: Some(secrets.auth.clone()), tls, gateway: Some(gateway) };
        // This fails only if the admin listener has ended, which `failed` reports.
        let _ = ready.send(Some(sources));
        tracing::info!({ field::NODE } = config.node, "recovered and listening");
        Ok(Self {
            handle: started.handle,
            secrets,
            fatal: started.fatal,
            listeners,
            pump,
            services,
            notifier,
            leaving,
            closing,
            ended,
        })
    }

    /// Reads the certificates and token files again. Whatever is invalid is logged, and its previous value stays.
    pub fn reload(&self, config: &Config) {
        self.secrets.reload(config);
    }

    pub fn handle(&self) -> &Handle {
        &self.handle
    }

    /// Waits for a fatal error.
    pub async fn failed(&mut self) -> Error {
        let ended = futures::future::select_all(self.listeners.iter_mut().map(|(name, task)| {
            Box::pin(async move {
                // The task has logged its own error.
                let _ = task.await;
                *name
            })
        }));
        tokio::select! {
            fatal = self.fatal.recv() => match fatal {
                Some(fatal) => fatal.into(),
                None => Fatal::Raft("its tasks ended unexpectedly".to_owned()).into(),
            },
            (name, _, _) = ended => Error::Listener(name),
        }
    }

    /// Stops gracefully: transfers leadership, lets calls finish, and flushes the log.
    pub async fn stop(self) {
        self.stop_boxed().await;
    }

    #[inline(never)]
    fn stop_boxed(self) -> BoxFuture<'static, ()> {
        Box::pin(self.drain())
    }

    async fn drain(self) {
        // Transfer first, so that `Goaway` can name the new leader.
        self.handle.hand_over().await;
        self.leaving.cancel();
        self.closing.cancel();
        let deadline = tokio::time::Instant::now() + Duration::from_millis(limits::SHUTDOWN_CALLS_MS);
        // Client calls need Raft in order to finish. Peer streams end only once Raft has stopped.
        let (clients, others): (Vec<_>, Vec<_>) = self.listeners.into_iter().partition(|(name, _)| *name == "client");
        join_listeners(clients, deadline).await;
        self.services.abort();
        self.notifier.abort();
        self.pump.abort();
        self.handle.halt().await;
        self.ended.cancel();
        join_listeners(others, deadline).await;
    }

    /// Stops at once, without transferring leadership or waiting for calls.
    pub async fn halt(self) {
        self.halt_boxed().await;
    }

    #[inline(never)]
    fn halt_boxed(self) -> BoxFuture<'static, ()> {
        for (_, task) in &self.listeners {
            task.abort();
        }
        self.services.abort();
        self.notifier.abort();
        self.pump.abort();
        Box::pin(async move { self.handle.halt().await })
    }
}

/// Waits for the listeners' connections to close, and aborts them at the deadline.
async fn join_listeners(listeners: Vec<(&'static str, JoinHandle<()>)>, deadline: tokio::time::Instant) {
    for (name, task) in listeners {
        let abort = task.abort_handle();
        if tokio::time::timeout_at(deadline, task).await.is_err() {
            tracing::warn!(listener = name, "closing connections that did not finish in time");
            abort.abort();
        }
    }
}

async fn bind(env: &Env, key: &'static str, addr: &str) -> Result<Box<dyn Listener>, Error> {
    env.net.bind(addr).await.map_err(|error| Error::Bind { key, addr: addr.to_owned(), error })
}

async fn lock_data_dir(
    config: &Config,
    env: &Env,
    disk: Arc<dyn Disk>,
    flusher: Flusher,
    blocking: Blocking,
) -> Result<LockedDir, Error> {
    let options = wal::Options {
        flusher,
        segment_bytes: config.limits.log_segment.as_u64(),
        cache_bytes: config.limits.log_cache.as_u64() as usize,
        secret: Some(env.random.next()),
        ..wal::Options::default()
    };
    let (dir, node, incarnation) = (config.data_dir.clone(), config.node, env.random.next());
    Ok(blocking.run(move || LockedDir::take(disk, &dir, node, incarnation, options)).await??)
}

fn bootstrap_list(config: &Config, member: &Member) -> Vec<BootstrapNode> {
    let entry = |(node, peer_addr): (u64, String)| {
        let own = node == config.node;
        // The other nodes' addresses are learned from their responses.
        let if_own = |addr: &String| if own { addr.clone() } else { String::new() };
        BootstrapNode {
            node,
            peer_addr: if own { member.peer_addr.clone() } else { peer_addr },
            client_addr: if_own(&member.client_addr),
            admin_addr: if_own(&member.admin_addr),
        }
    };
    config.listed_nodes().into_iter().map(entry).collect()
}

/// A simulation must not depend on the host.
fn detects_memory_limit(config: &Config, blocking: Blocking) -> bool {
    config.limits.memory.is_none() && blocking == Blocking::Threads
}

fn tuning(config: &Config, stretch_len: u64, blocking: Blocking) -> Tuning {
    let detected = || memory::limit().ok()?.filter(|_| detects_memory_limit(config, blocking));
    let memory_limit = config.limits.memory.map(|size| size.as_u64()).or_else(detected);
    if let Some(bytes) = memory_limit {
        tracing::info!(bytes, "this node has a memory limit, which caps the cluster's memory budget");
    }
    let millis = |duration: Duration| duration.as_millis() as u64;
    Tuning {
        heartbeat_ms: millis(config.raft.heartbeat),
        election_min_ms: millis(config.raft.election_min),
        election_max_ms: millis(config.raft.election_max),
        snapshot_every_log_bytes: config.raft.snapshot_every.as_u64(),
        log_keep_bytes: config.raft.log_keep.as_u64(),
        stretch_len,
        scrub_bytes_per_second: config.limits.scrub_rate.as_u64(),
        payload_cache_bytes: config.limits.payload_cache.as_u64(),
        keepalive: config.keepalive.to_peers(),
        memory_limit_bytes: memory_limit.unwrap_or(0),
        holds_version: config.upgrade.hold_version,
    }
}

/// A simulation keeps history in memory, because the store needs a thread and a real disk.
fn start_history(
    config: &Config,
    raft: &Handle,
    env: &Env,
    blocking: Blocking,
    leaving: &CancellationToken,
) -> history::Handle {
    if !config.history.enabled {
        raft.details().close();
        return history::Handle::disabled(config.node);
    }
    let location = match blocking {
        Blocking::Threads => history::Location::Disk(config.data_dir.join(history::DIR)),
        Blocking::Inline => history::Location::Memory,
    };
    let keep =
        history::Retention { age_ms: config.history.keep.as_millis() as u64, bytes: config.history.max_size.as_u64() };
    history::Handle::start(raft, location, keep, env, leaving.clone())
}

/// A simulation writes no real files.
fn start_audit(config: &Config, env: &Env, blocking: Blocking) -> std::io::Result<Audit> {
    let path = config.audit.file.clone().unwrap_or_else(|| config.data_dir.join("audit.log"));
    match blocking {
        Blocking::Threads => Audit::start(path, config.audit.file.is_some(), config.node, env.clock.clone()),
        Blocking::Inline => Ok(Audit::default()),
    }
}

async fn serve_admin(port: Port, ready: watch::Receiver<Option<admin::Served>>, ended: CancellationToken) {
    admin::serve_connections(port.connections(), move || ready.borrow().clone(), ended).await
}

struct Signals {
    term: Signal,
    int: Signal,
}

impl Signals {
    fn new() -> std::io::Result<Self> {
        Ok(Self { term: signal(SignalKind::terminate())?, int: signal(SignalKind::interrupt())? })
    }

    async fn next(&mut self) {
        tokio::select! {
            _ = self.term.recv() => tracing::info!("SIGTERM: draining"),
            _ = self.int.recv() => tracing::info!("SIGINT: draining"),
        }
    }
}

/// Makes a panic abort the process. Otherwise a panicked task would leave a node that looks healthy, and could act on a partial
/// update. History's threads are exempt, because their data is derived and their panics are caught.
fn abort_on_panic() {
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |info| {
        print(info);
        if history::is_history_thread() {
            return;
        }
        if let Some(fatal) = raft::died_applying() {
            // Write directly to stderr, because buffered output is lost in the abort.
            let _ = writeln!(std::io::stderr(), "{fatal}");
        }
        std::process::abort();
    }));
}
