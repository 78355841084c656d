//! The openraft adapter: one Raft group whose state machine is [`wharf_machine`].
//!
//! A command goes from `handle` to `proposals` (group commit), through openraft to `store` and `transport`, and once
//! committed to `apply`, whose outcome returns through the proposer. Beside that path are `election`, `membership`,
//! `clock` (cluster time), `maintenance` (snapshots, log purging), `transfer` (snapshots for followers), `payloads`,
//! `space`, `probes`, `monitor` and `alarms`, `status` and `peer_server`. `transport::eligibility` decides whether this node takes part.
//!
//! Invariants: nothing is confirmed that a quorum has not on disk; "not applied" is said only when
//! it is certain; every peer call names who is meant, by incarnation. Only `raft` names
//! openraft's types; nobody outside holds more than a [`Handle`].
//!
//! Absent on purpose: listeners (the composition root mounts the Peer service), what commands mean,
//! forwarding of client calls (`api`), leader leases.

mod alarms;
pub(crate) mod apply;
mod clock;
mod election;
mod fatal;
pub mod handle;
mod interface;
mod maintenance;
pub mod membership;
mod monitor;
pub mod payloads;
pub mod peer_server;
mod probes;
mod proposals;
mod runtime;
mod settings;
mod space;
mod status;
pub(crate) mod store;
#[cfg(test)]
pub(crate) mod tests;
mod transfer;
mod transport;
pub mod types;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use apply::recovery::{self, Recovered};
pub use apply::state::died_applying;
#[cfg(test)]
pub(crate) use apply::state::naming as applying;
pub use apply::{changes, ring};
use election::{failover, leadership};
pub use fatal::Fatal;
pub use handle::Handle;
pub use membership::bootstrap;
use membership::bootstrap::{Bootstrap, BootstrapNode};
use membership::catch_up::CatchUp;
use membership::reconfig;
use membership::seeding::Seeding;
use openraft::async_runtime::watch::WatchReceiver as _;
use parking_lot::Mutex;
use payloads::compaction::Job;
use proposals::{proposer, read_index, ticker};
pub use settings::{SkipEntry, Tuning};
use status::counters;
use store::data_dir;
use store::log_store::LogStore;
use store::snapshots::{Blocking, SnapshotStore};
pub use store::{log_store, snapshots};
use tokio::sync::{Semaphore, mpsc, watch};
use transport::network;
use transport::peers::Peers;
use types::Member;
use wharf_base::env::Env;
use wharf_base::proto::direct::Direct;
use wharf_base::proto::internal::peer_server::PeerServer;
use wharf_base::types::{NodeId, limits};
use wharf_storage::home::Claim;
use wharf_storage::payloads::Journal;

use crate::backup::seed::Seed;

/// What a node's Raft is made of.
pub struct Options {
    pub node: NodeId,
    /// This node's addresses as its membership will know them; the incarnation is the directory's.
    pub member: Member,
    /// The nodes that form the cluster, this one among them. Empty: wait to be added to one.
    pub bootstrap: Vec<BootstrapNode>,
    /// The highest machine version that this program applies.
    pub machine_version: u32,
    pub env: Env,
    /// The data directory, not read yet.
    pub claim: Claim,
    pub blocking: Blocking,
    /// `recovery.skip_entry`.
    pub skip_entry: Option<SkipEntry>,
    pub tuning: Tuning,
}

/// A running Raft node.
pub struct Started {
    pub handle: Handle,
    /// To be mounted on the peer listener.
    pub peer: Direct<PeerServer<peer_server::Service>>,
    /// One message, the first reason, when the node cannot go on.
    pub fatal: mpsc::Receiver<Fatal>,
}

/// Starts Raft: recovers the state from snapshot and log, then takes part.
pub async fn start(options: Options) -> Result<Started, Fatal> {
    start_seeded(options, None).await
}

/// Like [`start`]. A cluster that this node helps to form begins with the seed's state.
pub async fn start_seeded(mut options: Options, seed: Option<Seed>) -> Result<Started, Fatal> {
    if seed.as_ref().is_some_and(|seed| seed.header.alone) {
        let Member { peer_addr, client_addr, admin_addr, .. } = options.member.clone();
        options.bootstrap = vec![BootstrapNode { node: options.node, peer_addr, client_addr, admin_addr }];
    }
    let random = Arc::clone(&options.env.random);
    runtime::scope(random, start_in_scope(options, seed)).await
}

async fn start_in_scope(options: Options, seed: Option<Seed>) -> Result<Started, Fatal> {
    let Options { node, mut member, bootstrap, machine_version, env, claim, blocking, skip_entry, tuning } = options;
    let (fatal, fatal_out) = mpsc::channel(1);
    let counters = Arc::new(counters::Counters::default());
    let (state, effects) =
        apply::State::new(node, machine_version, Arc::clone(&counters), blocking, skip_entry, fatal.clone());
    let files = claim.payloads.clone();
    state.cache.configure(tuning.payload_cache_bytes);
    let (journaled, keeps_files) = (files.clone(), seed.as_ref().is_some_and(|seed| seed.header.keeps_payload_files));
    let journal =
        blocking.run(move || Journal::open(&journaled)).await.map_err(|error| Fatal::Log(error.to_string()))?;
    let Recovered { home, applier, snapshot, fallback } = recovery::recover(claim, &state, keeps_files).await?;
    state.checks.enable();
    member.incarnation = home.identity().incarnation;
    let home = Arc::new(home);
    let disk = Arc::new(data_dir::DataDir::new(Arc::clone(&home)));
    let log = LogStore::new(disk.log());
    let store = Arc::new(SnapshotStore::new(disk.snapshots(), files.clone(), tuning.stretch_len));
    snapshot.inspect(|kept| store.set_current(kept));
    let adapter = apply::adapter::Adapter::new(applier, Arc::clone(&store), log.clone());
    let peers = Arc::new(Peers::new(node, member, home, machine_version, env));
    peers.report(|health| {
        (health.memory_limit, health.holds_version) = (tuning.memory_limit_bytes, tuning.holds_version)
    });
    let first_term = disk.log().vote().map_or(0, |vote| vote.term);
    let channels = Arc::new(network::Channels::new(Arc::clone(&peers), tuning.keepalive));
    let gone_vote = Arc::new(network::GoneVote::default());
    let (standing, standing_out) = watch::channel(handle::Standing::default());
    let proposer =
        Arc::new(proposer::Proposer::new(standing_out.clone(), Arc::clone(&state.version), Arc::clone(&counters)));
    let alarms = Arc::new(alarms::Alarms::new(Arc::clone(&peers.env().clock)));
    let space =
        Arc::new(space::DiskSpace::new(state.clone(), disk.clone(), peers.clone(), proposer.clone(), alarms.clone()));
    let progress = Arc::new(transfer::progress::Progress::default());
    let network = network::Network {
        peers: Arc::clone(&peers),
        channels: Arc::clone(&channels),
        gone_vote: Arc::clone(&gone_vote),
        log: log.clone(),
        spares: Arc::default(),
        payloads: files.clone(),
        progress: Arc::clone(&progress),
        space: Arc::clone(&space),
        blocking,
    };
    let stopped = |error: &dyn std::fmt::Display| Fatal::Raft(error.to_string());
    let config = Arc::new(config(tuning).validate().map_err(|error| stopped(&error))?);
    let raft =
        openraft::Raft::new(node, config, network, log.clone(), adapter).await.map_err(|error| stopped(&error))?;

    state.cache.end_replay();
    if let Err(refused) = fallback.check(&files) {
        let _ = raft.shutdown().await;
        return Err(refused);
    }
    // Raft has published its membership once it answers.
    raft.is_initialized().await.map_err(|error| stopped(&error))?;
    peers.follow(&raft.server_metrics().borrow_watched().clone());
    peers.eligibility.attach(raft.watch_log_progress());
    let stamper = Arc::new(clock::Stamper::new(Arc::clone(&state.time), Arc::clone(&peers)));
    let stopping = Arc::new(AtomicBool::new(false));
    let payloads = Arc::new(payloads::Payloads {
        reads: Arc::new(Semaphore::new(payloads::CONCURRENT_READS)),
        files,
        state: Arc::clone(&state),
        peers: Arc::clone(&peers),
        channels: Arc::clone(&channels),
    });
    let failover = Arc::new(failover::Failover {
        peers: Arc::clone(&peers),
        channels: Arc::clone(&channels),
        gone_vote,
        last: Mutex::new(None),
    });
    let leadership = leadership::Leadership {
        raft: raft.clone(),
        channels: Arc::clone(&channels),
        first_term,
        peers: Arc::clone(&peers),
        proposer: Arc::clone(&proposer),
        state: Arc::clone(&state),
        stamper: Arc::clone(&stamper),
        standing,
        disk: Arc::clone(&disk),
        stopping: Arc::clone(&stopping),
        tuning,
        fatal: fatal.clone(),
    };
    let catch_up = Arc::new(CatchUp::new(raft.clone(), Arc::clone(&peers), standing_out.clone(), &tuning));
    let reconfig = Arc::new(reconfig::Reconfig {
        catch_up: Arc::clone(&catch_up),
        raft: raft.clone(),
        peers: Arc::clone(&peers),
        channels: Arc::clone(&channels),
        proposer: Arc::clone(&proposer),
        state: Arc::clone(&state),
        standing: standing_out.clone(),
        one: Arc::default(),
    });
    let guard = peer_server::CommitGuard {
        peers: Arc::clone(&peers),
        log: log.clone(),
        space: Arc::clone(&space),
        catch_up,
        fatal: fatal.clone(),
    };
    let maintenance = maintenance::Maintenance {
        raft: raft.clone(),
        log,
        state: Arc::clone(&state),
        snapshots: Arc::clone(&store),
        peers: Arc::clone(&peers),
        progress: Arc::clone(&progress),
        reconfig: Arc::clone(&reconfig),
        disk: Arc::clone(&disk),
        space: Arc::clone(&space),
        standing: standing_out.clone(),
        tuning,
    };
    let prober = probes::Prober {
        raft: raft.clone(),
        peers: Arc::clone(&peers),
        channels: Arc::clone(&channels),
        alarms: Arc::clone(&alarms),
        configured: bootstrap.clone(),
        is_copy: AtomicBool::new(false),
        fatal: fatal.clone(),
    };
    let reads = read_index::Reads::spawn(raft.clone(), standing_out.clone());
    let admission = membership::admission::Admission {
        raft: raft.clone(),
        peers: Arc::clone(&peers),
        reads: Arc::clone(&reads),
        disk: Arc::clone(&disk),
        standing: standing_out.clone(),
        alarms: Arc::clone(&alarms),
        blocking,
    };
    let integrity = store::integrity::Integrity {
        node,
        disk: Arc::clone(&disk),
        snapshots: Arc::clone(&store),
        alarms: Arc::clone(&alarms),
        blocking,
    };
    let receiver = Arc::new(transfer::receive::Receiver {
        raft: raft.clone(),
        peers: Arc::clone(&peers),
        state: Arc::clone(&state),
        snapshots: Arc::clone(&store),
        disk: Arc::clone(&disk),
        space: Arc::clone(&space),
        journal: Arc::new(journal.into()),
    });
    let reclaimer = payloads::reclaim::Reclaimer {
        state: Arc::clone(&state),
        snapshots: Arc::clone(&store),
        receiver: Arc::clone(&receiver),
        log: disk.log(),
        space: Arc::clone(&space),
        alarms: Arc::clone(&alarms),
        keeps_files,
    };
    let monitor = monitor::Monitor {
        progress: Arc::clone(&progress),
        raft: raft.clone(),
        state: Arc::clone(&state),
        peers: Arc::clone(&peers),
        proposer: Arc::clone(&proposer),
        stamper: Arc::clone(&stamper),
        reconfig: Arc::clone(&reconfig),
        disk: Arc::clone(&disk),
        standing: standing_out.clone(),
        alarms: Arc::clone(&alarms),
    };
    let former = Bootstrap {
        raft: raft.clone(),
        peers: Arc::clone(&peers),
        channels: Arc::clone(&channels),
        nodes: bootstrap.clone(),
        seed: seed.clone().map(|seed| Seeding { seed, store: Arc::clone(&store), blocking }),
    };

    tokio::spawn(leadership.run());
    tokio::spawn(Arc::clone(&proposer).run(raft.clone(), Arc::clone(&stamper), disk.log()));
    tokio::spawn(ticker::run(Arc::clone(&state), Arc::clone(&stamper), Arc::clone(&proposer), standing_out.clone()));
    tokio::spawn(Arc::clone(&failover).run(raft.clone()));
    tokio::spawn(maintenance.run());
    tokio::spawn(prober.run());
    tokio::spawn(admission.run());
    tokio::spawn(integrity.run());
    tokio::spawn(Arc::clone(&space).run(payloads.files.clone()));
    tokio::spawn(reclaimer.run());
    for job in [Job::Compact, Job::Repair] {
        tokio::spawn(payloads::compaction::run(job, Arc::clone(&payloads), Arc::clone(&space)));
    }
    if let bytes_per_second @ 1.. = tuning.scrub_bytes_per_second {
        let (state, log) = (Arc::clone(&state), Arc::clone(disk.wal()));
        tokio::spawn(payloads::scrub::Scrubber { state, snapshots: store, log, bytes_per_second }.run());
    }
    tokio::spawn(monitor.run());
    tokio::spawn(Arc::clone(&state.changes).route());
    tokio::spawn(Arc::clone(&reconfig).run());
    tokio::spawn(async move {
        if let Err(refused) = former.run().await {
            // A reason that is already there counts more.
            let _ = fatal.try_send(refused.into());
        }
    });

    let service = peer_server::Service {
        raft: raft.clone(),
        peers: Arc::clone(&peers),
        failover,
        state: Arc::clone(&state),
        receiver,
        payloads: Arc::clone(&payloads),
        bootstrap_digest: bootstrap::digest(&bootstrap),
        guard,
        seed: seed.as_ref().map(Seed::origin).unwrap_or_default(),
    };
    let handle = Handle::new(handle::Inner {
        raft,
        peers,
        channels,
        proposer,
        state,
        reads,
        stamper,
        standing: standing_out,
        effects: Mutex::new(Some(effects)),
        disk,
        space,
        #[cfg(test)]
        progress,
        payloads,
        alarms,
        stopping,
        reconfig,
        tuning,
    });
    Ok(Started { handle, peer: service.into_server(), fatal: fatal_out })
}

/// Raft's own settings; docs/adr/0001 says why.
fn config(tuning: Tuning) -> openraft::Config {
    openraft::Config {
        cluster_name: "wharf".to_owned(),
        heartbeat_interval: tuning.heartbeat_ms,
        election_timeout_min: tuning.election_min_ms,
        election_timeout_max: tuning.election_max_ms,
        install_snapshot_timeout: limits::SNAPSHOT_TRANSFER_MS,
        // Snapshots and purging go by bytes: see `maintenance`.
        snapshot_policy: openraft::SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        enable_pre_vote: Some(true),
        // A stale follower gets the entries that it lost again (docs/adr/0007).
        allow_log_reversion: Some(true),
        // `membership::admission` enables elections once this node is eligible.
        enable_elect: false,
        enable_leader_restore: Some(false),
        ..openraft::Config::default()
    }
}
