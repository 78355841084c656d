//! The shared fixture: [`TestContext`] starts a cluster of real processes, records a history and runs the checkers on it.

use std::cell::Cell;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rustix::fs::{FlockOperation, flock};
use wharf::client::{BackoffSettings, Client, NewPackage, Queue, QueueSettings};
use wharf::config::Config;
use wharf::env::Env;
use wharf_testkit::checkers::{self, Violation};
use wharf_testkit::cluster::{Cluster, Options};
use wharf_testkit::history::{Answer, Event, History, Key, Recorder};
use wharf_testkit::wait;
use wharf_testkit::workload::{self, Producer, WorkerProcess, WorkerSpec, WorkerTask};

/// The one queue that most tests use.
pub const QUEUE: &str = "jobs";
/// The timeout for any wait. It is shorter than a lease, so that lease expiry cannot hide a lost delivery.
pub const SOON: Duration = Duration::from_secs(45);
/// The minimum and maximum election timeout, long enough that a stalled test machine causes no election. A killed
/// leader is detected without waiting for it.
const ELECTION: (Duration, Duration) = (Duration::from_secs(1), Duration::from_millis(1_500));
/// An unoptimized build gets a lighter load.
pub const OPTIMIZED: bool = !cfg!(debug_assertions);
/// The arguments that make this test binary run as a worker process.
const AS_WORKER: &[&str] = &["worker_process", "--exact", "--nocapture"];
/// The most violations that a failing test prints.
const MAX_VIOLATIONS_SHOWN: usize = 20;

thread_local! {
    /// Whether the test on this thread holds the exclusive claim.
    static IS_EXCLUSIVE: Cell<bool> = const { Cell::new(false) };
}

/// A file lock on the test machine's CPUs. Every [`TestContext`] holds it in shared mode.
pub struct Claim {
    _lock: Option<File>,
    exclusive: bool,
}

impl Claim {
    /// Waits until no other test runs a cluster. For tests that saturate the CPUs, which would starve other nodes.
    pub fn exclusive() -> Self {
        let claim = Self { _lock: Some(Self::lock(FlockOperation::LockExclusive)), exclusive: true };
        IS_EXCLUSIVE.set(true);
        claim
    }

    pub fn shared() -> Self {
        Self { _lock: (!IS_EXCLUSIVE.get()).then(|| Self::lock(FlockOperation::LockShared)), exclusive: false }
    }

    fn lock(operation: FlockOperation) -> File {
        let file =
            File::create(Path::new(env!("CARGO_TARGET_TMPDIR")).join("machine.lock")).expect("create the lock file");
        flock(&file, operation).expect("lock the file");
        file
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        IS_EXCLUSIVE.set(IS_EXCLUSIVE.get() && !self.exclusive);
    }
}

/// A cluster under test, with its history.
pub struct TestContext {
    pub cluster: Cluster,
    pub client: Client,
    pub recorder: Recorder,
    history: PathBuf,
    /// Last, so that it outlives the cluster.
    _claim: Claim,
}

/// The binary under test.
pub fn binary() -> &'static Path {
    Path::new(env!("CARGO_BIN_EXE_wharf"))
}

impl TestContext {
    /// Three nodes.
    pub async fn new() -> Self {
        Self::with(Options::new(binary())).await
    }

    /// Three nodes with proxies in front of their client ports.
    pub async fn proxied() -> Self {
        Self::with(Options { proxied: true, ..Options::new(binary()) }).await
    }

    pub async fn with(options: Options) -> Self {
        let _claim = Claim::shared();
        let test = std::thread::current().name().unwrap_or("NAME").to_owned();
        eprintln!("to rerun: cargo test --workspace --test it {test} -- --include-ignored");
        let mut cluster = Cluster::start(with_election_timeout(options)).await.expect("the cluster starts");
        eprintln!("files: {} (kept if the test fails)", cluster.dir().display());
        let history = cluster.dir().join("history.jsonl");
        let recorder = Recorder::open(&history, "test", &Env::real()).expect("open the history");
        cluster.record_to(recorder.clone());
        let client = cluster.client().expect("the cluster has addresses");
        Self { cluster, client, recorder, history, _claim }
    }

    /// Creates a queue that keeps its finished packages for the whole test.
    pub async fn queue(&self, name: &str, settings: QueueSettings) -> Queue {
        let settings = QueueSettings { keep_finished_count: Some(1_000_000), ..settings };
        self.client.create_queue(name, settings).await.expect("create the queue")
    }

    /// The default specification of a worker for [`QUEUE`].
    pub fn worker(&self, name: &str) -> WorkerSpec {
        self.worker_of(name, QUEUE)
    }

    pub fn worker_of(&self, name: &str, queue: &str) -> WorkerSpec {
        WorkerSpec::new(name, &self.cluster.addrs(), queue, &self.history)
    }

    /// Starts the worker as a task in this process.
    pub fn start(&self, worker: WorkerSpec) -> WorkerTask {
        worker.spawn().expect("the worker starts")
    }

    /// Starts the worker as a separate process.
    pub fn start_process(&self, worker: WorkerSpec) -> WorkerProcess {
        let program = std::env::current_exe().expect("find the test binary");
        worker.spawn_process(&program, AS_WORKER).expect("start the worker")
    }

    /// The history recorded so far.
    pub fn history(&self) -> History {
        History::load(&self.history).expect("read the history")
    }

    /// Polls the history until `find` returns a value.
    pub async fn wait_history<T>(&self, what: &str, within: Duration, find: impl Fn(&History) -> Option<T>) -> T {
        let found = wait::until(what, within, || async { find(&self.history()) }).await;
        found.unwrap_or_else(|error| panic!("{error}"))
    }

    /// Waits until `worker` has started `count` packages, including finished ones.
    pub async fn wait_begun(&self, worker: &str, count: usize) {
        let begun = |event: &Event| matches!(event, Event::Begin { .. });
        let what = format!("{worker} to start {count} packages");
        self.wait_history(&what, SOON, |history| (count_of(history, worker, begun) >= count).then_some(())).await;
    }

    /// Waits until `count` packages have been delivered to `worker`.
    pub async fn wait_delivered(&self, worker: &str, count: usize) {
        let delivered = |event: &Event| matches!(event, Event::Delivered { .. });
        let what = format!("the delivery of {count} packages to {worker}");
        self.wait_history(&what, SOON, |history| (count_of(history, worker, delivered) >= count).then_some(())).await;
    }

    /// Seals the queue and waits until all its packages have finished.
    pub async fn wait_ended(&self, queue: &str, within: Duration) -> Queue {
        self.client.seal_queue(queue, None).await.expect("seal the queue");
        self.client.wait_queue(queue, within).await.expect("the queue ends")
    }

    /// Reads every package, checks that the replicas agree, and runs the history checkers. All work must have finished.
    pub async fn verify_finished(&self, keys: impl IntoIterator<Item = Key>) -> History {
        let history = self.final_history(keys).await;
        self.assert_no_violations(checkers::check_to_the_end(&history));
        history
    }

    /// The same for tests that leave work unfinished.
    pub async fn verify(&self, keys: impl IntoIterator<Item = Key>) -> History {
        let history = self.final_history(keys).await;
        self.assert_no_violations(checkers::check(&history));
        history
    }

    async fn final_history(&self, keys: impl IntoIterator<Item = Key>) -> History {
        workload::read_all(&self.client, &self.recorder, keys, true).await.expect("read all packages");
        self.cluster.check_agreement().await.expect("the nodes agree");
        self.history()
    }

    fn assert_no_violations(&self, violations: Vec<Violation>) {
        let shown: Vec<String> = violations.iter().take(MAX_VIOLATIONS_SHOWN).map(ToString::to_string).collect();
        assert!(violations.is_empty(), "{} violations:\n{}", violations.len(), shown.join("\n"));
    }
}

/// Applies [`ELECTION`], unless the test sets its own timeouts.
fn with_election_timeout(options: Options) -> Options {
    let configure = options.configure.clone();
    let combined = move |config: &mut Config| {
        (config.raft.election_min, config.raft.election_max) = ELECTION;
        configure(config);
    };
    Options { configure: Arc::new(combined), ..options }
}

/// A producer for [`QUEUE`]. Unoptimized nodes on a busy machine cannot sustain any given rate, and an open loop would build a
/// backlog that outlasts every wait. So for those, the producer slows down when the cluster does.
pub fn producer(rate: u32) -> Producer {
    let open_loop = Producer::new(QUEUE, rate);
    if OPTIMIZED { open_loop } else { Producer { max_in_flight: 8, ..open_loop } }
}

/// Submits `count` packages and records them in the history.
pub async fn submit(ctx: &TestContext, queue: &str, count: usize) -> Vec<Key> {
    let keys: Vec<Key> = (0..count).map(|n| Key::new(queue, format!("p-{n:04}"))).collect();
    keys.iter().for_each(|key| ctx.recorder.record(Event::submit(key.clone())));
    let packages = keys.iter().map(|key| NewPackage::new(queue, "work").with_id(&key.id)).collect();
    let results = ctx.client.submit_many(packages).await;
    for (key, result) in keys.iter().zip(results) {
        let submitted = result.expect("submit");
        let answer = if submitted.duplicate { Answer::Duplicate } else { Answer::Ok };
        ctx.recorder.record(Event::Submitted { key: key.clone(), answer, reason: String::new() });
    }
    keys
}

/// Counts the events of `who` that satisfy `predicate`.
pub fn count_of(history: &History, who: &str, predicate: impl Fn(&Event) -> bool) -> usize {
    history.records().iter().filter(|record| record.who == who && predicate(&record.event)).count()
}

/// Converts to a protobuf duration.
pub fn duration(of: Duration) -> Option<prost_types::Duration> {
    Some(prost_types::Duration { seconds: of.as_secs() as i64, nanos: of.subsec_nanos() as i32 })
}

/// Backoff settings that retry immediately.
pub fn no_backoff() -> Option<BackoffSettings> {
    let initial = duration(Duration::from_millis(1));
    Some(BackoffSettings { initial, max: initial, multiplier: Some(1.0) })
}

/// How often a test repeats a fault: `WHARF_RUNS`, or once.
pub fn runs() -> usize {
    std::env::var("WHARF_RUNS").ok().and_then(|runs| runs.parse().ok()).unwrap_or(1)
}
