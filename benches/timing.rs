//! Measures the scenarios of the integration tests on real processes, and compares the results with their targets.
//!
//! `cargo bench --bench timing [-- NAME]` prints the median and range of each figure over three runs. `WHARF_RUNS`
//! sets the number of runs and `WHARF_WAITING` the size of the backlog. A missed target is reported and is no failure.

#[expect(dead_code, reason = "the integration tests use the rest")]
#[path = "../tests/it/harness.rs"]
mod harness;
#[path = "../tests/it/scenarios/mod.rs"]
mod scenarios;

use std::process::ExitCode;
use std::time::Duration;

use futures::FutureExt;
use futures::future::LocalBoxFuture;
use tokio::time::Instant;
use wharf::client::{NewPackage, NodeStatus};
use wharf_testkit::proxy::Direction;
use wharf_testkit::{wait, workload};

use self::harness::{SOON, TestContext};
use self::scenarios::failover::{self, Followers, Via};
use self::scenarios::lost_worker::{self, SESSION_GRACE};
use self::scenarios::{backlog, dispatch, idle_waits};

/// What one run measured: a name with its unit, the value, and the highest value that meets the target.
type Figures = Vec<(&'static str, f64, f64)>;
type Scenario = (&'static str, fn() -> LocalBoxFuture<'static, Figures>);

macro_rules! scenarios {
    ($($name:literal => $figures:expr,)*) => { &[$(($name, || async { $figures }.boxed_local())),*] };
}

const SCENARIOS: &[Scenario] = scenarios! {
    "leader-killed" => confirm_gap(failover::kill_leader(Followers::UpToDate).await, 200.0),
    "leader-killed-lagging" => confirm_gap(failover::kill_leader(Followers::OneFrozen).await, 200.0),
    "leader-frozen" => confirm_gap(failover::freeze_leader(Via::Leader).await, 2_500.0),
    "leader-frozen-stream" => confirm_gap(failover::freeze_leader(Via::StreamAtFollower).await, 2_500.0),
    "leader-frozen-calls" => confirm_gap(failover::freeze_leader(Via::CallsAtFollower).await, 2_500.0),
    "leader-isolated" => vec![("until it steps down, ms", ms(failover::isolate_leader().await), 1_500.0)],
    "worker-killed" => redelivery(lost_worker::kill_worker().await, 500.0),
    "worker-unheard" => redelivery(lost_worker::cut_off(Direction::ToServer).await, 5_000.0),
    "worker-deaf" => redelivery(lost_worker::cut_off(Direction::ToClient).await, 5_000.0),
    "worker-cut-off" => redelivery(lost_worker::cut_off(Direction::Both).await, 5_000.0),
    "slow-worker" => slow_worker().await,
    "one-round" => one_round().await,
    "backlog" => behind_a_backlog().await,
    "idle-waits" => waiting_calls().await,
    "silent-node" => silent_node().await,
};

fn main() -> ExitCode {
    if let Some(exit) = workload::run_if_worker_process() {
        return exit;
    }
    let filter = std::env::args().skip(1).find(|argument| !argument.starts_with('-')).unwrap_or_default();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    let runtime = runtime.expect("a runtime starts");
    for (scenario, run) in SCENARIOS.iter().filter(|(name, _)| name.contains(&filter)) {
        let runs: Vec<Figures> = (0..setting("WHARF_RUNS", 3).max(1)).map(|_| runtime.block_on(run())).collect();
        for (index, (figure, _, target)) in runs[0].iter().enumerate() {
            let mut values: Vec<f64> = runs.iter().map(|figures| figures[index].1).collect();
            values.sort_by(f64::total_cmp);
            let (low, median, high) = (values[0], values[values.len() / 2], values[values.len() - 1]);
            let verdict = if median <= *target { "met" } else { "MISSED" };
            println!("{scenario:22} {figure:36} {median:9.2} ({low:.2} to {high:.2}), target {target}: {verdict}");
        }
    }
    ExitCode::SUCCESS
}

fn setting(variable: &str, default: u64) -> u64 {
    std::env::var(variable).ok().and_then(|value| value.parse().ok()).unwrap_or(default)
}

fn ms(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}

fn confirm_gap(gap: Duration, target: f64) -> Figures {
    vec![("without a confirm, ms", ms(gap), target)]
}

fn redelivery(took: Duration, target: f64) -> Figures {
    vec![("redelivery after the grace, ms", ms(took.saturating_sub(SESSION_GRACE)), target)]
}

async fn slow_worker() -> Figures {
    let ((without, _), (with, _)) = (dispatch::slow_worker(1).await, dispatch::slow_worker(64).await);
    vec![("time with prefetch 64 / with 1", with.div_duration_f64(without), 1.3)]
}

/// A confirm takes one Raft round, so a delivery that needed two would take twice as long.
async fn one_round() -> Figures {
    let (delivered, confirmed) = dispatch::submit_to_delivery(5_000).await;
    vec![("p50 to delivery / to confirm", delivered.div_duration_f64(confirmed), 1.5)]
}

async fn behind_a_backlog() -> Figures {
    let backlog::Measured { alone, behind, restart, memory_bytes } =
        backlog::behind_a_backlog(setting("WHARF_WAITING", 1_000_000), 9).await;
    vec![
        ("submit CPU / without a backlog", behind.submit.div_duration_f64(alone.submit), 2.0),
        ("completion CPU / without a backlog", behind.complete.div_duration_f64(alone.complete), 2.0),
        ("delivery p50 / without a backlog", behind.delivery.div_duration_f64(alone.delivery), 2.0),
        ("restart, ms", ms(restart), 5_000.0),
        ("memory per node, MB", memory_bytes as f64 / 1e6, 700.0),
    ]
}

async fn waiting_calls() -> Figures {
    let (memory, cpu) = idle_waits::idle_waits(10_000, Duration::from_secs(10)).await;
    vec![("memory of 10,000 calls, MB", memory as f64 / 1e6, 100.0), ("CPU of 10,000 calls, %", cpu * 100.0, 1.0)]
}

/// Before it rejects an unroutable publish, the leader asks every node for subscribers, including a frozen one.
async fn silent_node() -> Figures {
    let mut ctx = TestContext::new().await;
    let (leader, silent) = (ctx.cluster.leader().await.unwrap(), ctx.cluster.follower().await.unwrap());
    let client = ctx.cluster.client_of(&[leader]).unwrap();
    ctx.cluster.freeze(silent).unwrap();
    let missed = |status: &NodeStatus| status.members.iter().any(|member| !member.reachable);
    wait::until("an unreachable member", SOON, || async { client.status().await.ok().filter(missed) }).await.unwrap();
    let began = Instant::now();
    client.publish("news", NewPackage::default()).await.expect_err("no route matches");
    vec![("unroutable publish, ms", ms(began.elapsed()), 500.0)]
}
