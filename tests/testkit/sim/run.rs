//! Runs one simulation: starts the cluster and its clients, injects the faults, heals them, and checks the result.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::RecvTimeoutError;
use std::time::Duration;

use anyhow::Context;
use futures::FutureExt;
use futures::future::LocalBoxFuture;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;
use wharf_client::{Client, Error, QueueSettings};

use super::faults::{Done, Faults, OPERATOR, Order, PRODUCER, REORGANIZER, worker_name};
use super::incidents::{Script, World};
use super::invariants::Invariants;
use super::plan::{Change, Plan};
use super::simulator::{Simulator, client_addr, client_addrs, peer_addr};
use super::{entropy, simulator, world};
use crate::history::{Key, Recorder};
use crate::report::{Report, RunData};
use crate::rng::{Rng, mix};
use crate::workload::clients::{Clients, QUEUE, queues};
use crate::workload::{Backups, Handling, WorkerSpec, compare, explain, read_all};
use crate::{checkers, wait};

/// Packages per second of the streaming and the unary producer.
const RATES: (u32, u32) = (60, 10);
/// The limit for each wait after the faults are healed.
const LIVE_WITHIN: Duration = Duration::from_secs(60);
/// A node that exited by itself is restarted after this time, as a service manager would do.
const RESTART_AFTER: Duration = Duration::from_millis(500);
/// The interval and timeout of the random reads.
const READ_EVERY: Duration = Duration::from_millis(25);
const READ_WITHIN: Duration = Duration::from_secs(1);
/// Half of the reads go to this many of the newest packages.
const NEWEST: u64 = 60;
/// One in this many packages that are read is also explained.
const EXPLAINED: u64 = 4;
/// A run is in a busy loop if one step takes this long in real time. The whole run has no limit, because a busy machine can make
/// it arbitrarily slow.
const HANGS_AFTER: Duration = Duration::from_secs(300);
/// When membership changes start, and the pause before a failed change is retried.
const CHANGE_MEMBERS_AFTER: Duration = Duration::from_secs(3);
const TRY_CHANGE_EVERY: Duration = Duration::from_millis(100);
/// The capacity of the operator's queue.
const ORDERS: usize = 64;

/// Set after each step, and cleared by the thread that waits for the run. A process has only one run.
static HAS_STEPPED: AtomicBool = AtomicBool::new(false);

/// Failures that the history does not show, collected from all simulated hosts.
#[derive(Clone, Default)]
struct Failures {
    broken: Arc<Mutex<Vec<String>>>,
}

impl Failures {
    fn add(&self, what: impl Into<String>) {
        self.broken.lock().push(what.into());
    }
}

/// Executes a plan. This process must not have run another. The history goes to the new file `keep`, if given.
pub fn run(plan: &Plan, keep: Option<&Path>) -> anyhow::Result<Report> {
    entropy::fix();
    // Use a new thread, because this one has already drawn its hash map seeds.
    let (plan, keep) = (plan.clone(), keep.map(Path::to_owned));
    let (ended, end) = std::sync::mpsc::sync_channel(1);
    std::thread::Builder::new().name("sim".into()).spawn(move || {
        // Fails only if the run has timed out.
        let _ = ended.send(Run::new(plan, keep.as_deref()).and_then(Run::finish));
    })?;
    loop {
        match end.recv_timeout(HANGS_AFTER) {
            Ok(report) => return report,
            Err(RecvTimeoutError::Timeout) if HAS_STEPPED.swap(false, Ordering::Relaxed) => {}
            Err(RecvTimeoutError::Timeout) => anyhow::bail!("the run hangs: no step has ended for {HANGS_AFTER:?}"),
            Err(RecvTimeoutError::Disconnected) => anyhow::bail!("the simulation itself panicked, see above"),
        }
    }
}

struct Run {
    plan: Plan,
    world: Rc<RefCell<World>>,
    invariants: Invariants,
    /// None once it is over.
    incident: Option<LocalBoxFuture<'static, anyhow::Result<()>>>,
    incident_over: CancellationToken,
    is_healed: bool,
    failures: Failures,
    /// The unexpected exits that were reported. A node that cannot start repeats its error.
    exits: BTreeSet<(u64, String)>,
    /// Nodes that exited by themselves, with the time of their restart.
    restarts: Vec<(Duration, u64)>,
}

impl Run {
    fn new(plan: Plan, keep: Option<&Path>) -> anyhow::Result<Self> {
        let seed = plan.seed;
        let sim = Simulator::new(seed, plan.nodes, plan.founders, plan.fault_time + LIVE_WITHIN * 4, keep);
        let at = keep.map_or("a temporary directory".into(), |path| path.display().to_string());
        let mut sim = sim.with_context(|| format!("cannot create the history file in {at}"))?;
        for (node, skew_ms) in (1..).zip(&plan.skews_ms) {
            sim.step_clock(node, *skew_ms);
        }
        let (history, failures) = (sim.history_path().to_owned(), Failures::default());
        let incident_over = CancellationToken::new();
        match &plan.incident {
            Some(incident) => incident.retention.configure(&sim),
            None => incident_over.cancel(),
        }
        let producer = produce(plan.clone(), history.clone(), sim.backups(), incident_over.clone());
        sim.client(PRODUCER, supervised(failures.clone(), PRODUCER, producer));
        if !plan.changes.is_empty() {
            sim.client(REORGANIZER, supervised(failures.clone(), REORGANIZER, change_members(plan.clone())));
        }
        let (orders, waiting) = mpsc::channel(ORDERS);
        let waiting = Arc::new(Mutex::new(Some(waiting)));
        let nodes = plan.nodes;
        sim.host(OPERATOR, move || {
            let waiting = waiting.lock().take();
            operate(seed, nodes, waiting)
        });
        for worker in 1..=plan.workers {
            let (history, failures, starts) = (history.clone(), failures.clone(), Arc::new(Mutex::new(0_u64)));
            sim.host(&worker_name(worker), move || {
                *starts.lock() += 1;
                let seed = mix(seed ^ mix(worker)) ^ *starts.lock();
                supervised(failures.clone(), "a worker", work(seed, worker, nodes, history.clone()))
            });
        }
        let recorder = Recorder::open(&history, "sim", &sim.outside())?;
        let faults = Faults::new(plan.clone(), orders);
        let world = Rc::new(RefCell::new(World { sim, faults, recorder }));
        let script = Script { world: Rc::clone(&world), plan: plan.clone() };
        Ok(Self {
            incident: plan.incident.clone().map(|incident| incident.run(script).boxed_local()),
            plan,
            world,
            invariants: Invariants::default(),
            incident_over,
            is_healed: false,
            failures,
            exits: BTreeSet::new(),
            restarts: Vec::new(),
        })
    }

    fn finish(mut self) -> anyhow::Result<Report> {
        let panics = Panics::capture();
        let stalled = loop {
            match self.world.borrow_mut().sim.step() {
                Ok(true) => break None,
                Ok(false) => HAS_STEPPED.store(true, Ordering::Relaxed),
                Err(error) => break Some(format!("the run did not end: {error}")),
            }
            if !panics.lock().is_empty() {
                break None;
            }
            self.invariants.check(&self.world.borrow().sim);
            self.advance_faults();
            self.restart();
            self.advance_incident();
        };
        self.failures.broken.lock().splice(..0, self.invariants.violations());
        self.failures.broken.lock().extend(stalled);
        self.failures.broken.lock().extend(panics.lock().drain(..));
        self.report()
    }

    fn advance_faults(&mut self) {
        let World { sim, faults, recorder } = &mut *self.world.borrow_mut();
        if sim.elapsed() >= self.plan.fault_time && !self.is_healed {
            self.is_healed = true;
            faults.heal(sim, recorder);
        } else if !self.is_healed || self.plan.incident.is_some() {
            // An incident that is late still injects faults, which must end.
            faults.advance(sim, recorder);
        }
    }

    fn advance_incident(&mut self) {
        let Some(result) = self.incident.as_mut().and_then(FutureExt::now_or_never) else { return };
        self.incident = None;
        self.world.borrow_mut().faults.postpone(None);
        self.incident_over.cancel();
        if let Err(error) = result {
            self.failures.add(format!("the incident: {error:#}"));
        }
    }

    /// Restarts nodes that exited by themselves, as they may after a disk failure.
    fn restart(&mut self) {
        let World { sim, faults, recorder } = &mut *self.world.borrow_mut();
        let now = sim.elapsed();
        for (node, why) in sim.ended() {
            let removed = why.contains("was removed from the cluster") && !self.plan.voters().contains(&node);
            if removed {
                faults.left(node);
                continue;
            }
            if !faults.disk_ended(node, &why, sim, recorder) && self.exits.insert((node, why.clone())) {
                self.failures.add(format!("node {node} exited unexpectedly at {now:?}: {why}"));
            }
            self.restarts.push((now + RESTART_AFTER, node));
        }
        let (due, later) = std::mem::take(&mut self.restarts).into_iter().partition(|(at, _)| *at <= now);
        self.restarts = later;
        for (_, node) in Vec::into_iter(due) {
            if !sim.runs(node) {
                faults.start(node, sim);
            }
        }
    }

    fn report(self) -> anyhow::Result<Report> {
        let Self { plan, world, incident, failures, .. } = self;
        drop(incident);
        let World { mut sim, faults, recorder } = Rc::into_inner(world).context("the world is shared")?.into_inner();
        let (landed, missed) = faults.finish(&mut sim, &recorder);
        let history = sim.history()?;
        let text = std::fs::read(sim.history_path()).context("the history")?;
        let elapsed = sim.elapsed();
        let found = checkers::check_to_the_end(&history);
        if sim.payload_files_damaged() > 0 {
            failures.add("a node referred to a payload that was not on its disk");
        }
        let broken = failures.broken.lock().clone();
        let snapshots_installed = sim.snapshots_installed();
        let mut digest = blake3::Hasher::new();
        digest.update(&text);
        let files = sim.finish();
        let snapshot_parts = files.keys().filter(|path| path.ends_with(".part")).count() as u64;
        let payload_files = files.keys().filter(|path| path.ends_with(".payloads")).count() as u64;
        for (path, hash) in files {
            digest.update(path.as_bytes()).update(hash.as_bytes());
        }
        let digest = digest.finalize().to_hex().chars().take(16).collect();
        let data = RunData {
            seed: plan.seed,
            history: &history,
            landed: &landed,
            missed,
            snapshots_installed,
            epoch: simulator::EPOCH,
            elapsed,
            digest,
        };
        Ok(Report { snapshot_parts, payload_files, ..Report::new(&data, &found, broken) })
    }
}

/// Collects panics. A real node exits on any panic, but a simulated one would only lose a task.
struct Panics;

impl Panics {
    fn capture() -> Arc<Mutex<Vec<String>>> {
        let capture = Arc::new(Mutex::new(Vec::new()));
        let captured = Arc::clone(&capture);
        let before = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            captured.lock().push(format!("a panic: {panic}"));
            before(panic);
        }));
        capture
    }
}

/// Runs a simulated host's program. Its error is recorded and does not stop the simulation.
async fn supervised(
    failures: Failures,
    who: &'static str,
    program: impl Future<Output = anyhow::Result<()>>,
) -> turmoil::Result {
    if let Err(error) = program.await {
        failures.add(format!("{who}: {error:#}"));
    }
    Ok(())
}

/// Runs the clients while faults are injected. Then waits for all work to finish, and does the final reads.
async fn produce(
    plan: Plan,
    history: PathBuf,
    backups: Backups,
    incident_over: CancellationToken,
) -> anyhow::Result<()> {
    let heal_at = Instant::now() + plan.fault_time;
    let env = world::env(mix(plan.seed ^ 0xc11e));
    let client = Client::builder(&client_addrs(plan.nodes)).env(env.clone()).build()?;
    for (queue, settings) in queues(&QueueSettings::default()) {
        let created = || async { client.create_queue(queue, settings.clone()).await.is_ok() };
        let exists = || async { client.get_queue(queue).await.is_ok() };
        wait::until("a queue", LIVE_WITHIN, || async { (created().await || exists().await).then_some(()) }).await?;
    }
    let recorder = Recorder::open(&history, "reading", &env)?;
    let connect = |node: Option<u64>| match node {
        Some(node) => Client::builder(&client_addr(node)).env(env.clone()).follow_leader(false).build(),
        None => Ok(client.clone()),
    };
    let voters = plan.voters();
    let node = voters[(mix(plan.seed) % voters.len() as u64) as usize];
    let addrs = |nodes: Vec<u64>| nodes.into_iter().map(|node| (node, client_addr(node))).collect::<Vec<_>>();
    let nodes = addrs((1..=plan.nodes).collect());
    let clients = Clients { seed: plan.seed, rates: RATES, honest_from: heal_at, nodes, node };
    let mut clients = clients.start_with(connect, &recorder, backups)?;
    let reads = tokio::spawn(read_randomly(plan.clone(), recorder.clone()));
    // A third of the runs have priorities.
    if mix(plan.seed ^ 0x9710).is_multiple_of(3) {
        let _ = tokio::time::timeout_at(heal_at, prioritize_randomly(&plan, &client)).await;
    }
    sleep_until(heal_at).await;
    incident_over.cancelled().await;
    let keys = clients.stop_submits().await;
    reads.abort();
    clients.end_work(&client, LIVE_WITHIN).await.context("after healing")?;
    let revision = read_all(&client, &recorder, keys, true).await.context("after healing: reading")?;
    clients.end_watches(revision, LIVE_WITHIN).await.context("after healing")?;
    compare(&client, &recorder, &addrs(voters), LIVE_WITHIN).await
}

/// Makes each membership change, retrying until it succeeds.
async fn change_members(plan: Plan) -> anyhow::Result<()> {
    let client = Client::builder(&client_addrs(plan.nodes)).env(world::env(mix(plan.seed ^ 0x4e0))).build()?;
    sleep(CHANGE_MEMBERS_AFTER).await;
    for change in &plan.changes {
        let last_error = Mutex::new(String::new());
        let make = || async {
            let made = match change {
                // Half of the new nodes are standbys until they are promoted.
                Change::Add(node) if mix(plan.seed ^ node).is_multiple_of(2) => {
                    client.add_standby(*node, &peer_addr(*node)).await.map(drop)
                }
                Change::Add(node) => client.add_member(*node, &peer_addr(*node), false, false).await.map(drop),
                Change::Promote(nodes) => client.promote_members(nodes).await.map(drop),
                Change::Remove(nodes) => client.remove_members(nodes, false).await.map(drop),
            };
            match made {
                Ok(()) => Some(()),
                // An earlier attempt removed it.
                Err(error) if error.reason() == "NODE_NOT_FOUND" && matches!(change, Change::Remove(_)) => Some(()),
                Err(error) => {
                    *last_error.lock() = error.to_string();
                    sleep(TRY_CHANGE_EVERY).await;
                    None
                }
            }
        };
        let within = plan.fault_time + LIVE_WITHIN;
        wait::until(format!("{change:?}"), within, make).await.with_context(|| last_error.lock().clone())?;
    }
    Ok(())
}

/// Keeps changing priorities, so that the transfers which they cause coincide with faults. A failed change is not repeated.
async fn prioritize_randomly(plan: &Plan, client: &Client) {
    let mut rng = Rng::new(plan.seed ^ 0x9710);
    loop {
        let _ = client.set_priority(1 + rng.below(plan.nodes), rng.below(4) as u32).await;
        sleep(rng.ms(500, 8_000)).await;
    }
}

/// Reads random packages through random nodes, to catch a former leader that serves stale data.
async fn read_randomly(plan: Plan, recorder: Recorder) -> anyhow::Result<()> {
    let one = |node| {
        let env = world::env(mix(plan.seed ^ 0x7ead ^ node));
        Client::builder(&client_addr(node)).env(env).follow_leader(false).timeout(READ_WITHIN).build()
    };
    let clients = (1..=plan.nodes).map(one).collect::<Result<Vec<_>, _>>()?;
    let (mut rng, began) = (Rng::new(plan.seed ^ 0x7ead), Instant::now());
    loop {
        sleep(READ_EVERY).await;
        let submitted = began.elapsed().as_millis() as u64 * u64::from(RATES.0) / 1_000;
        // Many of the newest packages are still in flight.
        let number = if rng.coin() { rng.below(submitted) } else { submitted.saturating_sub(rng.below(NEWEST)) };
        let key = Key::new(QUEUE, format!("streaming-{number:06}"));
        let (client, recorder) = (clients[rng.below(plan.nodes) as usize].clone(), recorder.clone());
        // A failed read is not recorded.
        tokio::spawn(async move {
            drop(read_all(&client, &recorder, [key.clone()], false).await);
            if number.is_multiple_of(EXPLAINED) {
                drop(explain(&client, &recorder, key).await);
            }
        });
    }
}

/// Executes the operator's orders, retrying each until it succeeds.
async fn operate(seed: u64, nodes: u64, waiting: Option<mpsc::Receiver<(Order, Done)>>) -> turmoil::Result {
    let Some(mut waiting) = waiting else { return Ok(()) };
    let client = Client::builder(&client_addrs(nodes)).env(world::env(mix(seed ^ 0x0b))).build()?;
    while let Some((order, done)) = waiting.recv().await {
        let client = client.clone();
        tokio::spawn(async move {
            let mut tries = 0;
            while !execute(&client, nodes, order, tries).await.unwrap_or(false) {
                tries += 1;
                sleep(TRY_CHANGE_EVERY).await;
            }
            done.store(true, Ordering::Relaxed);
        });
    }
    Ok(())
}

/// Makes one attempt, and returns true on success. Retries may use other nodes, because the target can be down.
async fn execute(client: &Client, nodes: u64, order: Order, tries: u64) -> Result<bool, Error> {
    match order {
        Order::Transfer { to } => {
            let before = client.status().await?.leader;
            let after = client.transfer_leadership(if tries == 0 { to } else { 0 }).await?;
            Ok(before != 0 && after != before)
        }
        Order::Snapshot { node } => {
            client.take_snapshot(&client_addr(1 + (node + tries - 1) % nodes)).await.map(|_| true)
        }
        Order::Replace { node } => add_voter(client, node, true).await.map(|_| true),
        Order::Add { node } => add_voter(client, node, false).await.map(|_| true),
        Order::Remove { node } => match client.remove_members(&[node], false).await {
            // An earlier attempt removed it.
            Err(error) if error.reason() == "NODE_NOT_FOUND" => Ok(true),
            result => result.map(|_| true),
        },
    }
}

/// Adds or replaces a member and promotes it, retrying each step until it succeeds.
async fn add_voter(client: &Client, node: u64, replace: bool) -> Result<u64, Error> {
    while client.add_member(node, &peer_addr(node), replace, false).await.is_err() {
        sleep(TRY_CHANGE_EVERY).await;
    }
    while client.promote_members(&[node]).await.is_err() {
        sleep(TRY_CHANGE_EVERY).await;
    }
    Ok(node)
}

/// Works until the queue ends. Every second worker fails each package's first attempt.
async fn work(seed: u64, worker: u64, nodes: u64, history: PathBuf) -> anyhow::Result<()> {
    let env = world::env(seed);
    let name = worker_name(worker);
    let recorder = Recorder::open(&history, &name, &env)?;
    let addrs = client_addrs(nodes);
    let client = Client::builder(&addrs).env(env.clone()).build()?;
    let queue = || async { client.get_queue(QUEUE).await.ok() };
    wait::until("the queue", LIVE_WITHIN * 4, queue).await?;
    let handling = if worker.is_multiple_of(2) { Handling::FailFirst { retry_ms: 50 } } else { Handling::Complete };
    let spec = WorkerSpec {
        concurrency: 4,
        max_in_flight: 16,
        work_ms: 20,
        handling,
        ..WorkerSpec::new(&name, &addrs, QUEUE, &history)
    };
    spec.run(env, recorder, futures::future::pending()).await?;
    Ok(())
}
