//! Executes one chaos run, from starting its processes to the verdict.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use bytesize::ByteSize;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};
use wharf_base::env::Env;
use wharf_cli::authority::Authority;
use wharf_cli::local;
use wharf_client::{Client, NewToken, QueueSettings, Security};
use wharf_server::config::Config;

use super::evaluation::{self, HISTORY, Observations, Outcome};
use super::faults::Faults;
use super::plan::Plan;
use super::programs::Programs;
use super::sandbox::Sandbox;
use super::system::System;
use crate::history::{Key, Recorder};
use crate::rng::Rng;
use crate::threads::Threads;
use crate::workload::clients::{Clients, QUEUE, Running, queues};
use crate::workload::{Handling, WorkerSpec, compare, explain, read_all};

const READY_WITHIN: Duration = Duration::from_secs(60);
/// The limit for each wait after the faults are healed.
const LIVE_WITHIN: Duration = Duration::from_secs(120);
const ADVANCE_EVERY: Duration = Duration::from_millis(20);
/// The pause between random reads.
const READ_EVERY: Duration = Duration::from_millis(5);
/// Small, so that segments are recycled and fit on small disks.
const LOG_SEGMENT: ByteSize = ByteSize::mib(4);
/// Small, so that a node needs a snapshot after a short absence.
const SNAPSHOT_EVERY: ByteSize = ByteSize::mib(1);
const LOG_KEEP: ByteSize = ByteSize::kib(16);
const INSTALLED: &str = "installed a snapshot from the leader";
/// One in this many packages is submitted by a unary call.
const UNARY_ONE_IN: u32 = 5;

pub trait Progress {
    /// Called while faults are injected, with the number of confirmed packages and the names of the active faults.
    fn injecting(&self, elapsed: Duration, confirmed: u64, active: &str);
    /// Called with each step after the fault period.
    fn healing(&self, what: &str);
}

/// Executes a plan in this sandbox and evaluates it. All files go to `dir`.
pub async fn run(plan: &Plan, sandbox: Sandbox, dir: &Path, progress: &dyn Progress) -> anyhow::Result<Outcome> {
    let mut run = Run::start(plan, sandbox, dir).await?;
    let injected = run.inject_faults(progress).await;
    let seen = run.finish(injected, progress).await?;
    evaluation::save(dir, plan, &seen)?;
    let outcome = evaluation::evaluate(dir)?;
    evaluation::save_outcome(dir, &outcome)?;
    Ok(outcome)
}

struct Run {
    plan: Plan,
    faults: Faults,
    client: Client,
    recorder: Recorder,
    clients: Running,
    programs: Programs,
    seen: Observations,
}

impl Run {
    async fn start(plan: &Plan, sandbox: Sandbox, dir: &Path) -> anyhow::Result<Self> {
        let configure = |config: &mut Config| {
            config.limits.log_segment = LOG_SEGMENT;
            config.raft.snapshot_every = SNAPSHOT_EVERY;
            config.raft.log_keep = LOG_KEEP;
            config.limits.payload_cache = ByteSize::kib(16);
            // Only this run uses the network.
            config.insecure = true;
        };
        let mut hosts = sandbox.hosts();
        hosts.values_mut().for_each(|host| host.env.push(Threads::of_seed(plan.seed).variable()));
        let nodes = local::Options {
            nodes: plan.nodes,
            dir: Some(dir.to_owned()),
            log_level: "info,openraft=warn".into(),
            configure: Arc::new(configure),
            hosts,
            secure: plan.is_secure(),
            ..local::Options::default()
        };
        let mut nodes = local::Cluster::start(nodes).await?;
        nodes.ready(READY_WITHIN).await?;
        let addrs = nodes.addrs();
        let (client, admin) = (nodes.client()?, nodes.security());
        // Keep finished packages for the final reads.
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
        let lacking = sandbox.lacking().iter().filter(|(kind, _)| plan.kinds.contains(kind));
        let seen = Observations {
            version: env!("CARGO_PKG_VERSION").into(),
            disk: sandbox.disk().into(),
            not_covered: lacking.map(|(kind, why)| (*kind, why.clone())).collect(),
            began_us: recorder.now_us(),
            ..Observations::default()
        };
        let mut system = System {
            nodes: Arc::new(Mutex::new(nodes)),
            sandbox,
            workers: specs.iter().map(|_| None).collect(),
            specs,
            client: client.clone(),
            recorder: recorder.clone(),
            spare: plan.nodes + 1,
        };
        for worker in 1..=plan.workers {
            system.start_worker(worker)?;
        }
        let unary = (plan.rate / UNARY_ONE_IN).max(1);
        let clients = Clients {
            seed: plan.seed,
            rates: (plan.rate.saturating_sub(unary).max(1), unary),
            honest_from: Instant::now() + plan.fault_time,
            nodes: (1..).zip(addrs.split(',').map(str::to_owned)).collect(),
            node: 1 + plan.seed % plan.nodes,
        };
        let security = if plan.is_secure() { certified(&client, dir).await? } else { Security::default() };
        let connect = |node: Option<u64>| match node.and_then(|node| addrs.split(',').nth(node as usize - 1)) {
            Some(addr) => Client::builder(addr).security(security.clone()).follow_leader(false).build(),
            // Each has connections of its own.
            None => Client::builder(&addrs).security(security.clone()).build(),
        };
        let clients = clients.start(connect, &recorder)?;
        let programs = Programs::start(dir, &addrs, &admin, &history)?;
        let faults = Faults::new(plan.clone(), system);
        Ok(Self { plan: plan.clone(), faults, client, recorder, clients, programs, seen })
    }

    /// Injects faults for the plan's duration, or for longer if some are late.
    async fn inject_faults(&mut self, progress: &dyn Progress) -> anyhow::Result<()> {
        let began = Instant::now();
        let reads = tokio::spawn(read_randomly(self.plan.clone(), self.client.clone(), self.recorder.named("reading")));
        while began.elapsed() < self.plan.fault_time || !self.faults.have_all_begun() {
            self.faults.advance(began).await?;
            progress.injecting(began.elapsed(), self.clients.confirmed(), &self.faults.active());
            sleep(ADVANCE_EVERY).await;
        }
        reads.abort();
        Ok(())
    }

    /// Heals all faults, waits for all work to finish, and does the final reads. Failures become part of the result.
    async fn finish(mut self, injected: anyhow::Result<()>, progress: &dyn Progress) -> anyhow::Result<Observations> {
        let mut seen = std::mem::take(&mut self.seen);
        progress.healing("healing");
        let healed = self.faults.heal().await;
        let (mut system, tried, broken) = self.faults.finish();
        seen.tried = tried;
        seen.broken = broken;
        let mut ended = Vec::new();
        for (what, done) in [("while injecting faults", injected), ("while healing", healed)] {
            ended.extend(done.err().map(|error| format!("{what}: {error:#}")));
        }
        let end = FinalChecks { client: &self.client, recorder: &self.recorder, progress };
        let all = end.all(&self.plan, &mut system, self.clients, self.programs).await;
        ended.extend(all.err().map(|error| format!("after healing: {error:#}")));
        seen.broken.extend(ended);
        seen.ended_us = self.recorder.now_us();
        progress.healing("stopping the nodes");
        let System { nodes, sandbox, .. } = system;
        let nodes = Arc::into_inner(nodes).context("a task still holds the nodes")?.into_inner();
        // Count in the logs, because metrics restart with their process.
        let logs = nodes.nodes().iter().map(|node| std::fs::read(node.log_file()).unwrap_or_default());
        let installed = logs.map(|log| String::from_utf8_lossy(&log).matches(INSTALLED).count() as u64);
        seen.snapshots_installed = installed.sum();
        nodes.shutdown(futures::future::pending()).await;
        sandbox.clear(!seen.broken.is_empty())?;
        Ok(seen)
    }
}

/// The final checks, after all faults are healed.
struct FinalChecks<'a> {
    client: &'a Client,
    recorder: &'a Recorder,
    progress: &'a dyn Progress,
}

impl FinalChecks<'_> {
    async fn all(
        &self,
        plan: &Plan,
        system: &mut System,
        mut clients: Running,
        programs: Programs,
    ) -> anyhow::Result<()> {
        self.progress.healing("waiting for the outcome of every submit");
        let keys = clients.stop_submits().await;
        self.progress.healing("waiting for the end of all work");
        clients.end_work(self.client, LIVE_WITHIN).await?;
        for (worker, spec) in system.workers.iter_mut().zip(&system.specs) {
            let Some(worker) = worker else { continue };
            let status = worker.wait(LIVE_WITHIN).await?;
            anyhow::ensure!(status.success(), "{0} exited unexpectedly ({status}): see {0}.log", spec.name);
        }
        self.progress.healing("reading every package");
        let reading = self.recorder.named("reading");
        let revision = read_all(self.client, &reading, keys, true).await.context("reading every package")?;
        self.progress.healing("waiting for the watches");
        clients.end_watches(revision, LIVE_WITHIN).await?;
        self.progress.healing("waiting for the persister and the supervisor");
        programs.finish(self.client, self.recorder, LIVE_WITHIN).await?;
        self.progress.healing("comparing the nodes' states");
        let nodes: Vec<(u64, String)> = {
            let nodes = system.nodes.lock().await;
            let founders = nodes.nodes().iter().filter(|node| node.id <= plan.nodes);
            founders.map(|node| (node.id, node.client_addr.clone())).collect()
        };
        compare(self.client, self.recorder, &nodes, LIVE_WITHIN).await
    }
}

/// The clients authenticate with a certificate, and the other processes with a token.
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

/// Reads and explains random packages, one at a time.
async fn read_randomly(plan: Plan, client: Client, recorder: Recorder) {
    let (mut rng, began) = (Rng::new(plan.seed ^ 0x7ead), Instant::now());
    loop {
        sleep(READ_EVERY).await;
        let submitted = began.elapsed().as_millis() as u64 * u64::from(plan.rate) / 1_000;
        let key = Key::new(QUEUE, format!("streaming-{:06}", rng.below(submitted)));
        // A failed read is not recorded.
        let _ = read_all(&client, &recorder, [key.clone()], false).await;
        let _ = explain(&client, &recorder, key).await;
    }
}
