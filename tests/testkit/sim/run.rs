//! One run: forms the cluster, lets it work and suffer, heals it, and demands that everything ends.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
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
use super::stage::{Stage, client_addr, client_addrs, peer_addr};
use super::{entropy, stage, world};
use crate::dice::{Dice, mix};
use crate::history::{Key, Recorder};
use crate::report::{Left, Report};
use crate::workload::crowd::{Crowd, QUEUE, queues};
use crate::workload::{Backups, Handling, WorkerSpec, compare, explain, read_all};
use crate::{checkers, wait};

/// Packages a second of the producer that streams, and of the one that calls.
const RATES: (u32, u32) = (60, 10);
/// Once all is healed, what is to come must come within this.
const LIVE_WITHIN: Duration = Duration::from_secs(60);
/// A node whose process ended by itself is started again after this, as a service manager would.
const RESTART_AFTER: Duration = Duration::from_millis(500);
/// Between two reads of a package that may be there.
const READ_EVERY: Duration = Duration::from_millis(25);
/// A read is given up after this.
const READ_WITHIN: Duration = Duration::from_secs(1);
/// Of the newest packages so many are read more often.
const NEW: u64 = 60;
/// Of one package in so many it is asked, too, why it is not being worked on.
const EXPLAINED: u64 = 4;
/// Real time after which a run makes no progress any more: something goes round and round without ever waiting.
const HANGS_AFTER: Duration = Duration::from_secs(300);
/// Members are changed from here on; a change that was refused is tried again after.
const REORGANIZE_AFTER: Duration = Duration::from_secs(3);
const TRY_CHANGE_EVERY: Duration = Duration::from_millis(100);
/// Orders that wait.
const ORDERS: usize = 64;

/// What programs inside tell beside the history.
#[derive(Clone, Default)]
struct Told {
    broken: Arc<Mutex<Vec<String>>>,
}

impl Told {
    fn broken(&self, what: impl Into<String>) {
        self.broken.lock().push(what.into());
    }
}

/// Carries a plan out, in this process, which must not have run another. The history goes to the new file `keep`, if
/// there is one.
pub fn run(plan: &Plan, keep: Option<&Path>) -> anyhow::Result<Report> {
    entropy::fix();
    // A thread of its own: the maps of this one have drawn their seeds.
    let (plan, keep) = (plan.clone(), keep.map(Path::to_owned));
    let (ended, end) = std::sync::mpsc::sync_channel(1);
    std::thread::Builder::new().name("sim".into()).spawn(move || {
        // Nobody listens any more: it took too long.
        let _ = ended.send(Run::new(plan, keep.as_deref()).and_then(Run::finish));
    })?;
    match end.recv_timeout(HANGS_AFTER) {
        Ok(report) => report,
        Err(RecvTimeoutError::Timeout) => anyhow::bail!("the run hangs: not over after {HANGS_AFTER:?}"),
        Err(RecvTimeoutError::Disconnected) => anyhow::bail!("the simulation itself panicked, see above"),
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
    told: Told,
    /// The unexpected exits that were reported. A node that cannot start repeats its error.
    exits: BTreeSet<(u64, String)>,
    /// Nodes that ended by themselves, and when each is started again.
    restarts: Vec<(Duration, u64)>,
}

impl Run {
    fn new(plan: Plan, keep: Option<&Path>) -> anyhow::Result<Self> {
        let seed = plan.seed;
        let stage = Stage::new(seed, plan.nodes, plan.founders, plan.suffer + LIVE_WITHIN * 4, keep);
        let at = keep.map_or("a temporary folder".into(), |path| path.display().to_string());
        let mut stage = stage.with_context(|| format!("cannot make the history's file in {at}"))?;
        for (node, skew_ms) in (1..).zip(&plan.skews_ms) {
            stage.step_clock(node, *skew_ms);
        }
        let (history, told) = (stage.history_path().to_owned(), Told::default());
        let incident_over = CancellationToken::new();
        match &plan.incident {
            Some(incident) => incident.retention.configure(&stage),
            None => incident_over.cancel(),
        }
        let producer = produce(plan.clone(), history.clone(), stage.backups(), incident_over.clone());
        stage.client(PRODUCER, inside(told.clone(), PRODUCER, producer));
        if !plan.changes.is_empty() {
            stage.client(REORGANIZER, inside(told.clone(), REORGANIZER, reorganize(plan.clone())));
        }
        let (orders, waiting) = mpsc::channel(ORDERS);
        let waiting = Arc::new(Mutex::new(Some(waiting)));
        let nodes = plan.nodes;
        stage.host(OPERATOR, move || {
            let waiting = waiting.lock().take();
            operate(seed, nodes, waiting)
        });
        for worker in 1..=plan.workers {
            let (history, told, starts) = (history.clone(), told.clone(), Arc::new(Mutex::new(0_u64)));
            stage.host(&worker_name(worker), move || {
                *starts.lock() += 1;
                let seed = mix(seed ^ mix(worker)) ^ *starts.lock();
                inside(told.clone(), "a worker", work(seed, worker, nodes, history.clone()))
            });
        }
        let recorder = Recorder::open(&history, "sim", &stage.outside())?;
        let faults = Faults::new(plan.clone(), orders);
        let world = Rc::new(RefCell::new(World { stage, faults, recorder }));
        let script = Script { world: Rc::clone(&world), plan: plan.clone() };
        Ok(Self {
            incident: plan.incident.clone().map(|incident| incident.run(script).boxed_local()),
            plan,
            world,
            invariants: Invariants::default(),
            incident_over,
            is_healed: false,
            told,
            exits: BTreeSet::new(),
            restarts: Vec::new(),
        })
    }

    fn finish(mut self) -> anyhow::Result<Report> {
        let panics = Panics::heard();
        let broke = loop {
            match self.world.borrow_mut().stage.step() {
                Ok(true) => break None,
                Ok(false) => {}
                Err(error) => break Some(format!("the run did not end: {error}")),
            }
            if !panics.lock().is_empty() {
                break None;
            }
            self.invariants.check(&self.world.borrow().stage);
            self.advance_faults();
            self.restart();
            self.advance_incident();
        };
        self.told.broken.lock().splice(..0, self.invariants.violations());
        self.told.broken.lock().extend(broke);
        self.told.broken.lock().extend(panics.lock().drain(..));
        self.judge()
    }

    fn advance_faults(&mut self) {
        let World { stage, faults, recorder } = &mut *self.world.borrow_mut();
        if stage.elapsed() >= self.plan.suffer && !self.is_healed {
            self.is_healed = true;
            faults.heal(stage, recorder);
        } else if !self.is_healed || self.plan.incident.is_some() {
            // An incident that is late still injects faults, which must end.
            faults.turn(stage, recorder);
        }
    }

    fn advance_incident(&mut self) {
        let Some(result) = self.incident.as_mut().and_then(FutureExt::now_or_never) else { return };
        self.incident = None;
        self.world.borrow_mut().faults.postpone(None);
        self.incident_over.cancel();
        if let Err(error) = result {
            self.told.broken(format!("the incident: {error:#}"));
        }
    }

    /// Starts nodes again that ended by themselves, which a broken disk may make them do.
    fn restart(&mut self) {
        let World { stage, faults, recorder } = &mut *self.world.borrow_mut();
        let now = stage.elapsed();
        for (node, why) in stage.ended() {
            let removed = why.contains("was removed from the cluster") && !self.plan.voters().contains(&node);
            if removed {
                faults.left(node);
                continue;
            }
            if !faults.disk_ended(node, &why, stage, recorder) && self.exits.insert((node, why.clone())) {
                self.told.broken(format!("node {node} ended by itself at {now:?}: {why}"));
            }
            self.restarts.push((now + RESTART_AFTER, node));
        }
        let (due, later) = std::mem::take(&mut self.restarts).into_iter().partition(|(at, _)| *at <= now);
        self.restarts = later;
        for (_, node) in Vec::into_iter(due) {
            if !stage.runs(node) {
                faults.start(node, stage);
            }
        }
    }

    fn judge(self) -> anyhow::Result<Report> {
        let Self { plan, world, incident, told, .. } = self;
        drop(incident);
        let World { mut stage, faults, recorder } = Rc::into_inner(world).context("the world is shared")?.into_inner();
        let (landed, missed) = faults.leave(&mut stage, &recorder);
        let history = stage.history()?;
        let text = std::fs::read(stage.history_path()).context("the history")?;
        let elapsed = stage.elapsed();
        let found = checkers::check_to_the_end(&history);
        if stage.payload_files_damaged() > 0 {
            told.broken("a node referred to a payload that was not on its disk");
        }
        let broken = told.broken.lock().clone();
        let snapshots_installed = stage.snapshots_installed();
        let mut digest = blake3::Hasher::new();
        digest.update(&text);
        let files = stage.leave();
        let snapshot_parts = files.keys().filter(|path| path.ends_with(".part")).count() as u64;
        let payload_files = files.keys().filter(|path| path.ends_with(".payloads")).count() as u64;
        for (path, hash) in files {
            digest.update(path.as_bytes()).update(hash.as_bytes());
        }
        let digest = digest.finalize().to_hex().chars().take(16).collect();
        let left = Left {
            seed: plan.seed,
            history: &history,
            landed: &landed,
            missed,
            snapshots_installed,
            epoch: stage::EPOCH,
            elapsed,
            digest,
        };
        Ok(Report { snapshot_parts, payload_files, ..Report::new(&left, &found, broken) })
    }
}

/// What panicked so far. A node ends its process on any panic; here it would only lose a task.
struct Panics;

impl Panics {
    fn heard() -> Arc<Mutex<Vec<String>>> {
        let heard = Arc::new(Mutex::new(Vec::new()));
        let tell = Arc::clone(&heard);
        let before = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            tell.lock().push(format!("a panic: {panic}"));
            before(panic);
        }));
        heard
    }
}

/// A program inside: what stops it is told, and not the end of the run.
async fn inside(told: Told, who: &'static str, program: impl Future<Output = anyhow::Result<()>>) -> turmoil::Result {
    if let Err(error) = program.await {
        told.broken(format!("{who}: {error:#}"));
    }
    Ok(())
}

/// Submits as long as faults come; then waits for the end of all work, and reads everything once more.
async fn produce(
    plan: Plan,
    history: PathBuf,
    backups: Backups,
    incident_over: CancellationToken,
) -> anyhow::Result<()> {
    let heal_at = Instant::now() + plan.suffer;
    let env = world::env(mix(plan.seed ^ 0xc11e));
    let client = Client::builder(&client_addrs(plan.nodes)).env(env.clone()).build()?;
    for (queue, settings) in queues(&QueueSettings::default()) {
        let made = || async { client.create_queue(queue, settings.clone()).await.is_ok() };
        let there = || async { client.get_queue(queue).await.is_ok() };
        wait::until("a queue", LIVE_WITHIN, || async { (made().await || there().await).then_some(()) }).await?;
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
    let crowd = Crowd { seed: plan.seed, rates: RATES, honest_from: heal_at, nodes, node };
    let mut crowd = crowd.start_with(connect, &recorder, backups)?;
    let reads = tokio::spawn(look(plan.clone(), recorder.clone()));
    sleep_until(heal_at).await;
    incident_over.cancelled().await;
    let keys = crowd.stop_submits().await;
    reads.abort();
    crowd.end_work(&client, LIVE_WITHIN).await.context("once all is healed")?;
    let revision = read_all(&client, &recorder, keys, true).await.context("once all is healed: reading")?;
    crowd.end_watches(revision, LIVE_WITHIN).await.context("once all is healed")?;
    compare(&client, &recorder, &addrs(voters), LIVE_WITHIN).await
}

/// Makes each change of members, however often it takes.
async fn reorganize(plan: Plan) -> anyhow::Result<()> {
    let client = Client::builder(&client_addrs(plan.nodes)).env(world::env(mix(plan.seed ^ 0x4e0))).build()?;
    sleep(REORGANIZE_AFTER).await;
    for change in &plan.changes {
        let told = Mutex::new(String::new());
        let make = || async {
            let made = match change {
                Change::Add(node) => client.add_member(*node, &peer_addr(*node), false, false).await.map(drop),
                Change::Promote(nodes) => client.promote_members(nodes).await.map(drop),
                Change::Remove(nodes) => client.remove_members(nodes, false).await.map(drop),
            };
            match made {
                Ok(()) => Some(()),
                // An earlier try did it.
                Err(error) if error.reason() == "NODE_NOT_FOUND" && matches!(change, Change::Remove(_)) => Some(()),
                Err(error) => {
                    *told.lock() = error.to_string();
                    sleep(TRY_CHANGE_EVERY).await;
                    None
                }
            }
        };
        let within = plan.suffer + LIVE_WITHIN;
        wait::until(format!("{change:?}"), within, make).await.with_context(|| told.lock().clone())?;
    }
    Ok(())
}

/// Reads packages that may be there, one after the other, by every node in turn: who leads no more must not answer.
async fn look(plan: Plan, recorder: Recorder) -> anyhow::Result<()> {
    let one = |node| {
        let env = world::env(mix(plan.seed ^ 0x7ead ^ node));
        Client::builder(&client_addr(node)).env(env).follow_leader(false).timeout(READ_WITHIN).build()
    };
    let clients = (1..=plan.nodes).map(one).collect::<Result<Vec<_>, _>>()?;
    let (mut dice, began) = (Dice::new(plan.seed ^ 0x7ead), Instant::now());
    loop {
        sleep(READ_EVERY).await;
        let made = began.elapsed().as_millis() as u64 * u64::from(RATES.0) / 1_000;
        // Most of what is new is still on its way.
        let number = if dice.coin() { dice.below(made) } else { made.saturating_sub(dice.below(NEW)) };
        let key = Key::new(QUEUE, format!("streaming-{number:06}"));
        let (client, recorder) = (clients[dice.below(plan.nodes) as usize].clone(), recorder.clone());
        // What cannot be read now tells nothing.
        tokio::spawn(async move {
            drop(read_all(&client, &recorder, [key.clone()], false).await);
            if number.is_multiple_of(EXPLAINED) {
                drop(explain(&client, &recorder, key).await);
            }
        });
    }
}

/// Does as it is ordered, however often it takes.
async fn operate(seed: u64, nodes: u64, waiting: Option<mpsc::Receiver<(Order, Done)>>) -> turmoil::Result {
    let Some(mut waiting) = waiting else { return Ok(()) };
    let client = Client::builder(&client_addrs(nodes)).env(world::env(mix(seed ^ 0x0b))).build()?;
    while let Some((order, done)) = waiting.recv().await {
        let client = client.clone();
        tokio::spawn(async move {
            let mut tries = 0;
            while !obey(&client, nodes, order, tries).await.unwrap_or(false) {
                tries += 1;
                sleep(TRY_CHANGE_EVERY).await;
            }
            done.store(true, Ordering::Relaxed);
        });
    }
    Ok(())
}

/// True: it is done. Who is meant may be unable to; then it is the others' turn.
async fn obey(client: &Client, nodes: u64, order: Order, tries: u64) -> Result<bool, Error> {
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

/// As the documentation says, however often it takes.
async fn add_voter(client: &Client, node: u64, replace: bool) -> Result<u64, Error> {
    while client.add_member(node, &peer_addr(node), replace, false).await.is_err() {
        sleep(TRY_CHANGE_EVERY).await;
    }
    while client.promote_members(&[node]).await.is_err() {
        sleep(TRY_CHANGE_EVERY).await;
    }
    Ok(node)
}

/// Works until the queue has ended. Every second worker fails what it gets first.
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
