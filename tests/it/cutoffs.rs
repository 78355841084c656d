//! A worker is cut off from the cluster by a link that carries nothing in one direction, or both.

use tonic::transport::Channel;
use wharf::client::QueueSettings;
use wharf::proto::v1;
use wharf_testkit::proxy::Direction;
use wharf_testkit::wait;

use super::harness::{QUEUE, SOON, Scene, submit};
use super::refusals::{Stream, hello};
use super::scenarios::lost_worker::{cut_off, with_short_grace};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_cannot_be_heard() {
    cut_off(Direction::ToServer).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_cannot_hear() {
    cut_off(Direction::ToClient).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_is_cut_off_both_ways() {
    cut_off(Direction::Both).await;
}

/// Its silence means nothing: of who never pings only the connection tells, to the leader as to followers that pass its stream on.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_that_never_pings_is_missed_too() {
    let scene = with_short_grace(Scene::proxied().await).await;
    scene.queue(QUEUE, QueueSettings::default()).await;
    let mut workers = Vec::new();
    for addr in scene.cluster.proxied_addrs().split(',') {
        let channel = Channel::from_shared(format!("http://{addr}")).expect("an address makes a URI").connect_lazy();
        let hello = v1::Hello { max_in_flight: 1, ..hello(addr) };
        let stream = Stream::open(&channel, hello).await.expect("it is welcome");
        workers.push((channel, stream));
    }
    submit(&scene, QUEUE, workers.len()).await;
    let all = || async { leased(&scene).await.filter(|leased| *leased == workers.len() as u64) };
    wait::until("a package for each", SOON, all).await.unwrap();
    scene.cluster.cut_all(Direction::Both);
    // Long before their leases end.
    let none = || async { leased(&scene).await.filter(|leased| *leased == 0) };
    wait::until("the end of their sessions", SOON, none).await.unwrap();
}

/// Packages in workers' hands, if somebody tells.
async fn leased(scene: &Scene) -> Option<u64> {
    Some(scene.client.get_queue(QUEUE).await.ok()?.stats?.leased)
}
