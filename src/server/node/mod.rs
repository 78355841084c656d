//! The composition root: builds a node from its configuration and runs it until it is told to stop.
//!
//! Order of start: bind, so that a taken port is told before the log is touched; recover; take part;
//! serve. Order of stop: hand leadership over, say "not ready", let calls finish for a while, stop
//! Raft, let go of the disk.
//!
//! Invariants: a node is ready (for whoever started it) once it recovered and listens, not when a
//! leader exists, or a rolling start would wait for itself. Everything from outside comes through
//! [`Surroundings`], so that a whole node runs inside a simulation. No panic is survived but
//! history's: [`run`] ends the process, and the log tells the next one all it needs.

mod grpc;
pub mod listen;
pub(crate) mod memory;
mod secrets;
#[cfg(test)]
mod tests;

use std::io::Write as _;
use std::sync::Arc;
use std::time::Duration;

use futures::future::OptionFuture;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tonic::transport::Server;
use wharf_base::env::{Env, Listener};
use wharf_base::types::limits;
use wharf_machine as machine;
use wharf_storage::disk::{Disk, RealDisk};
use wharf_storage::home::Claim;
use wharf_storage::wal::{self, Flusher};

use self::listen::Port;
use self::secrets::{CertificateFiles, Secrets};
use crate::api::{self, Api, Mode};
use crate::auth::Authenticator;
use crate::auth::audit::Audit;
use crate::backup::seed::{self, Seed};
use crate::config::{self, Config, Face};
use crate::gateway::Gateway;
use crate::notify::Notifier;
use crate::raft::membership::bootstrap::BootstrapNode;
use crate::raft::store::snapshots::Blocking;
use crate::raft::types::Member;
use crate::raft::{self, Fatal, Handle, SkipEntry, Tuning};
use crate::telemetry::{self, field};
use crate::{admin, dispatch, history, notify};

/// Why a node did not start, or stopped by itself.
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

/// What a node takes from outside.
pub struct Surroundings {
    pub env: Env,
    pub disk: Arc<dyn Disk>,
    pub flusher: Flusher,
    pub blocking: Blocking,
    /// See [`Tuning::stretch_len`]: a simulation has few tombstones.
    pub stretch_len: u64,
}

impl Surroundings {
    pub fn real() -> Self {
        Self {
            env: Env::real(),
            disk: Arc::new(RealDisk),
            flusher: Flusher::Thread,
            blocking: Blocking::Threads,
            stretch_len: limits::TOMBSTONES_A_STRETCH,
        }
    }
}

/// Validates the certificate and token files that a configuration names.
pub fn check_files(config: &Config) -> Result<(), config::Error> {
    secrets::load(config, Env::real().clock.wall()).map(drop)
}

/// Runs a node until SIGTERM or SIGINT has drained it. A second signal ends it at once. At SIGHUP the
/// configuration is read `again`, for what may change while it runs: the log level, certificates and token files.
pub async fn run(
    config: Config,
    level: telemetry::Level,
    again: impl Fn() -> Result<Config, config::Error>,
) -> Result<(), Error> {
    run_in(Surroundings::real(), config, level, again).await
}

/// The same, wherever it is.
async fn run_in(
    around: Surroundings,
    config: Config,
    level: telemetry::Level,
    again: impl Fn() -> Result<Config, config::Error>,
) -> Result<(), Error> {
    die_of_panics();
    listen::raise_open_file_limit();
    let mut signals = Signals::new()?;
    let mut hangup = signal(SignalKind::hangup())?;
    machine::salt([around.env.random.next(), around.env.random.next()]);
    let mut certificates = CertificateFiles::new(config.clone());
    let mut node = tokio::select! {
        started = Node::start(&config, around) => started?,
        // It serves nobody yet, and recovers from any end.
        () = signals.next() => return Ok(()),
    };
    // Without a service manager there is nobody to tell.
    let _ = sd_notify::notify(false, &[sd_notify::NotifyState::Ready]);
    let mut in_force = config.log.level.clone();
    let has_tls = node.secrets.tls.is_some();
    let stopped = loop {
        tokio::select! {
            error = node.failed() => break Err(error),
            () = signals.next() => break Ok(()),
            Some(()) = hangup.recv() => {
                let read = again();
                if let Ok(read) = &read {
                    certificates = CertificateFiles::new(read.clone());
                    node.reload(read);
                }
                reload(&config, &mut in_force, &level, read);
            }
            () = certificates.changed(), if has_tls => certificates.reload(&node.secrets),
        }
    };
    let _ = sd_notify::notify(false, &[sd_notify::NotifyState::Stopping]);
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

/// What SIGHUP does with the configuration that was read again.
fn reload(started: &Config, in_force: &mut String, level: &telemetry::Level, again: Result<Config, config::Error>) {
    let read = match again {
        Ok(read) => read,
        Err(error) => return tracing::error!(%error, "SIGHUP: nothing was changed"),
    };
    let log = config::Log { level: started.log.level.clone(), ..read.log.clone() };
    let others = Config { log, tls: started.tls.clone(), auth: started.auth.clone(), ..read.clone() };
    if others != *started || (read.tls.mode(), read.tls.admin) != (started.tls.mode(), started.tls.admin) {
        tracing::warn!("SIGHUP: some changed settings take effect only after a restart");
    }
    let tell = || tracing::info!(from = *in_force, to = read.log.level, "SIGHUP: reloaded log.level");
    // Said while it can be heard: before a quieter level, after a louder one.
    let heard = tracing::enabled!(tracing::Level::INFO);
    if heard {
        tell();
    }
    match level.set(&read.log.level) {
        Ok(()) if !heard => tell(),
        Ok(()) => {}
        Err(error) => return tracing::error!(%error, "SIGHUP: nothing was changed"),
    }
    *in_force = read.log.level;
}

/// A running node. Dropping it leaves its tasks to the runtime; see [`Node::stop`].
pub struct Node {
    handle: Handle,
    secrets: Secrets,
    fatal: mpsc::Receiver<Fatal>,
    /// Listeners that serve; one ends only when it is told to.
    listeners: Vec<(&'static str, JoinHandle<()>)>,
    pump: JoinHandle<()>,
    services: JoinHandle<()>,
    notifier: JoinHandle<()>,
    /// No new work: streams are sent away, health says so.
    leaving: CancellationToken,
    /// Connections are to finish.
    closing: CancellationToken,
    /// The latest of all: health and metrics over HTTP.
    ended: CancellationToken,
}

impl Node {
    /// Binds, recovers, takes part and serves.
    pub async fn start(config: &Config, around: Surroundings) -> Result<Self, Error> {
        let Surroundings { env, disk, flusher, blocking, stretch_len } = around;
        let (tls, tokens) = secrets::load(config, env.clock.wall())?;
        let client = bind(&env, "listen.client", &config.listen.client).await?;
        let peer = bind(&env, "listen.peer", &config.listen.peer).await?;
        let admin = bind(&env, "listen.admin", &config.listen.admin).await?;
        let admin_bound = admin.local_addr()?;
        let member = Member {
            peer_addr: config.advertised_at(Face::Peer, peer.local_addr()?),
            client_addr: config.advertised_at(Face::Client, client.local_addr()?),
            admin_addr: config.advertised_at(Face::Admin, admin_bound),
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
        let (most_clients, most) = listen::connection_limits(config.limits.connections);
        let port = |face, listener, most| Port { face, listener, most, tls: tls.clone(), handshakes: None };
        let mut listeners =
            vec![("admin", tokio::spawn(serve_admin(port(Face::Admin, admin, most), is_ready, ended.clone())))];

        let seed = match blocking {
            Blocking::Threads => Seed::find(&config.data_dir)?,
            Blocking::Inline => None,
        };
        let claim = claim_home(config, &env, disk, flusher, blocking).await?;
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
        let started = raft::start_seeded(options, seed).await?;

        let (to_dispatch, pump) = dispatch::new(started.handle.clone(), &env);
        let pump = tokio::spawn(pump.run(leaving.clone()));
        let history = start_history(config, &started.handle, &env, blocking, &leaving);
        let notified = notify::Counts::default();
        let notifier = Notifier::new(started.handle.clone(), to_dispatch.clone(), env.clone(), notified.clone());
        let notifier = tokio::spawn(notifier.allowing(config.webhooks.allow.clone()).run(leaving.clone()));
        let mut auth = Authenticator::new(started.handle.clone(), env.clock.clone(), tokens, audit);
        auth.peers_authenticated = tls.as_ref().is_some_and(|tls| tls.is_required());
        let secrets = Secrets { tls: tls.clone(), auth: Arc::new(auth), clock: env.clock.clone() };
        secrets.set_certificate_policy(config);
        let api = Api::with_auth(
            started.handle.clone(),
            to_dispatch.clone(),
            history.clone(),
            env.clone(),
            secrets.auth.clone(),
        );
        let routes = api.routes(Mode::Peer).add_service(started.peer);
        let server = raft::peer_server::configure(Server::builder());
        let service = |server, routes, keepalive| grpc::Service { server, routes, keepalive, closing: closing.clone() };
        listeners.push(service(server, routes, config.keepalive.to_peers()).spawn(port(Face::Peer, peer, most), None));
        let (client, routes) = (port(Face::Client, client, most_clients), api.routes(Mode::Client));
        let gateway = Arc::new(Gateway::new(routes.clone(), secrets.auth.clone(), config, admin_bound, most));
        // A simulation has one thread.
        let overflow = (blocking == Blocking::Threads).then(|| grpc::Overflow::new(to_dispatch)).transpose()?;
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
        // Nobody listens only when the admin listener failed, which `failed` tells.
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

    /// Access to the replicated state.
    pub fn handle(&self) -> &Handle {
        &self.handle
    }

    /// Waits until the node cannot go on, and tells why.
    pub async fn failed(&mut self) -> Error {
        let ended = futures::future::select_all(self.listeners.iter_mut().map(|(name, task)| {
            Box::pin(async move {
                // Why a task ended was told where it ended.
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

    /// Leaves as a good neighbour: hands leadership over, lets calls finish, flushes.
    pub async fn stop(self) {
        // First, so that streams are sent to who leads next.
        self.handle.hand_over().await;
        self.leaving.cancel();
        self.closing.cancel();
        let deadline = tokio::time::Instant::now() + Duration::from_millis(limits::SHUTDOWN_CALLS_MS);
        // Calls finish while Raft still runs. What peers stream to it ends only with it.
        let (of_clients, others): (Vec<_>, Vec<_>) =
            self.listeners.into_iter().partition(|(name, _)| *name == "client");
        end(of_clients, deadline).await;
        self.services.abort();
        self.notifier.abort();
        self.pump.abort();
        self.handle.halt().await;
        self.ended.cancel();
        end(others, deadline).await;
    }

    /// Stops as it is.
    pub async fn halt(self) {
        for (_, task) in &self.listeners {
            task.abort();
        }
        self.services.abort();
        self.notifier.abort();
        self.pump.abort();
        self.handle.halt().await;
    }
}

/// Waits for the listeners' last connections.
async fn end(listeners: Vec<(&'static str, JoinHandle<()>)>, deadline: tokio::time::Instant) {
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

async fn claim_home(
    config: &Config,
    env: &Env,
    disk: Arc<dyn Disk>,
    flusher: Flusher,
    blocking: Blocking,
) -> Result<Claim, Error> {
    let options = wal::Options {
        flusher,
        segment_bytes: config.limits.log_segment.as_u64(),
        cache_bytes: config.limits.log_cache.as_u64() as usize,
        secret: Some(env.random.next()),
        ..wal::Options::default()
    };
    let (dir, node, incarnation) = (config.data_dir.clone(), config.node, env.random.next());
    Ok(blocking.run(move || Claim::take(disk, &dir, node, incarnation, options)).await??)
}

fn bootstrap_list(config: &Config, member: &Member) -> Vec<BootstrapNode> {
    let of = |(node, peer_addr): (u64, String)| {
        let own = node == config.node;
        // The addresses of the others are learned when they answer.
        let told = |addr: &String| if own { addr.clone() } else { String::new() };
        BootstrapNode {
            node,
            peer_addr: if own { member.peer_addr.clone() } else { peer_addr },
            client_addr: told(&member.client_addr),
            admin_addr: told(&member.admin_addr),
        }
    };
    config.peers().into_iter().map(of).collect()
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

/// A simulation has one thread and no disk of its own kind: history is in memory there.
fn start_history(
    config: &Config,
    raft: &Handle,
    env: &Env,
    blocking: Blocking,
    leaving: &CancellationToken,
) -> history::Handle {
    if !config.history.enabled {
        return history::Handle::disabled(config.node);
    }
    let home = match blocking {
        Blocking::Threads => history::Home::Disk(config.data_dir.join("history")),
        Blocking::Inline => history::Home::Memory,
    };
    let keep =
        history::Keep { age_ms: config.history.keep.as_millis() as u64, bytes: config.history.max_size.as_u64() };
    history::Handle::start(raft, home, keep, env, leaving.clone())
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

/// SIGTERM and SIGINT.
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

/// A task that panicked would leave a node that looks alive. The process ends instead, before a
/// half-made step can be acted on; the cluster and the log cover it. Only history's own threads may
/// panic: what they do is derived, caught and begun anew.
fn die_of_panics() {
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |info| {
        print(info);
        if history::is_its_panic() {
            return;
        }
        if let Some(fatal) = raft::died_applying() {
            // Straight to stderr, like the panic itself: nothing buffers on the way to the abort.
            let _ = writeln!(std::io::stderr(), "{fatal}");
        }
        std::process::abort();
    }));
}
