//! Watches across leader kills, node restarts and reconnects.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::sync::watch;
use wharf::client::{Cause, Client, Error, Event, QueueSettings, State};
use wharf_testkit::workload::{Handling, WorkerSpec};

use super::harness::{QUEUE, SOON, TestContext, no_backoff, producer, runs};

const RATE: u32 = 200;
/// The timeout for a watcher to catch up.
const CATCH_UP: Duration = Duration::from_secs(30);

/// Collects events in the background until it reaches the revision that it is given.
struct Watcher {
    until: watch::Sender<Option<u64>>,
    task: tokio::task::JoinHandle<Result<Vec<Event>, Error>>,
}

impl Watcher {
    fn start(client: Client, from: u64) -> Self {
        let (until, mut target) = watch::channel(None);
        let task = tokio::spawn(async move {
            let mut watch = client.watch(QUEUE).from_revision(from);
            let mut events = Vec::new();
            loop {
                let last = events.last().map_or(0, |event: &Event| event.revision);
                if target.borrow_and_update().is_some_and(|until| last >= until) {
                    return Ok(events);
                }
                tokio::select! {
                    event = watch.next() => events.push(event?),
                    Ok(()) = target.changed() => {}
                }
            }
        });
        Self { until, task }
    }

    async fn received(self, until: u64) -> Vec<Event> {
        self.until.send(Some(until)).expect("the channel is open");
        let received = tokio::time::timeout(CATCH_UP, self.task).await.expect("the watcher catches up");
        received.expect("the watcher does not panic").expect("the watch survives reconnects")
    }
}

fn id(event: &Event) -> &str {
    &event.package.as_ref().expect("an event has its package").id
}

/// Checks that revisions increase and that each event starts from its package's previous state. Returns each package's last event.
fn check_chain(events: &[Event]) -> BTreeMap<String, Event> {
    let mut last: BTreeMap<String, Event> = BTreeMap::new();
    let mut revision = 0;
    for event in events {
        assert!(event.revision > revision, "a repeat, or out of order: {event:?} after revision {revision}");
        revision = event.revision;
        let before = last.get(id(event)).map(|before| before.package.as_ref().unwrap().state());
        match before {
            None => assert_eq!(event.from(), State::Unspecified, "a gap: {event:?} is the first of its package"),
            Some(state) => assert_eq!(event.from(), state, "a gap before {event:?}"),
        }
        let leased = event.from() == State::Leased;
        let returned = leased && matches!(event.package.as_ref().unwrap().state(), State::Ready | State::Scheduled);
        assert_eq!(event.cause() != Cause::Unspecified, returned, "{event:?}");
        last.insert(id(event).to_owned(), event.clone());
    }
    last
}

/// `WHARF_RUNS` leaders are killed, one after another.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watchers_see_every_event_once_across_leader_kills() {
    let mut ctx = TestContext::new().await;
    let backoff = no_backoff();
    ctx.queue(QUEUE, QueueSettings { backoff, ..QueueSettings::default() }).await;
    let begin = ctx.client.get_queue(QUEUE).await.unwrap().revision + 1;
    let watchers: Vec<Watcher> = (0..2).map(|_| Watcher::start(ctx.cluster.client().unwrap(), begin)).collect();
    // This watcher is pinned to one node, which is killed and restarted.
    let first = Client::builder(ctx.cluster.addr(1).unwrap()).follow_leader(false).build().unwrap();
    let pinned = Watcher::start(first, begin);

    let member = |n: u32| {
        let handling = if n == 1 { Handling::FailFirst { retry_ms: 1 } } else { Handling::Complete };
        WorkerSpec { concurrency: 8, work_ms: 5, handling, ..ctx.worker(&format!("worker-{n}")) }
    };
    let workers: Vec<_> = (1..=3).map(member).collect();
    let workers: Vec<_> = workers.into_iter().map(|worker| ctx.start(worker)).collect();
    let production = producer(RATE).start(ctx.cluster.client().unwrap(), ctx.recorder.named("load"));
    for _ in 0..runs() {
        production.wait_confirmed(u64::from(RATE) / 2, SOON).await.unwrap();
        let leader = ctx.cluster.leader().await.unwrap();
        ctx.cluster.kill(leader).await.unwrap();
        production.wait_confirmed(u64::from(RATE) / 2, SOON).await.unwrap();
        ctx.cluster.restart(leader).await.unwrap();
        ctx.cluster.wait_ready().await.unwrap();
    }
    let produced = production.stop().await;
    let queue = ctx.wait_ended(QUEUE, SOON).await;
    for worker in workers {
        worker.finish(SOON).await.expect("the worker exits");
    }

    // Read the final states directly, without a watch.
    let mut expected = BTreeMap::new();
    for key in &produced.keys {
        expected.insert(key.id.clone(), ctx.client.get_package(&key.queue, &key.id).await.unwrap());
    }
    let end = expected.values().map(|package| package.revision).max().expect("something was done");
    let mut all = Vec::new();
    for watcher in watchers.into_iter().chain([pinned]) {
        all.push(watcher.received(end).await);
    }
    // Replay each node's own change buffer afterwards.
    for node in ctx.cluster.ids() {
        let one = Client::builder(ctx.cluster.addr(node).unwrap()).follow_leader(false).build().unwrap();
        all.push(Watcher::start(one, begin).received(end).await);
    }
    let events = &all[0];
    for (at, other) in all.iter().enumerate() {
        check_chain(other);
        assert!(other == events, "watcher {at} differs: {} events instead of {}", other.len(), events.len());
    }

    let last = check_chain(events);
    assert_eq!(last.len(), expected.len(), "every package has events");
    for (id, package) in &expected {
        let received = last[id].package.as_ref().unwrap();
        assert_eq!(
            (received.revision, received.state(), received.fence, received.attempts, &received.result),
            (package.revision, package.state(), package.fence, package.attempts, &package.result),
            "the last event of {id} differs from its state"
        );
    }
    let completed = events.iter().filter(|event| event.package.as_ref().unwrap().state() == State::Completed);
    assert_eq!(completed.count() as u64, queue.stats.unwrap().completed, "each completion has one event");
    println!("{} leaders killed, {} packages, {} events: 0 gaps, 0 repeats", runs(), expected.len(), events.len());
    ctx.verify_finished(produced.keys).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_watch_command_prints_tables_and_json_and_filters_events() {
    let ctx = TestContext::new().await;
    ctx.queue(QUEUE, QueueSettings::default()).await;
    let begin = ctx.client.get_queue(QUEUE).await.unwrap().revision + 1;
    for n in 0..3 {
        let package = wharf::client::NewPackage::new(QUEUE, "x").with_id(format!("p{n}"));
        ctx.client.submit(package).await.unwrap();
    }
    ctx.client.cancel_package(QUEUE, "p1", "not needed", None).await.unwrap();
    let run = async |args: &[&str]| {
        let (addrs, begin) = (ctx.cluster.addrs(), begin.to_string());
        let mut command = tokio::process::Command::new(super::harness::binary());
        let output = command.args(["watch", "--addr", &addrs, "--from", &begin]).args(args).output();
        let output = tokio::time::timeout(SOON, output).await.expect("the process exits").unwrap();
        let text = |bytes: Vec<u8>| String::from_utf8(bytes).unwrap();
        (output.status.code(), text(output.stdout), text(output.stderr))
    };
    let (code, table, _) = run(&[QUEUE, "--count", "4"]).await;
    assert_eq!((code, table.lines().count()), (Some(0), 5), "{table}");
    assert!(table.contains("READY      CANCELLED") && table.contains("jobs/p1"), "{table}");
    let (_, lines, _) =
        run(&["--all", "--state", "cancelled", "--id-prefix", "p", "-o", "jsonl", "--count", "1"]).await;
    let event: serde_json::Value = serde_json::from_str(&lines).expect("one object");
    assert_eq!((&event["from"], &event["package"]["id"]), (&"READY".into(), &"p1".into()), "{event}");
    assert_eq!(event["revision"], event["package"]["revision"]);
    let (code, _, problem) = run(&["nowhere"]).await;
    assert_eq!(code, Some(4), "{problem}");
}
