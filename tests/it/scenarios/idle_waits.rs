//! Measures the memory and CPU cost of many idle `WaitPackage` calls.

use std::time::Duration;

use tokio::task::JoinSet;
use tonic::transport::Channel;
use wharf::client::{NewPackage, QueueSettings, State};
use wharf::proto::v1;
use wharf::proto::v1::package_service_client::PackageServiceClient;

use crate::harness::{QUEUE, SOON, Scene, submit};

/// Calls are sent in groups of this size, because one large burst would leave more in the allocators than the waits
/// use.
const GROUP_SIZE: usize = 500;
/// Resource use of all nodes. Memory counts only anonymous pages, because file-backed ones come and go.
#[derive(Clone, Copy, Debug, Default)]
struct Used {
    memory_bytes: u64,
    cpu: Duration,
}

fn used(scene: &Scene) -> Used {
    let mut sum = Used::default();
    for node in scene.cluster.ids() {
        let usage = scene.cluster.usage(node).expect("the node runs");
        sum.memory_bytes += usage.anonymous_bytes;
        sum.cpu += usage.cpu;
    }
    sum
}

/// The share of a CPU that the nodes use during `window`.
async fn idle(scene: &Scene, window: Duration) -> f64 {
    // Let earlier work finish first.
    tokio::time::sleep(window / 2).await;
    let before = used(scene).cpu;
    tokio::time::sleep(window).await;
    (used(scene).cpu - before).as_secs_f64() / window.as_secs_f64()
}

/// Returns the memory that `count` waiting calls add on all nodes, and the share of a CPU that they add during `window`.
pub async fn idle_waits(count: usize, window: Duration) -> (u64, f64) {
    let scene = Scene::new().await;
    scene.queue(QUEUE, QueueSettings::default()).await;
    let keys = submit(&scene, QUEUE, count).await;
    scene.client.submit(NewPackage::new(QUEUE, "").with_id("over")).await.unwrap();
    scene.client.cancel_package(QUEUE, "over", "", None).await.unwrap();
    let alone = (idle(&scene, window).await, used(&scene).memory_bytes);

    let mut nodes = Vec::new();
    for node in scene.cluster.ids() {
        let addr = format!("http://{}", scene.cluster.addr(node).unwrap());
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
            node.wait_package(over).await.expect("it is over");
        }
    }

    let cpu = idle(&scene, window).await - alone.0;
    let memory = used(&scene).memory_bytes.saturating_sub(alone.1);
    assert!(calls.try_join_next().is_none(), "a call returned early");

    // Every call returns once its package is purged.
    assert_eq!(scene.client.purge_packages(QUEUE, &[State::Ready], false).await.unwrap(), count as u64);
    for _ in 0..count {
        let answer = tokio::time::timeout(SOON, calls.join_next()).await.expect("an answer in time");
        let answer = answer.expect("a call").expect("a task").expect("the finished package").into_inner();
        assert_eq!(answer.package.expect("a package").state(), State::Cancelled);
    }
    (memory, cpu)
}
