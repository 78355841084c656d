//! Network partitions between a worker and the cluster, in one direction or both.

use tonic::transport::Channel;
use wharf::client::QueueSettings;
use wharf::proto::v1;
use wharf_testkit::proxy::Direction;
use wharf_testkit::wait;

use super::harness::{QUEUE, SOON, TestContext, submit};
use super::rejections::{Stream, hello};
use super::scenarios::lost_worker::{cut_off, with_short_grace};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn traffic_from_the_worker_is_dropped() {
    cut_off(Direction::ToServer).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn traffic_to_the_worker_is_dropped() {
    cut_off(Direction::ToClient).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn traffic_in_both_directions_is_dropped() {
    cut_off(Direction::Both).await;
}

/// A worker that never pings is detected through its connection alone, whether it is connected to the leader or to a follower.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_partitioned_worker_that_never_pings_loses_its_session() {
    let ctx = with_short_grace(TestContext::proxied().await).await;
    ctx.queue(QUEUE, QueueSettings::default()).await;
    let mut workers = Vec::new();
    for addr in ctx.cluster.proxied_addrs().split(',') {
        let channel = Channel::from_shared(format!("http://{addr}")).expect("a valid URI").connect_lazy();
        let hello = v1::Hello { max_in_flight: 1, ..hello(addr) };
        let stream = Stream::open(&channel, hello).await.expect("open a session");
        workers.push((channel, stream));
    }
    submit(&ctx, QUEUE, workers.len()).await;
    let all = || async { leased(&ctx).await.filter(|leased| *leased == workers.len() as u64) };
    wait::until("a lease for each worker", SOON, all).await.unwrap();
    ctx.cluster.cut_all(Direction::Both);
    // The sessions expire long before the leases would.
    let none = || async { leased(&ctx).await.filter(|leased| *leased == 0) };
    wait::until("the end of their sessions", SOON, none).await.unwrap();
}

/// The number of leased packages, or `None` if the request fails.
async fn leased(ctx: &TestContext) -> Option<u64> {
    Some(ctx.client.get_queue(QUEUE).await.ok()?.stats?.leased)
}
