//! Dispatch scenarios: a slow worker among fast ones, and the latency from submit to delivery.

use std::collections::BTreeMap;
use std::time::Duration;

use wharf::client::QueueSettings;
use wharf_testkit::history::{Event, History, Key};
use wharf_testkit::workload::{Producer, WorkerSpec};

use crate::harness::{QUEUE, SOON, TestContext, count_of, submit};

const PACKAGES: usize = 1_000;

/// Three fast workers and one that takes a second per package and prefetches this many. Returns the time until all
/// packages are done, and how many of them the slow worker ran.
pub async fn slow_worker(prefetch: u32) -> (Duration, usize) {
    let (ctx, queue) = (TestContext::new().await, QUEUE);
    ctx.queue(queue, QueueSettings::default()).await;
    let slow = WorkerSpec { max_in_flight: prefetch, work_ms: 1_000, ..ctx.worker_of(&format!("slow-{queue}"), queue) };
    let mut workers = vec![ctx.start(slow)];
    for n in 1..=3 {
        let fast = WorkerSpec { work_ms: 10, ..ctx.worker_of(&format!("fast-{n}-{queue}"), queue) };
        workers.push(ctx.start(fast));
    }
    let attached = |history: &History| {
        let is_attached = |who: &str, event: &Event| who.ends_with(queue) && matches!(event, Event::Attached { .. });
        let attached = history.records().iter().filter(|record| is_attached(&record.who, &record.event));
        (attached.count() >= 4).then_some(())
    };
    ctx.wait_history("four workers", SOON, attached).await;
    let begin = tokio::time::Instant::now();
    let keys = submit(&ctx, queue, PACKAGES).await;
    ctx.wait_ended(queue, SOON).await;
    let took = begin.elapsed();
    for worker in workers {
        worker.finish(SOON).await.expect("the worker exits");
    }
    let history = ctx.verify_finished(keys).await;
    (took, count_of(&history, &format!("slow-{queue}"), |event| matches!(event, Event::Begin { .. })))
}

/// Returns the median times from submit to delivery and from submit to confirmation.
pub async fn submit_to_delivery(packages: u64) -> (Duration, Duration) {
    const RATE: u32 = 1_000;
    let ctx = TestContext::new().await;
    ctx.queue(QUEUE, QueueSettings::default()).await;
    let spec = WorkerSpec { concurrency: 64, max_in_flight: 256, ..ctx.worker("worker") };
    let worker = ctx.start(spec);
    let production = Producer::new(QUEUE, RATE).start(ctx.cluster.client().unwrap(), ctx.recorder.named("load"));
    production.wait_confirmed(packages, SOON).await.unwrap();
    let produced = production.stop().await;
    ctx.wait_ended(QUEUE, SOON).await;
    worker.finish(SOON).await.expect("the worker exits");
    let history = ctx.verify_finished(produced.keys).await;

    let delivered = median(&history, RATE, |event| match event {
        Event::Delivered { key, .. } => Some(key),
        _ => None,
    });
    let confirmed = median(&history, RATE, |event| match event {
        Event::Submitted { key, .. } => Some(key),
        _ => None,
    });
    (delivered, confirmed)
}

/// The median time from each package's first submit to the event that `ends` selects. Skips one second of warm-up.
fn median(history: &History, rate: u32, ends: fn(&Event) -> Option<&Key>) -> Duration {
    let mut submitted: BTreeMap<&Key, u64> = BTreeMap::new();
    let mut times: Vec<(u64, Duration)> = Vec::new();
    for record in history.records() {
        if let Event::Submit { key, .. } = &record.event {
            submitted.entry(key).or_insert(record.at_us);
        } else if let Some(at_us) = ends(&record.event).and_then(|key| submitted.get(key)) {
            times.push((*at_us, Duration::from_micros(record.at_us - at_us)));
        }
    }
    times.sort();
    let mut times: Vec<Duration> = times.into_iter().map(|(_, time)| time).skip(rate as usize).collect();
    times.sort();
    times[times.len() / 2]
}
