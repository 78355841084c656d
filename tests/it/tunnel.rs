//! A client stays with its cluster when the leader's advertised address belongs to another one.

use tokio::process::Command;
use wharf::cli::local::Process;
use wharf::client::{Client, NewPackage, QueueSettings};
use wharf_testkit::cluster::Options;

use super::harness::{QUEUE, SOON, TestContext, binary};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_hint_to_another_cluster_is_not_followed() {
    /// The loopback address is this test's own.
    const ADDR: &str = "127.251.0.2:27511";
    let other = TestContext::with(Options { nodes: 1, ..Options::new(binary()) }).await;
    other.queue(QUEUE, QueueSettings::default()).await;
    let dir = other.cluster.dir();
    let mut serve = Command::new(binary());
    serve.args(["serve", "--listen-client", ADDR, "--advertise-client", &other.cluster.addrs()]);
    serve.args(["--listen-peer", "127.251.0.2:27512", "--listen-admin", "127.251.0.2:27513"]);
    serve.arg("--data-dir").arg(dir.join("tunnelled")).kill_on_drop(true);
    let _node = Process::start(serve, &dir.join("tunnelled.log")).unwrap();

    let client = Client::new(ADDR).unwrap().with_timeout(SOON);
    client.create_queue(QUEUE, QueueSettings::default()).await.unwrap();
    for n in 0..5 {
        client.submit(NewPackage::new(QUEUE, format!("{n}"))).await.unwrap();
    }
    assert_eq!(other.client.get_queue(QUEUE).await.unwrap().stats.unwrap().ready, 0);
    assert_eq!(client.get_queue(QUEUE).await.unwrap().stats.unwrap().ready, 5);
}
