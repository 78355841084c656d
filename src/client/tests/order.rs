//! Order and error reporting when submits are retried.

use std::collections::HashMap;

use prost::Message;

use super::memory::Memory;
use super::*;

const FULL: &str = "QUEUE_FULL";
const ALWAYS: usize = usize::MAX;

/// How many more times the node refuses each id with `QUEUE_FULL`.
#[derive(Default)]
pub struct Capacity(HashMap<String, usize>);

impl Capacity {
    /// Like the server, also refuses a package that must follow one that was `refused` in the same request.
    pub fn check(
        &mut self,
        package: &NewPackage,
        accepted: &[String],
        refused: &mut Vec<NewPackage>,
    ) -> Option<tonic_types::pb::Status> {
        let same = |one: &str, other: &str| !one.is_empty() && one == other;
        let follows = refused.iter().any(|earlier| {
            same(&earlier.group_key, &package.group_key)
                || same(&earlier.unique_key, &package.unique_key)
                || package.after.iter().any(|after| after.id == earlier.id)
        });
        let left = self.0.entry(package.id.clone()).or_default();
        let status = if follows || *left > 0 {
            *left = left.saturating_sub(1);
            refused.push(package.clone());
            let mut details = ErrorDetails::with_retry_info(Some(Duration::from_millis(100)));
            details.set_error_info(FULL, "wharf", HashMap::new());
            Status::with_error_details(Code::ResourceExhausted, "full", details)
        } else if package.after.iter().any(|after| !accepted.contains(&after.id)) {
            refusal(Code::NotFound, "PACKAGE_NOT_FOUND")
        } else {
            return None;
        };
        Some(Message::decode(status.details()).expect("a status"))
    }
}

fn node_refusing(id: &str, times: usize) -> (FakeNode, Client) {
    let net = Memory::default();
    let node = net.node("node:1").node;
    node.capacity.lock().0.insert(id.into(), times);
    (node, net.client("node:1"))
}

fn plain(id: &str) -> NewPackage {
    NewPackage::new("jobs", "x").with_id(id)
}

fn grouped(id: &str) -> NewPackage {
    plain(id).with_group("g")
}

fn outcome(result: Result<Submitted, Error>) -> String {
    result.err().as_ref().map_or("ok", |error| if error.is_unknown() { "unknown" } else { error.reason() }).into()
}

async fn submit(submitter: &Submitter, packages: impl IntoIterator<Item = NewPackage>) -> Vec<String> {
    let mut tickets = Vec::new();
    for package in packages {
        tickets.push(submitter.submit(package).await.expect("the submitter is open"));
    }
    futures::future::join_all(tickets).await.into_iter().map(outcome).collect()
}

#[tokio::test(start_paused = true)]
async fn only_unrelated_packages_overtake_a_retried_one() {
    for (batch, reconnects) in [(1, 0), (2, 0), (1000, 0), (1, 2), (2, 2)] {
        let (node, client) = node_refusing("a", 3);
        *node.refusals.lock() = vec![refusal(Code::Unavailable, "NO_LEADER"); reconnects];
        let packages = [
            plain("a"),
            grouped("b").with_after("", "a"),
            NewPackage { queue: "default/jobs".into(), ..grouped("c") }.with_unique_key("u"),
            plain("d").with_unique_key("u"),
            plain("x"),
            plain("y").with_group("other"),
        ];
        assert_eq!(submit(&client.submitter().batch(batch).build(), packages).await, ["ok"; 6]);
        assert_eq!(*node.ids.lock(), ["x", "y", "a", "b", "c", "d"], "batch {batch}, {reconnects} reconnects");
    }
}

#[tokio::test(start_paused = true)]
async fn one_group_is_sent_in_full_requests() {
    let (node, client) = node_refusing("250", 1);
    let ids: Vec<_> = (0..1000).map(|n| n.to_string()).collect();
    submit(&client.submitter().batch(100).build(), ids.iter().map(|id| grouped(id))).await;
    assert_eq!(*node.ids.lock(), ids);
    assert_eq!(node.submits.load(Ordering::Relaxed), 11);
}

#[tokio::test(start_paused = true)]
async fn a_retryable_failure_fails_the_rest_of_its_group() {
    let (_node, client) = node_refusing("a", ALWAYS);
    for (builder, future) in [(client.submitter(), "ok"), (client.submitter().stop_failed_groups(), FULL)] {
        let submitter = builder.batch(1).build();
        let first = submitter.submit(grouped("a")).await.expect("the submitter is open");
        tokio::time::advance(SOON / 2).await;
        let later = [grouped("b"), plain("c").with_after("jobs", "b"), plain("x")];
        assert_eq!(submit(&submitter, later).await, [FULL, FULL, "ok"]);
        assert_eq!(outcome(first.await), FULL);
        assert_eq!(submit(&submitter, [grouped("d")]).await, [future]);
    }
}

#[tokio::test(start_paused = true)]
async fn an_unsent_package_behind_an_unknown_outcome_fails_with_certainty() {
    let (node, client) = node_refusing("a", 0);
    node.mute.send_replace(true);
    let submitter = client.submitter().batch(1).build();
    assert_eq!(submit(&submitter, ["a", "b"].map(grouped)).await, ["unknown", "UNREACHABLE"]);
}

#[tokio::test(start_paused = true)]
async fn an_invalid_package_does_not_stop_its_group() {
    let (_node, client) = node_refusing("a", 0);
    let submitter = client.submitter().batch(1).stop_failed_groups().build();
    let packages = [grouped("a").with_after("", "missing"), grouped("b")];
    assert_eq!(submit(&submitter, packages).await, ["PACKAGE_NOT_FOUND", "ok"]);
}

#[tokio::test(start_paused = true)]
async fn the_last_refusal_is_reported_at_any_deadline() {
    let (node, client) = node_refusing("a", ALWAYS);
    *node.latency.lock() = Duration::from_millis(80);
    for ms in (100..1500).step_by(37) {
        let submitter = client.submitter().timeout(Duration::from_millis(ms)).build();
        assert_eq!(submit(&submitter, [plain("a")]).await, [FULL], "timeout {ms} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn submit_many_stops_a_group_across_requests() {
    let (node, client) = node_refusing("1", 1);
    let packages = (0..2100).map(|n| grouped(&n.to_string())).chain([plain("x")]);
    let results = client.submit_many(packages.collect()).await;
    assert_eq!(results.into_iter().map(outcome).filter(|outcome| outcome == FULL).count(), 2099);
    assert_eq!(*node.ids.lock(), ["0", "x"]);
}
