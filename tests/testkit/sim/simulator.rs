//! Runs a cluster's nodes as turmoil hosts, with controls to crash them and to disturb their links, disks and clocks.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use bytesize::ByteSize;
use parking_lot::{Mutex, MutexGuard};
use wharf_base::env::{Clock, Env};
use wharf_base::types::Wall;
use wharf_server::config::{self, Advertise, Cluster, Config, Limits, Listen};
use wharf_server::node::{Node, Platform};
use wharf_server::raft::Blocking;
use wharf_server::raft::Handle;
use wharf_server::raft::handle::Status;
use wharf_storage::disk::{Crash, Disk, SimDisk};
use wharf_storage::space::SpaceStatus;
use wharf_storage::wal::Flusher;

use super::firewall::Firewall;
use super::world::{self, Skew};
use super::{blocked, time};
use crate::history::History;
use crate::rng::mix;
use crate::workload::Backups;

/// Where a node's files are on its disk.
pub const DIR: &str = "/data";
/// Small, because a simulated disk keeps preallocated zeros in memory.
pub const LOG_SEGMENT: ByteSize = ByteSize::mib(4);
/// A run writes a few MiB of log. These make nodes take snapshots, and need one after a short absence.
const SNAPSHOT_EVERY: ByteSize = ByteSize::mib(1);
const LOG_KEEP: ByteSize = ByteSize::kib(16);
/// Small, so that most payloads that wait pass through the disk.
const PAYLOAD_CACHE: ByteSize = ByteSize::kib(4);
/// Tombstones per snapshot part. Small, so that snapshots have parts.
const STRETCH_LEN: u64 = 4;
/// The minimum and maximum message latency without faults.
const LATENCY: (Duration, Duration) = (Duration::from_micros(200), Duration::from_millis(2));
const TICK: Duration = Duration::from_millis(1);
const SAMPLE_STATUS_EVERY: Duration = Duration::from_millis(10);
/// 2023-11-14.
pub const EPOCH: Duration = Duration::from_secs(1_700_000_000);

pub fn host(node: u64) -> String {
    format!("node-{node}")
}

pub fn client_addr(node: u64) -> String {
    format!("{}:7411", host(node))
}

pub fn peer_addr(node: u64) -> String {
    format!("{}:7412", host(node))
}

/// All client addresses, in the SDK's format.
pub fn client_addrs(nodes: u64) -> String {
    (1..=nodes).map(client_addr).collect::<Vec<_>>().join(",")
}

fn config(node: u64, founders: u64) -> Config {
    let everywhere = |port: u16| format!("0.0.0.0:{port}");
    Config {
        node,
        data_dir: DIR.into(),
        insecure: true,
        listen: Listen { client: everywhere(7411), peer: everywhere(7412), admin: everywhere(7413) },
        advertise: Advertise {
            client: Some(client_addr(node)),
            peer: Some(peer_addr(node)),
            admin: Some(format!("{}:7413", host(node))),
        },
        cluster: if node <= founders {
            let nodes = (1..=founders).map(|node| format!("{node}={}", peer_addr(node))).collect();
            Cluster { nodes, join: false }
        } else {
            Cluster { nodes: Vec::new(), join: true }
        },
        raft: config::Raft { snapshot_every: SNAPSHOT_EVERY, log_keep: LOG_KEEP, ..config::Raft::default() },
        limits: Limits { log_segment: LOG_SEGMENT, payload_cache: PAYLOAD_CACHE, ..Limits::default() },
        ..Config::default()
    }
}

/// Nodes that exited by themselves, with their errors.
type Ended = Arc<Mutex<Vec<(u64, String)>>>;
type Handles = Arc<Mutex<BTreeMap<u64, Handle>>>;
/// The latest status of each running node.
type Statuses = Arc<Mutex<BTreeMap<u64, Status>>>;

/// The parts of a node that survive its restarts.
#[derive(Clone)]
struct NodeContext {
    node: u64,
    config: Arc<Mutex<Config>>,
    /// Shared by all nodes; see [`Simulator::standalone`].
    standalone: Arc<AtomicU64>,
    seed: u64,
    disk: SimDisk,
    skew: Skew,
    firewall: Firewall,
    handles: Handles,
    statuses: Statuses,
}

/// Runs a node on the simulation's thread.
pub(super) fn surroundings(env: Env, disk: SimDisk) -> Platform {
    Platform { env, disk: Arc::new(disk), flusher: Flusher::Task, blocking: Blocking::Inline, stretch_len: STRETCH_LEN }
}

/// Runs a node's process until its host is crashed or the node fails.
async fn node(context: &NodeContext) -> anyhow::Result<()> {
    let config = context.config.lock().clone();
    config.validate()?;
    // Each start gets different random numbers.
    let starts_at = turmoil::sim_elapsed().unwrap_or_default().as_micros() as u64;
    let seed = mix(context.seed ^ context.node) ^ mix(starts_at);
    let env = world::of_node(seed, context.skew.clone(), context.firewall.clone());
    let platform = surroundings(env, context.disk.clone());
    let mut running = match context.standalone.load(Ordering::Relaxed) == context.node {
        true => Node::start_standalone(&config, platform).await?,
        false => Node::start(&config, platform).await?,
    };
    context.handles.lock().insert(context.node, running.handle().clone());
    let sampling = sample_status(context, running.handle().clone());
    tokio::select! {
        biased;
        error = running.failed() => Err(error.into()),
        never = sampling => never,
    }
}

/// Runs on the node's host, because [`Handle::status`] reads the node's clocks. From outside they show other times, which
/// the node would take for a clock jump.
async fn sample_status(context: &NodeContext, handle: Handle) -> anyhow::Result<()> {
    loop {
        let status = handle.status();
        context.statuses.lock().insert(context.node, status);
        tokio::time::sleep(SAMPLE_STATUS_EVERY).await;
    }
}

/// The true simulated time, for code outside of the hosts.
struct TrueClock(Arc<AtomicU64>);

impl Clock for TrueClock {
    fn wall(&self) -> Wall {
        Wall(EPOCH.as_millis() as u64 + self.0.load(Ordering::Relaxed))
    }
}

/// A temporary directory for this process. Its name is not random: two processes with fixed entropy would draw the same name, and
/// the second would draw again and diverge.
fn scratch() -> io::Result<tempfile::TempDir> {
    static COUNT: AtomicU64 = AtomicU64::new(0);
    let name = format!("wharf-sim-{}-{}", std::process::id(), COUNT.fetch_add(1, Ordering::Relaxed));
    // A killed process with the same id may have left it.
    match std::fs::remove_dir_all(std::env::temp_dir().join(&name)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    tempfile::Builder::new().prefix(&name).rand_bytes(0).tempdir()
}

/// A simulated cluster, which a test advances one tick at a time with [`Self::step`].
pub struct Simulator {
    seed: u64,
    nodes: u64,
    sim: turmoil::Sim<'static>,
    disks: BTreeMap<u64, SimDisk>,
    skews: BTreeMap<u64, Skew>,
    configs: BTreeMap<u64, Arc<Mutex<Config>>>,
    firewall: Firewall,
    handles: Handles,
    statuses: Statuses,
    ended: Ended,
    elapsed_ms: Arc<AtomicU64>,
    /// The node that runs with `--standalone`, or 0. A sole founder needs that to add members, and loses it with its disk.
    standalone: Arc<AtomicU64>,
    /// Nodes that are stopped.
    down: BTreeSet<u64>,
    /// The totals of node processes that have ended.
    snapshots_installed: u64,
    payload_files_damaged: u64,
    history: PathBuf,
    /// The history's temporary directory, unless it is kept.
    _dir: Option<tempfile::TempDir>,
}

impl Simulator {
    /// Creates nodes that start at the first step. The first `founders` form a cluster, and the others wait to be added. The
    /// simulation fails after `at_most`. The history goes to the new file `keep`, if given.
    pub fn new(seed: u64, nodes: u64, founders: u64, at_most: Duration, keep: Option<&Path>) -> io::Result<Self> {
        time::set_elapsed(Duration::ZERO);
        let sim = turmoil::Builder::new()
            .rng_seed(seed)
            .epoch(UNIX_EPOCH + EPOCH)
            .simulation_duration(at_most)
            .tick_duration(TICK)
            .min_message_latency(LATENCY.0)
            .max_message_latency(LATENCY.1)
            .tcp_capacity(4096)
            .build();
        let (history, dir) = match keep {
            Some(path) => (path.to_owned(), None),
            None => {
                let dir = scratch()?;
                (dir.path().join("history.jsonl"), Some(dir))
            }
        };
        File::create_new(&history)?;
        let mut sim = Self {
            seed,
            nodes,
            sim,
            disks: BTreeMap::new(),
            skews: BTreeMap::new(),
            configs: BTreeMap::new(),
            firewall: Firewall::default(),
            handles: Handles::default(),
            statuses: Statuses::default(),
            ended: Ended::default(),
            elapsed_ms: Arc::default(),
            standalone: Arc::new(AtomicU64::new(u64::from(founders == 1))),
            down: BTreeSet::new(),
            snapshots_installed: 0,
            payload_files_damaged: 0,
            history,
            _dir: dir,
        };
        for number in 1..=nodes {
            sim.add(number, founders);
        }
        Ok(sim)
    }

    fn add(&mut self, number: u64, founders: u64) {
        let context = NodeContext {
            node: number,
            config: Arc::new(Mutex::new(config(number, founders))),
            standalone: Arc::clone(&self.standalone),
            seed: self.seed,
            disk: SimDisk::new(),
            skew: Skew::default(),
            firewall: self.firewall.clone(),
            handles: Arc::clone(&self.handles),
            statuses: Arc::clone(&self.statuses),
        };
        self.disks.insert(number, context.disk.clone());
        self.skews.insert(number, context.skew.clone());
        self.configs.insert(number, context.config.clone());
        let ended = Arc::clone(&self.ended);
        self.sim.host(host(number), move || {
            let (context, ended) = (context.clone(), ended.clone());
            async move {
                if let Err(error) = node(&context).await {
                    ended.lock().push((context.node, format!("{error:#}")));
                }
                Ok(())
            }
        });
    }

    /// Adds a host whose program must finish before the run ends.
    pub fn client(&mut self, name: &str, program: impl Future<Output = turmoil::Result> + 'static) {
        self.sim.client(name, program);
    }

    /// Adds a host that can be crashed and restarted.
    pub fn host<F>(&mut self, name: &str, program: impl Fn() -> F + 'static)
    where
        F: Future<Output = turmoil::Result> + 'static,
    {
        self.sim.host(name, program);
    }

    pub fn nodes(&self) -> u64 {
        self.nodes
    }

    pub fn ip(&self, node: u64) -> std::net::IpAddr {
        self.sim.lookup(host(node))
    }

    pub fn disks(&self) -> &BTreeMap<u64, SimDisk> {
        &self.disks
    }

    pub fn elapsed(&self) -> Duration {
        self.sim.elapsed()
    }

    /// An environment for code outside of the hosts, such as the recorder of faults.
    pub fn outside(&self) -> Env {
        Env { clock: Arc::new(TrueClock(Arc::clone(&self.elapsed_ms))), ..world::env(self.seed) }
    }

    /// Advances one tick. Returns true when every client has finished.
    pub fn step(&mut self) -> anyhow::Result<bool> {
        let ended = self.sim.step().map_err(|error| anyhow::anyhow!("{error}"));
        time::set_elapsed(self.sim.elapsed());
        self.elapsed_ms.store(self.sim.elapsed().as_millis() as u64, Ordering::Relaxed);
        ended
    }

    /// Takes the nodes that exited by themselves since the last call, with their errors, and stops their hosts.
    pub fn ended(&mut self) -> Vec<(u64, String)> {
        let ended = std::mem::take(&mut *self.ended.lock());
        for (node, _) in &ended {
            self.end(*node);
        }
        ended
    }

    fn end(&mut self, node: u64) {
        // Release the lock before dropping the handle, because the node's tasks may take it.
        let handle = self.handles.lock().remove(&node);
        self.snapshots_installed += handle.as_ref().map_or(0, installed);
        self.payload_files_damaged += handle.as_ref().map_or(0, damaged);
        drop(handle);
        self.statuses.lock().remove(&node);
        if self.down.insert(node) {
            self.sim.crash(host(node));
        }
    }

    pub fn runs(&self, node: u64) -> bool {
        !self.down.contains(&node)
    }

    /// Whether the node is running and is not waiting to be added.
    pub fn is_participating(&self, node: u64) -> bool {
        self.runs(node) && self.handles.lock().get(&node).is_none_or(|handle| handle.waiting().is_none())
    }

    /// Whether the node reports a full disk.
    pub fn reports_full(&self, node: u64) -> bool {
        self.handles.lock().get(&node).is_some_and(|handle| handle.status().disk.status == SpaceStatus::Full.as_str())
    }

    /// How many snapshots the nodes have installed from a leader so far.
    pub fn snapshots_installed(&self) -> u64 {
        self.snapshots_installed + self.handles.lock().values().map(installed).sum::<u64>()
    }

    /// How many payload files the nodes have found missing or corrupt. No simulated fault explains one.
    pub fn payload_files_damaged(&self) -> u64 {
        self.payload_files_damaged + self.handles.lock().values().map(damaged).sum::<u64>()
    }

    /// The number of messages blocked on these links so far.
    pub fn blocked(&self, links: &[(String, String)]) -> u64 {
        let ip = |name: &String| self.sim.lookup(name.as_str());
        links.iter().map(|(from, to)| blocked::count(ip(from), ip(to))).sum()
    }

    /// An environment for a client whose links can be throttled.
    pub fn env(&self, seed: u64) -> Env {
        world::of_node(seed, Skew::default(), self.firewall.clone())
    }

    /// See [`Firewall::throttle`].
    pub fn throttle(&self, from: &str, to: &str, bytes_per_second: Option<u64>) {
        self.firewall.throttle((self.sim.lookup(from), self.sim.lookup(to)), bytes_per_second);
    }

    /// See [`Firewall::lose_large_packets`].
    pub fn lose_large_packets(&self, from: u64, to: u64, loses: bool) {
        self.firewall.lose_large_packets((self.ip(from), self.ip(to)), loses);
    }

    /// See [`Firewall::drop_connections`].
    pub fn drop_connections(&self, from: u64, to: u64) {
        self.firewall.drop_connections((self.ip(from), self.ip(to)));
    }

    /// Makes every name lookup of the nodes, and of clients with [`Self::env`], take this long.
    pub fn set_lookup_time(&self, time: Duration) {
        self.firewall.set_lookup_time(time);
    }

    /// The bytes that a node has received from the other nodes, across restarts.
    pub fn received(&self, node: u64) -> u64 {
        (1..=self.nodes).map(|from| self.firewall.received((self.ip(from), self.ip(node)))).sum()
    }

    /// The configuration of a node's next start.
    pub fn config(&self, node: u64) -> MutexGuard<'_, Config> {
        self.configs[&node].lock()
    }

    pub fn handle(&self, node: u64) -> Option<Handle> {
        self.handles.lock().get(&node).cloned()
    }

    /// A running node's status, at most 10 ms old. Unlike [`Handle::status`], it does not disturb the node.
    pub fn status(&self, node: u64) -> Option<Status> {
        self.statuses.lock().get(&node).cloned()
    }

    /// Backups from the state of the running nodes.
    pub fn backups(&self) -> Backups {
        let handles = Arc::clone(&self.handles);
        Backups::InProcess(Arc::new(move || handles.lock().values().cloned().collect()))
    }

    pub fn leader(&self) -> Option<u64> {
        let handles = self.handles.lock();
        handles.values().find(|handle| handle.standing().borrow().leading.is_some()).map(Handle::node)
    }

    pub fn committed(&self) -> u64 {
        let handles = self.handles.lock();
        handles.values().map(|handle| handle.status().committed_index).max().unwrap_or(0)
    }

    /// Stops a node, and applies `crash` to its disk's unsynced writes.
    pub fn crash(&mut self, node: u64, crash: Crash) {
        self.end(node);
        self.disks[&node].crash(crash);
    }

    /// Stops a node and empties its disk.
    pub fn wipe(&mut self, node: u64) {
        self.crash(node, Crash::DropUnsynced);
        self.disks[&node].wipe();
        let _ = self.standalone.compare_exchange(node, 0, Ordering::Relaxed, Ordering::Relaxed);
    }

    /// Stops a node and replaces its disk's content with an earlier [`SimDisk::fork`].
    pub fn roll_back(&mut self, node: u64, copy: &SimDisk) {
        self.end(node);
        self.disks[&node].restore(copy);
    }

    pub fn start(&mut self, node: u64) {
        self.sim.bounce(host(node));
        self.down.remove(&node);
    }

    pub fn crash_host(&mut self, name: &str) {
        self.sim.crash(name);
    }

    pub fn start_host(&mut self, name: &str) {
        self.sim.bounce(name);
    }

    pub fn step_clock(&self, node: u64, by_ms: i64) {
        self.skews[&node].step(by_ms);
    }

    /// Sets the maximum latency between two hosts. None restores the default.
    pub fn delay(&self, a: &str, b: &str, most: Option<Duration>) {
        self.sim.set_link_max_message_latency(a, b, most.unwrap_or(LATENCY.1));
    }

    /// Gives every message between two hosts this latency.
    pub fn set_latency(&self, a: &str, b: &str, one_way: Duration) {
        self.sim.set_link_latency(a, b, one_way);
    }

    /// Loses everything in flight between this node and another with this probability per tick.
    pub fn lose(&mut self, node: u64, chance: f64) {
        for other in (1..=self.nodes).filter(|other| *other != node) {
            self.sim.set_link_fail_rate(host(node), host(other), chance);
        }
    }

    /// Drops new messages in this direction. Those in flight still arrive.
    pub fn cut(&self, from: &str, to: &str) {
        self.sim.partition_oneway(from, to);
    }

    pub fn repair(&self, from: &str, to: &str) {
        self.sim.repair_oneway(from, to);
    }

    /// Resets connections and refuses new ones on exactly these links.
    pub fn reset<'a>(&self, links: impl Iterator<Item = &'a (String, String)>) {
        let ip = |name: &String| self.sim.lookup(name.as_str());
        self.firewall.reject(&links.map(|(from, to)| (ip(from), ip(to))).collect());
    }

    /// Holds messages between two hosts until [`Self::release`].
    pub fn hold(&self, a: &str, b: &str) {
        self.sim.hold(a, b);
    }

    pub fn release(&self, a: &str, b: &str) {
        self.sim.release(a, b);
    }

    /// The file to which all hosts record.
    pub fn history_path(&self) -> &Path {
        &self.history
    }

    pub fn history(&self) -> anyhow::Result<History> {
        Ok(History::load(&self.history)?)
    }

    /// Stops everything, and returns the hash of each file on the disks, by node and path.
    pub fn finish(self) -> BTreeMap<String, String> {
        // This also drops the hosts' sockets and timers.
        self.handles.lock().clear();
        drop(self.sim);
        let mut hashes = BTreeMap::new();
        for (node, disk) in &self.disks {
            for path in ["", "log", "snapshots", "payloads"].iter().flat_map(|below| files(disk, below)) {
                let hash = blake3::hash(&disk.content(&path)).to_string();
                hashes.insert(format!("{}:{}", host(*node), path.display()), hash);
            }
        }
        hashes
    }
}

pub fn log_files(disk: &SimDisk) -> Vec<PathBuf> {
    files(disk, "log")
}

/// The files in a subdirectory of a node's data directory, sorted by name.
pub fn files(disk: &SimDisk, below: &str) -> Vec<PathBuf> {
    let dir = Path::new(DIR).join(below);
    disk.list(&dir).unwrap_or_default().into_iter().map(|name| dir.join(name)).collect()
}

fn installed(handle: &Handle) -> u64 {
    handle.status().metrics.snapshots_installed
}

fn damaged(handle: &Handle) -> u64 {
    handle.status().metrics.payload_files_damaged
}
