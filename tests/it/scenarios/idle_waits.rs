//! Measures the memory and CPU cost of many idle `WaitPackage` calls.

use std::time::Duration;

use tokio::task::JoinSet;
use tonic::transport::Channel;
use wharf::client::{NewPackage, QueueSettings, State};
use wharf::proto::v1;
use wharf::proto::v1::package_service_client::PackageServiceClient;

use crate::harness::{QUEUE, SOON, TestContext, submit};

/// Calls are sent in groups of this size, because one large burst would leave more in the allocators than the waits use.
const GROUP_SIZE: usize = 500;
/// Resource use of all nodes. Memory counts only anonymous pages, because file-backed ones come and go.
#[derive(Clone, Copy, Debug, Default)]
struct Used {
    memory_bytes: u64,
    cpu: Duration,
}

fn used(ctx: &TestContext) -> Used {
    let mut sum = Used::default();
    for node in ctx.cluster.ids() {
        let usage = ctx.cluster.usage(node).expect("read the node's resource use");
        sum.memory_bytes += usage.anonymous_bytes;
        sum.cpu += usage.cpu;
    }
    sum
}

/// The share of a CPU that the nodes use during `window`.
async fn idle(ctx: &TestContext, window: Duration) -> f64 {
    // Let earlier work finish first.
    tokio::time::sleep(window / 2).await;
    let before = used(ctx).cpu;
    tokio::time::sleep(window).await;
    (used(ctx).cpu - before).as_secs_f64() / window.as_secs_f64()
}

/// Returns the memory that `count` waiting calls add on all nodes, and the share of a CPU that they add during `window`.
pub async fn idle_waits(count: usize, window: Duration) -> (u64, f64) {
    let ctx = TestContext::new().await;
    ctx.queue(QUEUE, QueueSettings::default()).await;
    let keys = submit(&ctx, QUEUE, count).await;
    ctx.client.submit(NewPackage::new(QUEUE, "").with_id("over")).await.unwrap();
    ctx.client.cancel_package(QUEUE, "over", "", None).await.unwrap();
    let alone = (idle(&ctx, window).await, used(&ctx).memory_bytes);

    let mut nodes = Vec::new();
    for node in ctx.cluster.ids() {
        let addr = format!("http://{}", ctx.cluster.addr(node).unwrap());
        nodes.push(PackageServiceClient::new(Channel::from_shared(addr).unwrap().connect().await.unwrap()));
    }
    let mut calls = JoinSet::new();
    for group in keys.chunks(GROUP_SIZE) {
        for (n, key) in group.iter().enumerate() {
            // Two thirds of the calls go to followers.
            let mut node = nodes[n % nodes.len()].clone();
            let request = v1::WaitPackageRequest { queue: key.queue.clone(), id: key.id.clone() };
            calls.spawn(async move { node.wait_package(request).await });
        }
        // A wait for a finished package acts as a barrier: once it returns, the earlier calls are waiting.
        for node in &mut nodes {
            let over = v1::WaitPackageRequest { queue: QUEUE.into(), id: "over".into() };
            node.wait_package(over).await.expect("wait for a finished package");
        }
    }

    let cpu = idle(&ctx, window).await - alone.0;
    let memory = used(&ctx).memory_bytes.saturating_sub(alone.1);
    assert!(calls.try_join_next().is_none(), "a call returned early");

    // Every call returns once its package is purged.
    assert_eq!(ctx.client.purge_packages(QUEUE, &[State::Ready], false).await.unwrap(), count as u64);
    for _ in 0..count {
        let answer = tokio::time::timeout(SOON, calls.join_next()).await.expect("a timely response");
        let answer = answer.expect("a call").expect("a task").expect("the finished package").into_inner();
        assert_eq!(answer.package.expect("a package").state(), State::Cancelled);
    }
    (memory, cpu)
}
