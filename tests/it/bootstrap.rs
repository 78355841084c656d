//! Topologies under node failures: `serve --bootstrap` applies its file once, and every topology is applied atomically.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use wharf::client::alert::{QueueDepth, When};
use wharf::client::{Alert, ApplyOptions, Client, DeclaredQueue, NewPackage, QueueSettings, Topology};
use wharf_testkit::cluster::Options;
use wharf_testkit::wait::until;

use super::cli::wharf;
use super::harness::{SOON, TestContext, binary};

const NODES: u64 = 3;
/// Each node gets a variant with its own `of-node-N` queue, which shows whose file was applied.
const TOPOLOGY: &str = r#"
[queue]
jobs = { lease = "30s", payload_schema = '{"type": "object"}' }
of-node-N = {}

[alert.died]
on = "package-died"
to = "jobs"
"#;
/// The number of topologies to apply before the leader is killed, and again afterwards.
const ROUNDS: u32 = 50;

fn file(folder: &Path, node: u64) -> PathBuf {
    folder.join(format!("{node}.toml"))
}

fn write_files(folder: &Path, lease: &str) {
    for node in 1..=NODES {
        let text = TOPOLOGY.replace("of-node-N", &format!("of-node-{node}")).replace("30s", lease);
        std::fs::write(file(folder, node), text).expect("write the file");
    }
}

/// Waits until every node has logged the outcome of `--bootstrap` this many times.
async fn wait_for_bootstrap(ctx: &TestContext, times: usize) {
    let has_logged = |node| ctx.cluster.log(node).is_ok_and(|log| log.matches("--bootstrap").count() >= times);
    let all = || async { ctx.cluster.ids().into_iter().all(has_logged).then_some(()) };
    until("each node to log its bootstrap outcome", SOON, all).await.unwrap_or_else(|error| panic!("{error}"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exactly_one_bootstrap_file_is_applied_once() {
    let folder = tempfile::tempdir().expect("create a temporary directory");
    write_files(folder.path(), "30s");
    let files = folder.path().to_owned();
    let flags = Arc::new(move |node| -> Vec<OsString> { vec!["--bootstrap".into(), file(&files, node).into()] });
    let mut ctx = TestContext::with(Options { nodes: NODES, flags, ..Options::new(binary()) }).await;
    wait_for_bootstrap(&ctx, 1).await;
    let addrs = &ctx.cluster.addrs();
    let exported = wharf(addrs, &["export"]).await.ok().to_owned();
    assert_eq!(exported.matches("of-node-").count(), 1, "{exported}");

    let leader = ctx.cluster.leader().await.expect("find the leader");
    ctx.cluster.kill(leader).await.expect("kill the process");
    // The new leader has the payload schema and the alert.
    wharf(addrs, &["submit", "jobs", "--payload", "{}"]).await.ok();
    wharf(addrs, &["submit", "jobs", "--payload", "[]"]).await.fails(2);
    wharf(addrs, &["alert", "test", "died"]).await.ok();
    write_files(folder.path(), "5s");
    ctx.cluster.kill_all().await.expect("kill all nodes");
    ctx.cluster.restart_all().await.expect("restart all nodes");
    wait_for_bootstrap(&ctx, 2).await;
    assert_eq!(wharf(addrs, &["export"]).await.ok(), exported, "a bootstrap file changed the existing topology");

    // An explicit `apply` makes the change. The unchanged alert keeps its count.
    let changed = file(folder.path(), 1);
    let apply = ["apply", "-f", changed.to_str().expect("a UTF-8 path")];
    // The output of the real run would not do: it shows no change if a slow response has made it repeat its request.
    let planned = wharf(addrs, &[&apply[..], &["--dry-run"]].concat()).await;
    assert!(planned.ok().contains("~ queue jobs: lease 30s -> 5s"), "{}", planned.ok());
    wharf(addrs, &apply).await.ok();
    let queue = ctx.client.get_queue("jobs").await.expect("get the queue");
    assert_eq!(queue.settings.and_then(|settings| settings.lease).map(|lease| lease.seconds), Some(5));
    assert_eq!(wharf(addrs, &["alert", "show", "died", "-o", "json"]).await.json()["fired"], 1);

    // A member restarts even if its bootstrap file is missing.
    let node = ctx.cluster.follower().await.expect("find a follower");
    ctx.cluster.kill(node).await.expect("kill the process");
    std::fs::remove_file(file(folder.path(), node)).expect("remove the file");
    ctx.cluster.restart(node).await.expect("restart the node");
    ctx.cluster.check_agreement().await.expect("the nodes agree");
}

/// Polls until round `last` is visible, and checks that no topology is ever partly applied.
async fn watch(client: &Client, seen: &mut u32, last: u32) {
    while *seen < last {
        let queues = client.list_queues("").await.expect("list the queues");
        let rounds: Vec<_> = queues.iter().filter_map(|queue| queue.settings.as_ref()?.max_attempts).collect();
        assert!(rounds.len() == 2 && rounds[0] == rounds[1], "{rounds:?}");
        *seen = rounds[0];
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn topologies_are_applied_atomically_while_the_leader_is_killed() {
    let mut ctx = TestContext::new().await;
    let client = ctx.client.clone();
    let declare = |round: u32| {
        let settings = QueueSettings { max_attempts: Some(round), ..QueueSettings::default() };
        let queue = |name: &str| DeclaredQueue { name: name.into(), settings: Some(settings.clone()) };
        let when = When::QueueDepth(QueueDepth { queue: "a".into(), above: round.into() });
        let alert = Alert { name: "deep".into(), when: Some(when), queue: "b".into(), ..Alert::default() };
        Topology { queues: vec![queue("a"), queue("b")], alerts: vec![alert], ..Topology::default() }
    };
    client.apply_topology(declare(1), ApplyOptions::default()).await.expect("apply the topology");
    for _ in 0..2 {
        client.submit(NewPackage::new("a", "")).await.expect("submit");
    }
    let stop = Arc::new(AtomicBool::new(false));
    let applying = tokio::spawn({
        let (client, stop) = (client.clone(), stop.clone());
        async move {
            for round in (2..).take_while(|_| !stop.load(Ordering::SeqCst)) {
                client.apply_topology(declare(round), ApplyOptions::default()).await.expect("apply the topology");
            }
        }
    });
    let mut seen = 0;
    tokio::time::timeout(SOON, watch(&client, &mut seen, ROUNDS)).await.expect("topologies are applied");
    let leader = ctx.cluster.leader().await.expect("find the leader");
    ctx.cluster.kill(leader).await.expect("kill the process");
    let later = seen + ROUNDS;
    tokio::time::timeout(SOON, watch(&client, &mut seen, later)).await.expect("more topologies");
    stop.store(true, Ordering::SeqCst);
    applying.await.expect("apply every topology");
    ctx.cluster.restart(leader).await.expect("restart the node");
    // The threshold rose above the queue depth, so the alert fired twice: raised, then cleared.
    let over = || async { client.get_alert("deep").await.ok().filter(|alert| !alert.raised && alert.fired == 2) };
    until("the alert to clear", SOON, over).await.unwrap_or_else(|error| panic!("{error}"));
    ctx.cluster.check_agreement().await.expect("the nodes agree");
}
