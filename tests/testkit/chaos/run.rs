//! One run, from the first process to the verdict.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use bytesize::ByteSize;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};
use wharf_base::env::Env;
use wharf_cli::local;
use wharf_cli::tls::authority::Authority;
use wharf_client::{Client, NewToken, QueueSettings, Security};
use wharf_server::config::Config;

use super::crew::Crew;
use super::faults::Faults;
use super::ground::Ground;
use super::judge::{self, HISTORY, Outcome, Seen};
use super::plan::Plan;
use super::programs::Programs;
use crate::dice::Dice;
use crate::history::{Key, Recorder};
use crate::workload::crowd::{Crowd, Doing, QUEUE, queues};
use crate::workload::{Handling, WorkerSpec, compare, explain, read_all};

/// A cluster is up within this.
const READY_WITHIN: Duration = Duration::from_secs(60);
/// Once all is healed, what is to come must come within this.
const LIVE_WITHIN: Duration = Duration::from_secs(120);
const TURN_EVERY: Duration = Duration::from_millis(20);
/// Between two reads of a package that may be there.
const READ_EVERY: Duration = Duration::from_millis(5);
/// Small, so that logs turn over and small disks hold them.
const LOG_SEGMENT: ByteSize = ByteSize::mib(4);
/// Small, so that who was away for a moment finds the log gone, and gets a snapshot.
const SNAPSHOT_EVERY: ByteSize = ByteSize::mib(1);
const LOG_KEEP: ByteSize = ByteSize::kib(16);
/// What a node logs when it got one.
const INSTALLED: &str = "installed a snapshot from the leader";
/// Of the packages, one in so many is submitted by a call of its own.
const CALLED: u32 = 5;

/// What is told as it goes.
pub trait Progress {
    /// Faults come; so far so many packages were confirmed, and these faults are there.
    fn suffering(&self, elapsed: Duration, confirmed: u64, there: &str);
    /// All is healed, or nearly: what is waited for.
    fn healing(&self, what: &str);
}

/// Carries a plan out on this ground, and judges it. All it leaves is in `dir`.
pub async fn run(plan: &Plan, ground: Ground, dir: &Path, progress: &dyn Progress) -> anyhow::Result<Outcome> {
    let mut run = Run::start(plan, ground, dir).await?;
    let suffered = run.suffer(progress).await;
    let seen = run.finish(suffered, progress).await?;
    judge::keep(dir, plan, &seen)?;
    let outcome = judge::judge(dir)?;
    judge::keep_verdict(dir, &outcome)?;
    Ok(outcome)
}

struct Run {
    plan: Plan,
    faults: Faults,
    client: Client,
    recorder: Recorder,
    crowd: Doing,
    programs: Programs,
    seen: Seen,
}

impl Run {
    async fn start(plan: &Plan, ground: Ground, dir: &Path) -> anyhow::Result<Self> {
        let configure = |config: &mut Config| {
            config.limits.log_segment = LOG_SEGMENT;
            config.raft.snapshot_every = SNAPSHOT_EVERY;
            config.raft.log_keep = LOG_KEEP;
            config.limits.payload_cache = ByteSize::kib(16);
            // Nobody else is on that network.
            config.insecure = true;
        };
        let nodes = local::Options {
            nodes: plan.nodes,
            dir: Some(dir.to_owned()),
            log_level: "info,openraft=warn".into(),
            configure: Arc::new(configure),
            hosts: ground.hosts(),
            secure: plan.is_secure(),
            ..local::Options::default()
        };
        let mut nodes = local::Cluster::start(nodes).await?;
        nodes.ready(READY_WITHIN).await?;
        let addrs = nodes.addrs();
        let (client, admin) = (nodes.client()?, nodes.security());
        // Everything is read again in the end.
        let keep = QueueSettings {
            keep_finished_count: Some(100_000_000),
            keep_finished_bytes: Some(1 << 40),
            ..QueueSettings::default()
        };
        for (queue, settings) in queues(&keep) {
            client.create_queue(queue, settings).await.context("creating the queues")?;
        }
        let history: PathBuf = dir.join(HISTORY);
        let recorder = Recorder::open(&history, "chaos", &Env::real())?;
        let specs: Vec<WorkerSpec> = (1..=plan.workers).map(|worker| spec(worker, &addrs, &admin, &history)).collect();
        let lacking = ground.lacking().iter().filter(|(kind, _)| plan.kinds.contains(kind));
        let seen = Seen {
            version: env!("CARGO_PKG_VERSION").into(),
            disk: ground.disk().into(),
            not_covered: lacking.map(|(kind, why)| (*kind, why.clone())).collect(),
            began_us: recorder.now_us(),
            ..Seen::default()
        };
        let mut crew = Crew {
            nodes: Arc::new(Mutex::new(nodes)),
            ground,
            workers: specs.iter().map(|_| None).collect(),
            specs,
            client: client.clone(),
            recorder: recorder.clone(),
            spare: plan.nodes + 1,
        };
        for worker in 1..=plan.workers {
            crew.start_worker(worker)?;
        }
        let called = (plan.rate / CALLED).max(1);
        let crowd = Crowd {
            seed: plan.seed,
            rates: (plan.rate.saturating_sub(called).max(1), called),
            honest_from: Instant::now() + plan.suffer,
            nodes: (1..).zip(addrs.split(',').map(str::to_owned)).collect(),
            node: 1 + plan.seed % plan.nodes,
        };
        let security = if plan.is_secure() { certified(&client, dir).await? } else { Security::default() };
        let connect = |node: Option<u64>| match node.and_then(|node| addrs.split(',').nth(node as usize - 1)) {
            Some(addr) => Client::builder(addr).security(security.clone()).follow_leader(false).build(),
            // Each has connections of its own.
            None => Client::builder(&addrs).security(security.clone()).build(),
        };
        let crowd = crowd.start(connect, &recorder)?;
        let programs = Programs::start(dir, &addrs, &admin, &history)?;
        let faults = Faults::new(plan.clone(), crew);
        Ok(Self { plan: plan.clone(), faults, client, recorder, crowd, programs, seen })
    }

    /// Lets the faults come, as long as the plan says.
    async fn suffer(&mut self, progress: &dyn Progress) -> anyhow::Result<()> {
        let began = Instant::now();
        let reads = tokio::spawn(look(self.plan.clone(), self.client.clone(), self.recorder.named("reading")));
        while began.elapsed() < self.plan.suffer {
            self.faults.turn(began).await?;
            progress.suffering(began.elapsed(), self.crowd.confirmed(), &self.faults.there());
            sleep(TURN_EVERY).await;
        }
        reads.abort();
        Ok(())
    }

    /// Heals all, waits for the end of all work, and reads everything once more. What fails is part of what was seen.
    async fn finish(mut self, suffered: anyhow::Result<()>, progress: &dyn Progress) -> anyhow::Result<Seen> {
        let mut seen = std::mem::take(&mut self.seen);
        progress.healing("healing");
        let healed = self.faults.heal().await;
        let (mut crew, tried, broken) = self.faults.leave();
        seen.tried = tried;
        seen.broken = broken;
        let mut ended = Vec::new();
        for (what, done) in [("while faults came", suffered), ("while healing", healed)] {
            ended.extend(done.err().map(|error| format!("{what}: {error:#}")));
        }
        let end = End { client: &self.client, recorder: &self.recorder, progress };
        let all = end.all(&self.plan, &mut crew, self.crowd, self.programs).await;
        ended.extend(all.err().map(|error| format!("once all is healed: {error:#}")));
        seen.broken.extend(ended);
        seen.ended_us = self.recorder.now_us();
        progress.healing("stopping the nodes");
        let Crew { nodes, ground, .. } = crew;
        let nodes = Arc::into_inner(nodes).context("somebody holds the nodes still")?.into_inner();
        // Counters end with their process, logs go on.
        let logs = nodes.nodes().iter().map(|node| std::fs::read(node.log_file()).unwrap_or_default());
        let installed = logs.map(|log| String::from_utf8_lossy(&log).matches(INSTALLED).count() as u64);
        seen.snapshots_installed = installed.sum();
        nodes.shutdown(futures::future::pending()).await;
        ground.clear(!seen.broken.is_empty())?;
        Ok(seen)
    }
}

/// What is demanded once all is healed.
struct End<'a> {
    client: &'a Client,
    recorder: &'a Recorder,
    progress: &'a dyn Progress,
}

impl End<'_> {
    async fn all(&self, plan: &Plan, crew: &mut Crew, mut crowd: Doing, programs: Programs) -> anyhow::Result<()> {
        self.progress.healing("waiting for the outcome of every submit");
        let keys = crowd.stop_submits().await;
        self.progress.healing("waiting for the end of all work");
        crowd.end_work(self.client, LIVE_WITHIN).await?;
        for (worker, spec) in crew.workers.iter_mut().zip(&crew.specs) {
            let Some(worker) = worker else { continue };
            let status = worker.wait(LIVE_WITHIN).await?;
            anyhow::ensure!(status.success(), "{0} ended by itself ({status}): see {0}.log", spec.name);
        }
        self.progress.healing("reading every package");
        let reading = self.recorder.named("reading");
        let revision = read_all(self.client, &reading, keys, true).await.context("reading every package")?;
        self.progress.healing("waiting for the watches");
        crowd.end_watches(revision, LIVE_WITHIN).await?;
        self.progress.healing("waiting for the persister and the monitor");
        programs.finish(self.client, self.recorder, LIVE_WITHIN).await?;
        self.progress.healing("comparing the nodes' states");
        let nodes: Vec<(u64, String)> = {
            let nodes = crew.nodes.lock().await;
            let founders = nodes.nodes().iter().filter(|node| node.id <= plan.nodes);
            founders.map(|node| (node.id, node.client_addr.clone())).collect()
        };
        compare(self.client, self.recorder, &nodes, LIVE_WITHIN).await
    }
}

/// The crowd authenticates with a certificate, and the other processes with a token.
async fn certified(admin: &Client, dir: &Path) -> anyhow::Result<Security> {
    admin.create_token(NewToken::new("crowd", ["admin"]).certificate_only()).await?;
    let files = Authority::open(&dir.join("tls"))?.client("crowd", Duration::from_secs(365 * 86_400))?;
    let mut security = Security::default();
    [security.ca, security.cert, security.key] = wharf_base::tls::FILES.map(|file| Some(files.join(file)));
    Ok(security)
}

fn spec(worker: u64, addrs: &str, admin: &Security, history: &Path) -> WorkerSpec {
    let name = format!("worker-{worker}");
    let handling = if worker.is_multiple_of(2) { Handling::FailFirst { retry_ms: 50 } } else { Handling::Complete };
    WorkerSpec {
        concurrency: 8,
        max_in_flight: 32,
        work_ms: 10,
        handling,
        ca: admin.ca.clone(),
        token_file: admin.token_file.clone(),
        ..WorkerSpec::new(&name, addrs, QUEUE, history)
    }
}

/// Reads packages that may be there, one after the other.
async fn look(plan: Plan, client: Client, recorder: Recorder) {
    let (mut dice, began) = (Dice::new(plan.seed ^ 0x7ead), Instant::now());
    loop {
        sleep(READ_EVERY).await;
        let made = began.elapsed().as_millis() as u64 * u64::from(plan.rate) / 1_000;
        let key = Key::new(QUEUE, format!("streaming-{:06}", dice.below(made)));
        // What cannot be read now tells nothing.
        let _ = read_all(&client, &recorder, [key.clone()], false).await;
        let _ = explain(&client, &recorder, key).await;
    }
}
