//! Many calls that wait and have nothing to wait for soon: what they cost the nodes.

use std::time::Duration;

use tokio::task::JoinSet;
use tonic::transport::Channel;
use wharf::client::{NewPackage, QueueSettings, State};
use wharf::proto::v1;
use wharf::proto::v1::package_service_client::PackageServiceClient;

use crate::harness::{QUEUE, SOON, Scene, submit};

/// So many are sent at once: a burst of all of them leaves more in the nodes' allocators than calls that wait keep.
const AT_ONCE: usize = 500;
/// What the nodes together use. Of memory that which no file is behind: pages of their program come and go.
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
    // Earlier work comes to an end first.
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
    for group in keys.chunks(AT_ONCE) {
        for (n, key) in group.iter().enumerate() {
            // Two of three ask a node that does not lead, and are passed on.
            let mut node = nodes[n % nodes.len()].clone();
            let request = v1::WaitPackageRequest { queue: key.queue.clone(), id: key.id.clone() };
            calls.spawn(async move { node.wait_package(request).await });
        }
        // What is over is answered in its turn: by then those before it wait.
        for node in &mut nodes {
            let over = v1::WaitPackageRequest { queue: QUEUE.into(), id: "over".into() };
            node.wait_package(over).await.expect("it is over");
        }
    }

    let cpu = idle(&scene, window).await - alone.0;
    let memory = used(&scene).memory_bytes.saturating_sub(alone.1);
    assert!(calls.try_join_next().is_none(), "a call was answered before its time");

    // All of them hear of the end all the same.
    assert_eq!(scene.client.purge_packages(QUEUE, &[State::Ready], false).await.unwrap(), count as u64);
    for _ in 0..count {
        let answer = tokio::time::timeout(SOON, calls.join_next()).await.expect("an answer in time");
        let answer = answer.expect("a call").expect("a task").expect("the finished package").into_inner();
        assert_eq!(answer.package.expect("a package").state(), State::Cancelled);
    }
    (memory, cpu)
}
