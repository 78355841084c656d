//! A node stays within its memory limit, and its budget follows changes to that limit.

use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};
use tokio::process::Command;
use wharf::cli::local::{Process, free_ports};
use wharf::client::{Client, NewPackage, QueueSettings};
use wharf::env::Env;
use wharf_testkit::wait;

use super::cli::{shell, wharf};
use super::harness::{QUEUE, SOON, TestContext, binary};

async fn budget(ctx: &TestContext, node: u64) -> u64 {
    let command = format!("curl -sf --noproxy '*' http://{}/metrics", ctx.cluster.admin_addr(node).unwrap());
    let metrics = shell("", ctx.cluster.dir(), &command).await.out;
    metrics.lines().find_map(|line| line.strip_prefix("wharf_memory_budget_bytes ")).unwrap().parse().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_budget_follows_the_limit_of_a_running_follower() {
    const LIMIT: u64 = 1 << 30;
    let ctx = TestContext::new().await;
    let (leader, follower) = (ctx.cluster.leader().await.unwrap(), ctx.cluster.follower().await.unwrap());
    let pid = Pid::from_raw(ctx.cluster.pid(follower).unwrap() as i32).unwrap();
    let (original, capped) = (getrlimit(Resource::Data), (LIMIT - (160 << 20)) / 3);
    assert!(budget(&ctx, leader).await > capped);

    prlimit(Some(pid), Resource::Data, Rlimit { current: Some(LIMIT), ..original }).unwrap();
    let is_capped = || async { (budget(&ctx, leader).await == capped).then_some(()) };
    wait::until("a lower budget", SOON, is_capped).await.unwrap();
    // The allocator must not have reserved the whole limit, because the log maps its own buffers.
    let status = std::fs::read_to_string(format!("/proc/{}/status", pid.as_raw_nonzero())).unwrap();
    let reserved_kib = status.split_whitespace().skip_while(|word| *word != "VmData:").nth(1).unwrap();
    assert!(reserved_kib.parse::<u64>().unwrap() << 10 < LIMIT, "{reserved_kib} KiB");
    ctx.queue(QUEUE, QueueSettings::default()).await;
    for _ in 0..16 {
        ctx.client.submit(NewPackage::new(QUEUE, vec![0_u8; 512 << 10])).await.unwrap();
    }

    prlimit(Some(pid), Resource::Data, original).unwrap();
    let is_restored = || async { (budget(&ctx, leader).await > capped).then_some(()) };
    wait::until("a higher budget", SOON, is_restored).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_node_replays_large_payloads_within_its_limit() {
    let (dir, payload) = (tempfile::tempdir().unwrap(), vec![7_u8; 8 << 20]);
    let [addr, peer, admin] = free_ports(&Env::real(), 1).await.unwrap()[0].map(|port| format!("127.0.0.1:{port}"));
    let start = async || {
        let mut serve = Command::new("sh");
        serve.args(["-c", r#"ulimit -d 262144 && exec "$@""#, "sh"]).arg(binary());
        serve.args(["serve", "--standalone", "--config", "/dev/null", "--data-dir"]).arg(dir.path().join("data"));
        serve.args(["--listen-client", &addr, "--listen-peer", &peer, "--listen-admin", &admin]);
        let node = Process::of_this_kind(serve, &dir.path().join("node.log")).unwrap();
        wharf(&addr, &["health", "--admin", &admin, "--wait", "45s"]).await.ok();
        node
    };
    let (node, client) = (start().await, Client::builder(&addr).timeout(SOON).build().unwrap());
    client.create_queue(QUEUE, QueueSettings { max_payload: Some(8 << 20), ..Default::default() }).await.unwrap();
    for number in 0..31 {
        client.submit(NewPackage::new(QUEUE, payload.clone()).with_id(number.to_string())).await.unwrap();
    }
    node.kill().await.unwrap();
    let _node = start().await;
    assert_eq!(client.get_queue(QUEUE).await.unwrap().stats.unwrap().ready, 31);
}
