//! Crashes and log corruption in a simulated cluster of three nodes, with the SDK's client and worker.
//!
//! The history must pass the checkers, and the same seed must give the same history and files, byte for byte.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use wharf_client::{Client, QueueSettings};
use wharf_storage::data_dir::Storage;
use wharf_storage::disk::{Crash, SimDisk};
use wharf_storage::log::{Entry, Log};
use wharf_storage::wal::{Flusher, Options as WalOptions};
use wharf_testkit::history::{Event, Recorder};
use wharf_testkit::rng::mix;
use wharf_testkit::sim::simulator::{DIR, LOG_SEGMENT, Simulator, client_addr, client_addrs, log_files};
use wharf_testkit::sim::{entropy, world};
use wharf_testkit::workload::{Producer, WorkerSpec, read_all};
use wharf_testkit::{checkers, wait};

use crate::subprocess;

const NODES: u64 = 3;
const QUEUE: &str = "q";
const PACKAGES: u64 = 400;
const PACKAGES_PER_SECOND: u32 = 200;
/// Simulated time that any wait may take.
const PATIENCE: Duration = Duration::from_secs(60);

/// Submits, waits for all work to finish, and does the final reads.
async fn produce(seed: u64, history: PathBuf, states: Arc<Mutex<Vec<String>>>) -> turmoil::Result {
    let env = world::env(mix(seed ^ 0xc11e));
    let recorder = Recorder::open(&history, "producer", &env)?;
    let client = Client::builder(&client_addrs(NODES)).env(env).build()?;
    client.create_queue(QUEUE, QueueSettings::default()).await?;
    let load = Producer { count: PACKAGES, ..Producer::new(QUEUE, PACKAGES_PER_SECOND) };
    let produced = load.start(client.clone(), recorder.clone()).finish().await;
    client.seal_queue(QUEUE, None).await?;
    client.wait_queue(QUEUE, PATIENCE).await?;
    read_all(&client, &recorder, produced.keys, true).await?;
    let index = client.fingerprint().await?;
    for node in 1..=NODES {
        let addr = client_addr(node);
        let ask = || async { client.state_hash(&addr, index, Duration::from_secs(5)).await.ok() };
        let state = wait::until(format!("the state of node {node}"), PATIENCE, ask).await?;
        states.lock().push(format!("{} at {}, broken: {:?}", state.hash, state.index, state.violations));
    }
    Ok(())
}

/// Works until the queue has ended.
async fn work(seed: u64, history: PathBuf) -> turmoil::Result {
    let env = world::env(mix(seed ^ 0x2047));
    let recorder = Recorder::open(&history, "worker", &env)?;
    let client = Client::builder(&client_addrs(NODES)).env(env.clone()).build()?;
    let queue = || async { client.get_queue(QUEUE).await.ok() };
    wait::until("the queue", PATIENCE, queue).await?;
    let spec =
        WorkerSpec { concurrency: 8, work_ms: 5, ..WorkerSpec::new("worker", &client_addrs(NODES), QUEUE, &history) };
    spec.run(env, recorder, futures::future::pending()).await?;
    Ok(())
}

/// A simulated cluster with one producer and one worker.
struct World {
    seed: u64,
    sim: Simulator,
    states: Arc<Mutex<Vec<String>>>,
}

#[derive(PartialEq, Eq, Serialize, Deserialize)]
struct Output {
    history: String,
    states: Vec<String>,
    /// The hash of each file, by node and path.
    files: BTreeMap<String, String>,
}

impl World {
    fn new(seed: u64) -> Self {
        entropy::fix();
        let mut sim = Simulator::new(seed, NODES, NODES, PATIENCE * 4, None).expect("a simulator");
        let (history, states) = (sim.history_path().to_owned(), Arc::default());
        sim.client("producer", produce(seed, history.clone(), Arc::clone(&states)));
        sim.client("worker", work(seed, history));
        Self { seed, sim, states }
    }

    fn confirmed(&self) -> usize {
        self.sim.history().expect("a history").confirmed().len()
    }

    /// Runs until `done`, which is checked every ten ticks.
    fn until(&mut self, what: &str, mut done: impl FnMut(&Self) -> bool) {
        let patience = self.sim.elapsed() + PATIENCE;
        while !done(self) {
            for _ in 0..10 {
                self.step(what);
            }
            assert!(self.sim.elapsed() < patience, "{}: no {what} within {PATIENCE:?}", again(self.seed));
        }
    }

    /// Returns true when the producer and the worker have finished.
    fn step(&mut self, what: &str) -> bool {
        let ended = self.sim.step().unwrap_or_else(|error| panic!("{}: waiting for {what}: {error}", again(self.seed)));
        assert_eq!(self.sim.ended(), [], "{}", again(self.seed));
        ended
    }

    /// Runs to the end, and checks the history and the nodes' states.
    fn finish(mut self) -> Output {
        while !self.step("the end of work") {}
        let again = again(self.seed);
        let history = self.sim.history().expect("a history");
        assert_eq!(history.confirmed().len() as u64, PACKAGES, "{again}");
        let violations = checkers::check_to_the_end(&history);
        assert!(violations.is_empty(), "{again}: {violations:#?}");
        let completed = |event: &Event| matches!(event, Event::Read { state: Some(state), last: true, .. } if state.ends_with("COMPLETED"));
        let completed = history.records().iter().filter(|record| completed(&record.event)).count();
        assert_eq!(completed as u64, PACKAGES, "{again}");
        let states = self.states.lock().clone();
        assert_eq!(states.len() as u64, NODES, "{again}");
        assert!(states.iter().all(|state| *state == states[0] && state.ends_with("[]")), "{again}: {states:#?}");

        let history = std::fs::read_to_string(self.sim.history_path()).expect("a history");
        Output { history, states, files: self.sim.finish() }
    }
}

/// The command that repeats a failure.
fn again(seed: u64) -> String {
    format!(
        "seed {seed}; again: WHARF_SEED={seed} cargo test --release --workspace --test sim node -- --include-ignored"
    )
}

pub fn seed() -> u64 {
    crate::subprocess::chosen_seed().unwrap_or(1)
}

/// The leader loses power under load, with torn writes, and comes back.
fn leader_crashes(seed: u64) -> Output {
    let mut world = World::new(seed);
    world.until("the first confirms", |world| world.confirmed() >= 100);
    let lost = world.sim.leader().unwrap_or_else(|| panic!("{}: there is no leader", again(seed)));
    world.sim.crash(lost, Crash::Tear(mix(seed)));
    let before = world.confirmed();
    assert!(before < PACKAGES as usize, "{}: the load was over before the crash", again(seed));
    world.until("confirms under another leader", |world| world.confirmed() >= before + 50);
    assert!(world.sim.leader().is_some_and(|leader| leader != lost), "{}", again(seed));
    world.sim.start(lost);
    world.finish()
}

const TEST: &str = "node::a_leader_crashes_under_load_and_the_same_seed_gives_the_same_bytes";

#[test]
fn a_leader_crashes_under_load_and_the_same_seed_gives_the_same_bytes() {
    let seed = seed();
    if subprocess::run_if_child(|| leader_crashes(seed)) {
        return;
    }
    let [first, second, other]: [Output; 3] = subprocess::run_all(TEST, [seed, seed, seed + 1]);
    let differs = first.history.lines().zip(second.history.lines()).find(|(a, b)| a != b);
    assert_eq!(differs, None, "{}: the runs diverge here", again(seed));
    assert_eq!(first.states, second.states, "{}", again(seed));
    assert!(first == second, "{}: the same seed gave different bytes", again(seed));
    assert!(first.history != other.history && first.files != other.files, "{}: the seed has no effect", again(seed));
}

/// The file and offset of the last flush in a node's log. Records are aligned to 8 bytes, and have their length at offset 4 and
/// their flush number at offset 8. The log ends where flush numbers stop being consecutive.
fn last_flush(disk: &SimDisk) -> (PathBuf, usize) {
    let mut found = None;
    for path in log_files(disk) {
        let bytes = disk.content(&path);
        let (mut at, mut flush) = (0, None);
        while let Some(header) = bytes.get(at..at + 20).filter(|header| header.iter().any(|byte| *byte != 0)) {
            let number = u64::from_le_bytes(header[8..16].try_into().expect("8 bytes"));
            if flush.is_some_and(|flush| !(flush..=flush + 1).contains(&number)) {
                break;
            }
            if flush != Some(number) {
                (flush, found) = (Some(number), Some((path.clone(), at)));
            }
            let length = u32::from_le_bytes(header[4..8].try_into().expect("4 bytes")) as usize;
            at += (20 + length).next_multiple_of(8);
        }
    }
    found.expect("a log with records")
}

/// Passes `inspect` the log that the node would find after a power loss.
fn with_recovered_log<R>(disk: &SimDisk, node: u64, inspect: impl FnOnce(&dyn Log) -> R) -> R {
    let (flusher, segment_bytes) = (Flusher::Inline, LOG_SEGMENT.as_u64());
    let options = WalOptions { flusher, segment_bytes, ..WalOptions::default() };
    let disk = disk.fork();
    disk.crash(Crash::DropUnsynced);
    let home = Storage::open(Arc::new(disk), Path::new(DIR), node, 0, options).expect("a log that opens");
    inspect(&*home.log)
}

fn last_index(disk: &SimDisk, node: u64) -> u64 {
    with_recovered_log(disk, node, |log| log.ends().last.map_or(0, |last| last.index))
}

pub fn entry(disk: &SimDisk, node: u64, index: u64) -> Option<Entry> {
    let read = with_recovered_log(disk, node, |log| log.read(index..index + 1, u64::MAX)).ok()?;
    read.wait().ok()?.pop()
}

/// Flips a bit in the last durable flush. Returns the first log index that is lost by this, if any.
fn corrupt(disk: &SimDisk, node: u64) -> Option<u64> {
    let (path, at) = last_flush(disk);
    let before = last_index(disk, node);
    disk.damage(&path, |bytes| bytes[at + 20] ^= 1);
    let after = last_index(disk, node);
    (after < before).then_some(after + 1)
}

/// A node cannot tell damage in its last flush from a torn write, so it drops entries that it acknowledged. The other nodes'
/// copies must make up for that.
fn assert_survives_corrupt_last_flush(stopped: impl Fn(u64) -> Vec<u64>) {
    let seed = seed();
    let mut world = World::new(seed);
    world.until("the first confirms", |world| world.confirmed() >= 100);
    // Find a moment when a follower's last flush has a committed entry that the other nodes also have.
    let found = loop {
        world.step("a flush of what is committed");
        let committed = world.sim.committed();
        let found = (1..=NODES).find_map(|node| {
            let durable = world.sim.disks()[&node].fork();
            durable.crash(Crash::DropUnsynced);
            let lost = corrupt(&durable, node).filter(|lost| *lost <= committed)?;
            let others = (1..=NODES).filter(|other| *other != node);
            others
                .map(|other| last_index(&world.sim.disks()[&other], other))
                .all(|last| last >= lost)
                .then_some((node, lost))
        });
        if let Some(found) = found.filter(|(node, _)| world.sim.leader() != Some(*node)) {
            break found;
        }
    };
    let (damaged, lost) = found;
    let acknowledged = entry(&world.sim.disks()[&damaged], damaged, lost);
    assert!(acknowledged.is_some(), "{}: entry {lost} cannot be read", again(seed));
    assert!(world.confirmed() < PACKAGES as usize, "{}: the load was over before the stop", again(seed));
    let stopped = stopped(damaged);
    for node in &stopped {
        world.sim.crash(*node, Crash::DropUnsynced);
    }
    assert_eq!(corrupt(&world.sim.disks()[&damaged], damaged), Some(lost), "{}: wrong entry lost", again(seed));
    for node in stopped {
        world.sim.start(node);
    }
    let disks = world.sim.disks().clone();
    world.finish();
    for (node, disk) in &disks {
        assert_eq!(entry(disk, *node, lost), acknowledged, "{}: entry {lost} of node {node}", again(seed));
    }
}

#[test]
#[ignore = "slow"]
fn a_corrupt_last_flush_loses_nothing_if_all_nodes_restart() {
    assert_survives_corrupt_last_flush(|_| (1..=NODES).collect());
}

#[test]
#[ignore = "slow"]
fn a_corrupt_last_flush_loses_nothing_if_only_its_node_restarts() {
    assert_survives_corrupt_last_flush(|damaged| vec![damaged]);
}
