//! `wharf bench`: measures a cluster under a fixed workload.
//!
//! Producers submit over pipelined streams and consumers complete each package. All run in this process and use the SDK.
//! Latency is measured from each package's scheduled send time, which avoids coordinated omission.
//!
//! Invariants: confirmations, deliveries and completions are counted here, not read from the servers. A run fails if a
//! confirmed package is never delivered.

mod chores;
mod deployment;
mod faults;
mod listeners;
mod pacer;
mod plan;
mod report;
mod scheduling;
mod tally;
mod workload;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use bytesize::ByteSize;
use clap::Args;
use clap::parser::ValueSource;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep, sleep_until};
use wharf_base::env::Env;
use wharf_base::types::limits;
use wharf_client::{Client, Pattern, QueueSettings, Route};

use self::chores::Chores;
use self::deployment::Deployment;
use self::faults::KillSignal;
use self::listeners::Listeners;
use self::plan::{Mode, Plan};
use self::report::{Kill, Latency, Report, mb, ms, per_s};
use self::tally::{Tally, longest_gap_us};
use self::workload::{Tasks, Workload, join_all, subject};
use crate::exit::{Exit, Failure};
use crate::input::args::{self, Target};
use crate::output;
use crate::tools::local::{Cluster, Options};

const READY_WITHIN: Duration = Duration::from_secs(30);
/// A pause after the start, during which new nodes preallocate their files.
const SETTLE: Duration = Duration::from_secs(1);
/// A run fails after this long without progress.
const STALL: Duration = Duration::from_secs(60);
/// A warning is printed after this long without progress.
const STALL_WARNING: Duration = Duration::from_secs(5);
/// How often progress is checked and the bar is updated.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// A queue's default payload limit.
const DEFAULT_MAX_PAYLOAD: u64 = 1 << 20;
const DEFAULT_COUNT: u64 = 200_000;
/// Packages per second that no cluster reaches. It bounds the package count of a run with `--duration`.
const MAX_RATE: f64 = 1e6;
/// The suffix of the queue that holds the `--waiting` backlog.
const WAITING: &str = "waiting";
/// The suffix of the queue that `--chores` purges.
const CHORES: &str = "chores";
/// The suffix of the subject that only `--listeners` uses.
const LISTENER_SUBJECT: &str = "news";
/// The maximum number of packages in a run. Tracking takes one byte for each.
const MAX_COUNT: u64 = 1_000_000_000;
const MAX_QUEUES: u64 = 1_000;
const MAX_CONSUMERS: u64 = 10_000;
const MAX_CALLERS: u64 = 512;
/// The default rate and duration with `--kill-leader`, and the latest time of the kill.
const KILL_RATE: u64 = 1_000;
const KILL_FOR: Duration = Duration::from_secs(14);
const KILL_AT: Duration = Duration::from_secs(4);

/// Measure a cluster's throughput, latency, and CPU, memory and disk use.
///
/// Starts three local nodes unless you pass --addr. Producers submit over streams, limited only by --window and the
/// cluster, and consumers complete each package.
#[derive(Args, Debug)]
#[command(after_help = "\
Local nodes share the CPUs with the load generator. Compare only runs from the same, otherwise idle machine.

Examples:
  wharf bench                                    publish and consume concurrently
  wharf bench --backlog --count 300000           publish everything, then consume it
  wharf bench --typical                          1 KiB of JSON with labels, unbatched, for 256 workers
  wharf bench --duration 60s                     maximum throughput for one minute
  wharf bench --rate 1000 --duration 30s         latency at a fixed rate, from each scheduled send time
  wharf bench --waiting 1000000                  with a backlog of one million in another queue
  wharf bench --kill-leader                      longest pause during a leader failure
  wharf bench --rate 1000 --duration 60s --chores 5s   latency during maintenance work
  wharf bench --waiting 1000000 --restart        restart time with one million packages
  wharf bench --unary 64                         one package per request, 64 concurrent callers
  wharf bench --calls 16 --rate 500 --duration 20s   request-reply latency
  wharf bench --fanout 100 --count 1000000       publish each package to 100 queues
  wharf bench --groups 100000 --count 1000000    in 100,000 ordered groups
  wharf bench --schedules 10000                  delay of 10,000 schedules that are due together
  wharf bench --secure                           with TLS and authentication
  wharf bench --listeners 1000                   with 1,000 subscribers
  wharf bench --addr host:7411 --json | jq .cycle_per_s")]
pub struct Bench {
    /// Number of packages [default: 200000]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=MAX_COUNT))]
    count: Option<u64>,
    /// Payload size, such as 256 or 4KiB.
    #[arg(long, default_value = "256", value_name = "SIZE", value_parser = payload)]
    #[arg(default_value_if("typical", "true", "1KiB"))]
    payload: u64,
    /// Number of queues to spread the packages over.
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=MAX_QUEUES))]
    queues: u64,
    /// Number of producers, each with its own connection.
    #[arg(long, default_value_t = 4, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=256))]
    producers: u64,
    /// Number of consumers, each with its own connection.
    #[arg(long, default_value_t = 4, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=MAX_CONSUMERS))]
    #[arg(default_value_if("typical", "true", "256"))]
    consumers: u64,
    /// Maximum number of unconfirmed packages per producer.
    #[arg(long, default_value_t = 512, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=65_536))]
    window: u64,
    /// Maximum number of packages that each consumer holds.
    #[arg(long, default_value_t = 256, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=i64::from(limits::MAX_IN_FLIGHT_CEILING)))]
    prefetch: u32,
    /// Total packages per second, offered regardless of how fast the cluster responds.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    rate: Option<u64>,
    /// Publish for this long instead of --count packages.
    #[arg(long, value_name = "DURATION", value_parser = args::duration, conflicts_with = "count")]
    duration: Option<Duration>,
    /// First submit this many packages to a separate queue, as a standing backlog.
    #[arg(long, default_value_t = 0, value_name = "N", value_parser = clap::value_parser!(u64).range(..=MAX_COUNT))]
    waiting: u64,
    /// Spread the packages over this many groups, each of which runs in order.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=MAX_COUNT), conflicts_with_all = ["unary", "calls", "fanout"])]
    groups: Option<u64>,
    /// First submit this many packages to a blocked group of the first queue.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=MAX_COUNT))]
    blocked_group: Option<u64>,
    /// Instead, measure how long it takes to enqueue this many schedules that are due at the same time.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=limits::MAX_DECLARED as u64))]
    schedules: Option<u64>,
    /// Publish everything, then consume it.
    #[arg(long, conflicts_with_all = ["publish_only", "unary", "kill_leader"])]
    backlog: bool,
    /// Publish without consuming.
    #[arg(long, conflicts_with_all = ["unary", "kill_leader"])]
    publish_only: bool,
    /// Submit one package per request from this many concurrent callers, without consuming.
    #[arg(long, value_name = "CALLERS", value_parser = clap::value_parser!(u64).range(1..=MAX_CALLERS), conflicts_with = "kill_leader")]
    unary: Option<u64>,
    /// Measure request-reply with this many concurrent callers, each waiting for its result.
    #[arg(long, value_name = "CALLERS", value_parser = clap::value_parser!(u64).range(1..=MAX_CALLERS), conflicts_with_all = ["unary", "backlog", "publish_only", "kill_leader"])]
    calls: Option<u64>,
    /// Publish each package to this many queues through routes. Each copy counts as a package.
    #[arg(long, value_name = "QUEUES", value_parser = clap::value_parser!(u64).range(1..=MAX_QUEUES), conflicts_with_all = ["queues", "unary", "calls"])]
    fanout: Option<u64>,
    /// Number of subscribers, spread over the nodes. One package per second is published to them.
    #[arg(long, default_value_t = 0, value_name = "N", value_parser = clap::value_parser!(u64).range(..=limits::MAX_SUBSCRIPTIONS as u64), conflicts_with = "kill_leader")]
    listeners: u64,
    /// Kill the leader a third of the way through the run, after 4s at most. The run defaults to 1,000 packages per
    /// second for 14s.
    #[arg(long)]
    kill_leader: bool,
    /// Signal to send to the leader.
    #[arg(long, value_enum, default_value_t, value_name = "SIGNAL", requires = "kill_leader")]
    kill_signal: KillSignal,
    /// Run this shell command instead of sending a signal, with the leader's id in WHARF_LEADER. Use it for partitions
    /// or with --addr.
    #[arg(long, value_name = "COMMAND", requires = "kill_leader", conflicts_with_all = ["kill_signal", "lag"])]
    kill_by: Option<String>,
    /// Pause a follower for this long before killing the leader, so that the remaining logs differ.
    #[arg(long, value_name = "DURATION", value_parser = args::duration, requires = "kill_leader")]
    lag: Option<Duration>,
    /// At this interval, run a purge, write history, and scrape metrics and take a snapshot on each node.
    #[arg(long, value_name = "EVERY", value_parser = args::duration, conflicts_with = "kill_leader")]
    chores: Option<Duration>,
    /// After the run, kill a follower and measure how long it takes to restart and catch up.
    #[arg(long, conflicts_with = "kill_leader")]
    restart: bool,
    /// Disable batching: send one package per submit and per completion.
    #[arg(long, conflicts_with = "unary")]
    single: bool,
    /// Typical jobs: JSON with a kind and three labels, and --single. The defaults become 1KiB and 256 consumers.
    #[arg(long, conflicts_with_all = ["unary", "calls", "fanout"])]
    typical: bool,
    /// Record each package with its payload and a log of three lines. See `wharf_history_dropped_revisions_total` for gaps.
    #[arg(long)]
    history_details: bool,
    /// Number of nodes to start.
    #[arg(long, default_value_t = 3, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=9))]
    nodes: u64,
    /// Create the nodes' temporary directory here, on the disk to measure.
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Start the nodes with TLS and authentication.
    #[arg(long)]
    secure: bool,
    /// Print one JSON object instead of a table.
    #[arg(long)]
    json: bool,
}

impl Bench {
    /// Uses an existing cluster only if `--addr` is on the command line, so a forgotten `WHARF_ADDR` does no harm.
    pub async fn run(self, target: &Target, addr_source: Option<ValueSource>) -> anyhow::Result<Exit> {
        let is_remote = addr_source == Some(ValueSource::CommandLine);
        let plan = Arc::new(self.plan(is_remote)?);
        if let Some(warning) = output::UNOPTIMIZED {
            output::note(format_args!("warning: {warning}"));
        }
        if addr_source == Some(ValueSource::EnvVariable) {
            output::note("ignoring WHARF_ADDR; to measure that cluster, add --addr \"$WHARF_ADDR\"");
        }
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut terminate = signal(SignalKind::terminate())?;
        let mut deployment = self.deploy(target, is_remote).await?;
        let run = run_name();
        let queues: Vec<String> = (0..plan.queues).map(|queue| format!("{run}-{queue}")).collect();
        let extra_queues = [WAITING, CHORES].map(|queue| format!("{run}-{queue}"));
        let measure = async {
            match self.schedules {
                Some(count) => {
                    scheduling::schedules(&mut deployment, &queues[0], count, self.json).await.map(|()| None)
                }
                None => self.measure(&plan, &queues, &extra_queues, &mut deployment).await.map(Some),
            }
        };
        let measured = tokio::select! {
            measured = measure => measured,
            _ = interrupt.recv() => Err(Failure::new(Exit::Failed, "interrupted").into()),
            _ = terminate.recv() => Err(Failure::new(Exit::Failed, "interrupted").into()),
        };
        let all_queues: Vec<String> = queues.into_iter().chain(extra_queues).collect();
        let outcome = match deployment.close(&all_queues, measured.is_err()).await {
            Ok(()) => measured,
            // A failure of the cluster is the cause of any other error.
            Err(cause) => measured.and_then(|_| Err(cause)),
        };
        outcome?.map_or(Ok(Exit::Ok), |report| self.print_report(&report))
    }

    fn plan(&self, is_remote: bool) -> anyhow::Result<Plan> {
        let usage = |message: &str| Err(Failure::new(Exit::Usage, message).into());
        if self.kill_leader && self.kill_by.is_none() && is_remote {
            return usage("--kill-leader with --addr requires --kill-by");
        }
        if self.secure && is_remote {
            return usage("--secure works only with local nodes; with --addr, pass --ca and --token-file");
        }
        if self.restart && is_remote {
            return usage("--restart works only with local nodes; remove --addr");
        }
        if self.chores.is_some_and(|every| every.is_zero()) {
            return usage("--chores must be longer than zero, such as 5s");
        }
        if self.kill_leader && self.nodes < 3 {
            return usage("--kill-leader requires --nodes 3 or more");
        }
        let queues = self.fanout.unwrap_or(self.queues);
        if queues > self.consumers * limits::MAX_LANES_PER_CLASS as u64 {
            return usage("a consumer can read at most 64 queues; increase --consumers");
        }
        let rate = self.rate.or(self.kill_leader.then_some(KILL_RATE));
        let length = self.duration.or(self.kill_leader.then_some(KILL_FOR));
        let until = length.filter(|_| rate.is_none());
        let count = match (self.count, length) {
            (Some(count), _) => count,
            (None, Some(length)) => (rate.map_or(MAX_RATE, |rate| rate as f64) * length.as_secs_f64()).round() as u64,
            (None, None) => DEFAULT_COUNT,
        };
        if !(1..=MAX_COUNT).contains(&count) {
            return usage(
                "a run must have between 1 and 1,000,000,000 packages; change --duration or --rate, or set --count",
            );
        }
        let mode = match (self.unary, self.calls) {
            (Some(callers), _) => Mode::Unary { callers },
            (_, Some(callers)) => Mode::Call { callers },
            _ if self.backlog => Mode::Backlog,
            _ if self.publish_only => Mode::Publish,
            _ => Mode::Cycle,
        };
        if self.lag.zip(rate).is_some_and(|(lag, rate)| lag.as_secs_f64() * 3.0 > count as f64 / rate as f64) {
            return usage("the run must last at least three times as long as --lag; increase --duration");
        }
        let (payload_bytes, window) = (usize::try_from(self.payload)?, usize::try_from(self.window)?);
        let &Self { producers, consumers, prefetch, single, typical, waiting, .. } = self;
        Ok(Plan {
            mode,
            // With fan-out, the last publish also reaches every queue.
            count: count.next_multiple_of(self.fanout.unwrap_or(1)),
            payload_bytes,
            queues,
            fanout: self.fanout.is_some(),
            producers,
            consumers,
            window,
            prefetch,
            rate,
            until,
            waiting,
            single: single || typical,
            typical,
            history_details: self.history_details,
            groups: self.groups,
        })
    }

    async fn deploy(&self, target: &Target, is_remote: bool) -> anyhow::Result<Deployment> {
        if is_remote {
            let client = target.client()?;
            client.check_reachable(Duration::from_millis(limits::CLIENT_REFUSED_MS)).await?;
            return Ok(Deployment::Remote { client });
        }
        let mut options =
            Options { nodes: self.nodes, temporary_below: self.dir.clone(), secure: self.secure, ..Options::default() };
        if self.chores.is_some() {
            // Otherwise a short run would never purge its log.
            options.configure = Arc::new(|config| config.raft.log_keep = ByteSize::mib(1));
        }
        Ok(Deployment::Local(Box::new(Cluster::start(options).await?)))
    }

    async fn measure(
        &self,
        plan: &Arc<Plan>,
        queues: &[String],
        [waiting, purged]: &[String; 2],
        deployment: &mut Deployment,
    ) -> anyhow::Result<Report> {
        let at_once = matches!(plan.mode, Mode::Cycle | Mode::Call { .. });
        let consumes = at_once || plan.mode == Mode::Backlog;
        let (steps, step) = plan.steps();
        let log = output::ProgressLog::new(steps, step);
        if let Deployment::Local(cluster) = deployment {
            log.note(format_args!("starting {} nodes in {}", self.nodes, cluster.dir().display()));
            cluster.ready(READY_WITHIN).await?;
            sleep(SETTLE).await;
        }
        let leader = deployment.leader().await?;
        let client = deployment.client()?;
        prepare(&client, queues, plan).await.context("cannot prepare the benchmark queues")?;
        if plan.waiting > 0 {
            log.note(format_args!("node {leader} is the leader; submitting a backlog of {} packages", plan.waiting));
            publish_waiting(plan, waiting, &client, &log).await?;
            log.phase(steps, step);
        }
        if let Some(count) = self.blocked_group {
            log.note(format_args!("submitting {count} packages to a blocked group"));
            scheduling::block_group(&client, &queues[0], count, plan.payload_bytes).await?;
        }
        let listener_subject = format!("{}.{LISTENER_SUBJECT}", subject(queues));
        let listeners = Listeners::start(&client, self.listeners, &listener_subject).await?;
        match plan.until {
            Some(until) => log.note(format_args!("node {leader} is the leader; publishing for {until:?}")),
            None => log.note(format_args!("node {leader} is the leader; publishing {} packages", plan.count)),
        }

        let chores = match self.chores {
            Some(every) => Chores::begin(&client, purged, every).await?,
            None => Chores::default(),
        };
        let tally = Arc::new(Tally::new(plan.count, self.kill_leader));
        let workload =
            Workload { plan: plan.clone(), tally: tally.clone(), cluster: client.clone(), queues: queues.into() };
        let progress = Progress { plan, tally: &tally, log: &log };
        let mut consumers = if at_once { workload.consume().await? } else { Tasks::new() };
        let before = deployment.cpu_times()?;
        tally.start();
        let mut producers = workload.produce()?;
        let failover = self.disable_leader(plan, &tally, deployment, &log);
        progress.guard(async { tokio::try_join!(join_all(&mut producers), failover).map(drop) }).await?;

        let (mut memory, mut disk, mut drain_us) = (None, None, 0);
        if plan.mode == Mode::Backlog {
            log.note(format_args!("consuming the backlog of {} packages", tally.confirmed_count()));
            (memory, disk) = (deployment.memory_bytes(), deployment.disk_bytes());
            log.phase(tally.confirmed_count(), "packages completed");
            drain_us = tally.now_us();
            consumers = workload.consume().await?;
        }
        if consumes {
            let ended = async {
                if self.blocked_group.is_some() || (self.kill_leader && plan.consumers > workload::SHARED_CONSUMERS) {
                    // A blocked group's queue never ends, and idle workers may still be reconnecting.
                    while tally.settled_count() < tally.confirmed_count() {
                        sleep(Duration::from_millis(5)).await;
                    }
                    return Ok(());
                }
                for queue in queues {
                    client.seal_queue(queue, None).await?;
                }
                join_all(&mut consumers).await
            };
            progress.guard(ended).await?;
        }
        log.end();
        let same_leader = !self.kill_leader && deployment.leader().await? == leader;
        if !same_leader && !self.kill_leader {
            output::note(
                "the leader changed during the run: CPU time is not reported, and latencies include the change",
            );
        }
        let count = plan.until.map_or(plan.count, |_| tally.confirmed_count());
        let cpu = deployment.cpu_times()?.since(&before, same_leader.then_some(leader), count);
        let (heard, chores) = (listeners.stop()?, chores.end()?);
        if memory.is_none() {
            (memory, disk) = (deployment.memory_bytes(), deployment.disk_bytes());
        }
        let restart_ms = match deployment {
            Deployment::Local(cluster) if self.restart => Some(ms(faults::restart(cluster).await?.as_micros() as u64)),
            _ => None,
        };

        let lead_us = plan.due_us(0).unwrap_or(0);
        let (confirms, deliveries) = (tally.confirms(), tally.deliveries());
        let settled = |measured: bool, since_us| {
            let us = tally.last_settle_us().saturating_sub(since_us);
            measured.then(|| per_s(tally.settled_count(), us)).flatten()
        };
        // With `--calls`, the only response is the result.
        let answers = Latency::of(&confirms.latency_us);
        let (confirm_ms, call_ms) = if self.calls.is_some() { (None, answers) } else { (answers, None) };
        let missing = |count: u64| (count < plan.count).then(|| tally.now_us());
        Ok(Report {
            count,
            payload: self.payload,
            queues: plan.queues,
            rate: plan.rate,
            backlog: self.backlog,
            waiting: plan.waiting,
            publish_per_s: per_s(tally.confirmed_count(), tally.last_confirm_us().saturating_sub(lead_us)),
            cycle_per_s: settled(at_once, lead_us),
            drain_per_s: settled(plan.mode == Mode::Backlog, drain_us),
            confirm_ms,
            e2e_ms: Latency::of(&deliveries.latency_us),
            cpu_us_per_package: cpu,
            rss_mb: memory.map(|nodes| nodes.into_iter().map(|bytes| bytes.map(mb)).collect()),
            disk_mb: disk.map(mb),
            kill: self.kill_leader.then(|| Kill {
                confirm_gap_ms: ms(longest_gap_us(&confirms.at_us, missing(tally.confirmed_count()))),
                delivery_gap_ms: ms(longest_gap_us(&deliveries.at_us, missing(tally.delivered_count()))),
                lost: tally.lost(),
                duplicates: tally.duplicates(),
            }),
            fanout: self.fanout.unwrap_or(0),
            call_ms,
            listeners: self.listeners,
            heard,
            chores: self.chores.map(|_| chores),
            restart_ms,
            lost: if consumes { tally.lost() } else { 0 },
            retries: tally.retries(),
        })
    }

    /// With `--kill-leader`, waits for the planned time and disables the leader.
    async fn disable_leader(
        &self,
        plan: &Plan,
        tally: &Tally,
        deployment: &mut Deployment,
        log: &output::ProgressLog,
    ) -> anyhow::Result<()> {
        if !self.kill_leader {
            return Ok(());
        }
        let third = plan.duration().unwrap_or_default() / 3;
        sleep_until(tally.instant(plan.due_us(0).unwrap_or(0)) + third.min(KILL_AT)).await;
        let done = match (&self.kill_by, deployment) {
            (Some(command), deployment) => faults::disable_with_command(command, deployment.leader().await?).await?,
            (None, Deployment::Local(cluster)) => faults::disable_leader(cluster, self.kill_signal, self.lag).await?,
            (None, Deployment::Remote { .. }) => unreachable!("--kill-leader with --addr requires --kill-by"),
        };
        log.note(format_args!("{done}"));
        Ok(())
    }

    fn print_report(&self, report: &Report) -> anyhow::Result<Exit> {
        for (reason, packages, last) in &report.retries {
            output::note(format_args!("{packages} packages were resent because of {reason}; last error: {last}"));
        }
        if self.json {
            output::object(report)?;
        } else {
            output::pairs(&report.rows())?;
        }
        match report.lost {
            0 => Ok(Exit::Ok),
            lost => {
                Err(Failure::new(Exit::Failed, format!("{lost} packages were confirmed and never delivered")).into())
            }
        }
    }
}

/// Monitors the progress of a run.
struct Progress<'a> {
    plan: &'a Plan,
    tally: &'a Tally,
    log: &'a output::ProgressLog,
}

impl Progress<'_> {
    /// Runs one part of the benchmark. Fails if a package is permanently rejected or progress stalls.
    async fn guard(&self, part: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<()> {
        tokio::select! {
            done = part => match self.tally.has_failed() {
                true => Err(self.tally.failure().await.into()),
                false => done,
            },
            error = self.tally.failure() => Err(anyhow::Error::new(error).context("a package was rejected")),
            stalled = self.track_progress() => Err(stalled),
        }
    }

    /// Updates the progress bar. Returns only if the run has stalled.
    async fn track_progress(&self) -> anyhow::Error {
        let bar = self.log.bar();
        let (mut last, mut since, mut warned) = (0, Instant::now(), false);
        loop {
            sleep(POLL_INTERVAL).await;
            let (confirmed, settled) = (self.tally.confirmed_count(), self.tally.settled_count());
            bar.set_position(match (settled, self.plan.mode) {
                (1.., Mode::Backlog) => settled,
                (1.., _) => self.plan.step(settled, self.tally.now_us()),
                (0, _) => self.plan.step(confirmed, self.tally.now_us()),
            });
            if confirmed + settled != last {
                (last, since, warned) = (confirmed + settled, Instant::now(), false);
            }
            if since.elapsed() >= STALL_WARNING && !warned {
                warned = true;
                let what = "nothing was confirmed or completed for several seconds";
                self.log.note(format_args!("{what}{}", self.recent_errors()));
            }
            if since.elapsed() >= STALL {
                let message = format!("nothing was confirmed or completed for {STALL:?}{}", self.recent_errors());
                return Failure::new(Exit::TryAgain, message).into();
            }
        }
    }

    /// The latest errors that caused packages to be resent.
    fn recent_errors(&self) -> String {
        let texts: Vec<String> = self.tally.retries().iter().map(|(_, _, error)| format!("; {error}")).collect();
        texts.concat()
    }
}

/// A unique prefix for this run's queues. It is random, because process ids repeat across containers.
fn run_name() -> String {
    format!("bench-{:016x}", Env::real().random.next())
}

/// Submits the `--waiting` backlog.
async fn publish_waiting(plan: &Plan, queue: &str, client: &Client, log: &output::ProgressLog) -> anyhow::Result<()> {
    let (plan, queues) = (Arc::new(plan.of_waiting()), vec![queue.to_owned()]);
    prepare(client, &queues, &plan).await.context("cannot prepare the backlog queue")?;
    log.phase(plan.count, "backlog packages confirmed");
    let tally = Arc::new(Tally::new(plan.count, false));
    let workload =
        Workload { plan: plan.clone(), tally: tally.clone(), cluster: client.clone(), queues: queues.into() };
    let mut producers = workload.produce()?;
    Progress { plan: &plan, tally: &tally, log }.guard(join_all(&mut producers)).await
}

async fn prepare(client: &Client, queues: &[String], plan: &Plan) -> anyhow::Result<()> {
    for queue in queues {
        let default = QueueSettings::default();
        let max_payload = Some(plan.payload_bytes as u64).filter(|bytes| *bytes > DEFAULT_MAX_PAYLOAD);
        let history_details = plan.history_details.then_some(true);
        client.create_queue(queue, QueueSettings { max_payload, history_details, ..default }).await?;
        if plan.fanout {
            let pattern = Some(Pattern::Exact(subject(queues).to_owned()));
            let route = Route { name: queue.clone(), pattern, queue: queue.clone(), ..Route::default() };
            client.create_route(route).await?;
        }
    }
    Ok(())
}

/// Parses a payload size.
fn payload(text: &str) -> Result<u64, String> {
    match args::size(text)? {
        bytes if bytes <= limits::MAX_PAYLOAD_CEILING_BYTES => Ok(bytes),
        _ => Err(format!("the maximum payload size is {} bytes", limits::MAX_PAYLOAD_CEILING_BYTES)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_runs_share_no_queue() {
        assert_ne!(run_name(), run_name());
    }
}
