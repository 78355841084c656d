//! Retrying a submit with an unknown outcome under the same id creates only one package.

use std::time::Duration;

use wharf::client::{Client, NewPackage, QueueSettings};
use wharf_testkit::history::{Answer, Event, Key};
use wharf_testkit::proxy::Direction;
use wharf_testkit::workload::Producer;

use super::harness::{OPTIMIZED, QUEUE, SOON, TestContext, producer};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retrying_after_a_lost_response_creates_one_package() {
    const PACKAGES: usize = 10;
    const TIMEOUT: Duration = Duration::from_millis(300);
    let ctx = TestContext::proxied().await;
    ctx.queue(QUEUE, QueueSettings::default()).await;
    let client = Client::new(&ctx.cluster.proxied_addrs()).unwrap();
    let keys: Vec<Key> = (0..PACKAGES).map(|n| Key::new(QUEUE, format!("p-{n}"))).collect();
    let mut duplicates = 0;
    for key in &keys {
        let package = NewPackage::new(QUEUE, "once").with_id(&key.id);
        client.get_queue(QUEUE).await.expect("get the queue");

        ctx.cluster.cut_all(Direction::ToClient);
        ctx.recorder.record(Event::submit(key.clone()));
        let error = client.with_timeout(TIMEOUT).submit(package.clone()).await.expect_err("the response is dropped");
        let submitted = |answer| Event::Submitted { key: key.clone(), answer, reason: String::new() };
        // After an election, the client finds no node to send it to.
        ctx.recorder.record(submitted(if error.is_unknown() { Answer::Unknown } else { Answer::Refused }));
        ctx.cluster.heal_all();

        ctx.recorder.record(Event::submit(key.clone()));
        let again = client.submit(package).await.expect("submit");
        assert!(error.is_unknown() || !again.duplicate, "the outcome should be unknown: {error}");
        duplicates += usize::from(again.duplicate);
        ctx.recorder.record(submitted(if again.duplicate { Answer::Duplicate } else { Answer::Ok }));
    }
    assert!(duplicates > 0, "inconclusive: no submit was applied before its response was lost");
    let queue = ctx.client.get_queue(QUEUE).await.unwrap();
    assert_eq!(queue.stats.unwrap_or_default().ready, PACKAGES as u64);
    ctx.verify(keys).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connection_resets_under_load_create_no_duplicates() {
    let ctx = TestContext::proxied().await;
    ctx.queue(QUEUE, QueueSettings::default()).await;
    let client = Client::new(&ctx.cluster.proxied_addrs()).unwrap();
    let stream = producer(if OPTIMIZED { 500 } else { 100 }).start(client.clone(), ctx.recorder.named("stream"));
    let calls = Producer { pipelined: false, ..producer(if OPTIMIZED { 200 } else { 40 }) };
    let calls = calls.start(client, ctx.recorder.named("calls"));
    for _ in 0..5 {
        stream.wait_confirmed(100, SOON).await.unwrap();
        calls.wait_confirmed(40, SOON).await.unwrap();
        for node in ctx.cluster.ids() {
            ctx.cluster.proxy(node).unwrap().reset();
        }
    }
    stream.wait_confirmed(100, SOON).await.unwrap();
    let mut keys = stream.stop().await.keys;
    keys.extend(calls.stop().await.keys);
    let resets = |node| ctx.cluster.proxy(node).unwrap().counters().resets.load(std::sync::atomic::Ordering::Relaxed);
    let resets: u64 = ctx.cluster.ids().into_iter().map(resets).sum();
    assert!(resets > 0, "inconclusive: no connection was reset");
    let queue = ctx.client.get_queue(QUEUE).await.unwrap();
    assert_eq!(queue.stats.unwrap_or_default().ready, keys.len() as u64);
    ctx.verify(keys).await;
}
