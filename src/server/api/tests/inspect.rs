//! `InspectService` and `FailureService`.

use v1::search_queues_request::Order;

use super::access::{ADMIN, Secured};
use super::*;

/// Submits a package for each error, and fails it permanently.
pub async fn kill(cluster: &Secured, queue: &str, prefix: &str, errors: &[&str]) {
    for (n, error) in errors.iter().enumerate() {
        let id = format!("{prefix}{n}");
        cluster.submit(ADMIN, vec![package(queue, &id)]).await.unwrap();
        fail(cluster, queue, error, true).await;
    }
}

pub async fn lease(cluster: &Secured, queue: &str) -> v1::Package {
    let request = v1::LeasePackagesRequest {
        session: format!("s-{queue}"),
        queues: vec![queue.into()],
        max: 1,
        ..Default::default()
    };
    *cluster.call(ADMIN, request).await.unwrap().deliveries.remove(0).package.unwrap()
}

pub async fn fail(cluster: &Secured, queue: &str, message: &str, permanent: bool) {
    let v1::Package { queue, id, fence, .. } = lease(cluster, queue).await;
    let failed = Some(v1::Failed { queue, id, fence, message: message.into(), permanent, ..Default::default() });
    cluster.call(ADMIN, v1::FailPackageRequest { failed }).await.unwrap();
}

async fn groups(cluster: &Secured, token: &str) -> Vec<(String, String, u64)> {
    let found = cluster.call(token, v1::ListFailuresRequest::default()).await.unwrap().groups;
    found.into_iter().map(|group| (group.queue, group.pattern, group.count)).collect()
}

fn group(queue: &str, pattern: &str, count: u64) -> (String, String, u64) {
    (queue.into(), pattern.into(), count)
}

fn selector(queue: &str, pattern: Option<&str>, max_revision: u64) -> Option<v1::FailureSelector> {
    Some(v1::FailureSelector { queue: queue.into(), pattern: pattern.map(Into::into), max_revision })
}

pub async fn stats(cluster: &Secured, queue: &str) -> v1::QueueStats {
    let request = v1::GetQueueRequest { name: queue.into(), stale_ok: false };
    cluster.call(ADMIN, request).await.unwrap().queue.unwrap().stats.unwrap()
}

#[tokio::test]
async fn only_the_counted_packages_of_a_group_are_purged_or_retried() {
    let cluster = Secured::start(1).await;
    cluster.queues(&["jobs", "dead"]).await;
    let settings = Some(v1::QueueSettings { dead_letter_queue: "dead".into(), ..Default::default() });
    cluster
        .call(ADMIN, v1::CreateQueueRequest { legacy_defaults: false, name: "mail".into(), settings })
        .await
        .unwrap();
    kill(&cluster, "jobs", "a", &["no user 1\nat a", "no user 22\nat b", "no user 3", "", "disk full", "disk full"])
        .await;
    kill(&cluster, "mail", "m", &["bounced 550", "spam", "bounced 551", "bounced 552", "bounced 553"]).await;
    cluster.submit(ADMIN, vec![package("dead", "no-letter")]).await.unwrap();
    let found = groups(&cluster, ADMIN).await;
    assert_eq!(
        found[..3],
        [group("dead", "bounced #", 4), group("jobs", "no user #", 3), group("jobs", "disk full", 2)]
    );
    assert!(found.len() == 5 && found.contains(&group("jobs", "FAILED", 1)), "{found:?}");
    let reader = cluster.token("reader", &["read:dead"]).await;
    assert_eq!(groups(&cluster, &reader).await, [group("dead", "bounced #", 4), group("dead", "spam", 1)]);

    let purge = |max_revision, validate_only| v1::PurgeFailuresRequest {
        selector: selector("jobs", Some("no user #"), max_revision),
        validate_only,
    };
    let counted = cluster.call(ADMIN, purge(0, true)).await.unwrap();
    assert_eq!((counted.count, stats(&cluster, "jobs").await.dead), (3, 6));
    kill(&cluster, "jobs", "late", &["no user 4"]).await;
    for expected in [3, 0] {
        assert_eq!(cluster.call(ADMIN, purge(counted.revision, false)).await.unwrap().count, expected);
    }
    assert!(groups(&cluster, ADMIN).await.contains(&group("jobs", "no user #", 1)));

    let retry =
        |queue, pattern| v1::RetryFailuresRequest { selector: selector(queue, pattern, 0), validate_only: false };
    assert_eq!(cluster.call(ADMIN, retry("dead", Some("bounced #"))).await.unwrap().count, 4);
    assert_eq!(cluster.call(ADMIN, retry("jobs", None)).await.unwrap().count, 4);
    assert_eq!(groups(&cluster, ADMIN).await, [group("dead", "spam", 1)]);
    let ready =
        [stats(&cluster, "jobs").await.ready, stats(&cluster, "mail").await.ready, stats(&cluster, "dead").await.ready];
    assert_eq!(ready, [4, 4, 2]);
}

#[tokio::test]
async fn a_list_of_failures_is_bounded_and_a_purge_is_not() {
    let cluster = Secured::start(1).await;
    cluster.queues(&["dead", "small"]).await;
    let settings = Some(v1::QueueSettings { dead_letter_queue: "dead".into(), ..Default::default() });
    cluster
        .call(ADMIN, v1::CreateQueueRequest { legacy_defaults: false, name: "jobs".into(), settings })
        .await
        .unwrap();
    kill(&cluster, "small", "s", &["same"; 150]).await;
    let total = limits::MAX_FAILURES_EXAMINED + 1000;
    let letter = |n: usize| {
        let error = "x".repeat(1 + n % 150) + ["a", "b"][n / 150 % 2];
        let labels = [("wharf.attempts", "1"), ("wharf.origin-queue", "jobs"), ("wharf.error", &error)];
        v1::NewPackage {
            labels: labels.map(|(key, value)| (key.into(), value.into())).into(),
            ..package("dead", &n.to_string())
        }
    };
    for first in (0..total).step_by(1000) {
        cluster.submit(ADMIN, (first..first + 1000).map(letter).collect()).await.unwrap();
    }
    // A list is also bounded by time, which would make its counts depend on the machine.
    let listed = with_stopped_clock(cluster.call(ADMIN, v1::ListFailuresRequest::default())).await.unwrap();
    assert!(listed.partial && listed.groups.len() == limits::MAX_FAILURE_GROUPS);
    assert_eq!([0, 1].map(|at| (listed.groups[at].count, listed.groups[at].partial)), [(150, false), (67, true)]);
    let purge = v1::PurgeFailuresRequest { selector: selector("dead", None, 0), validate_only: false };
    assert_eq!(cluster.call(ADMIN, purge).await.unwrap().count, total as u64);
}

#[tokio::test]
async fn searches_show_only_what_the_caller_may_read() {
    let cluster = Secured::start(1).await;
    cluster.queues(&["a/One", "a/two", "a/three", "secret"]).await;
    let packages = [("a/two", "x"), ("a/two", "y"), ("a/three", "x"), ("secret", "x")];
    cluster.submit(ADMIN, packages.map(|(queue, id)| package(queue, id)).into()).await.unwrap();
    let token = &cluster.token("a", &["read:a/*"]).await;
    let search = async |request: v1::SearchQueuesRequest| {
        let found = cluster.call(token, request).await.unwrap();
        let names: Vec<_> = found.queues.into_iter().map(|queue| queue.name).collect();
        (names.join(" "), found.count, found.total.unwrap().ready)
    };
    let deepest = v1::SearchQueuesRequest { order: Order::Depth as i32, descending: true, ..Default::default() };
    assert_eq!(search(deepest.clone()).await, ("a/two a/three a/One".into(), 3, 3));
    assert_eq!(search(v1::SearchQueuesRequest { offset: 1, page_size: 1, ..deepest }).await, ("a/three".into(), 3, 3));
    assert_eq!(
        search(v1::SearchQueuesRequest { contains: "O".into(), ..Default::default() }).await,
        ("a/One a/two".into(), 2, 2)
    );
    let found = cluster.call(token, v1::FindPackagesRequest { id: "x".into() }).await.unwrap().packages;
    assert_eq!(found.iter().map(|package| package.queue.as_str()).collect::<Vec<_>>(), ["a/three", "a/two"]);

    lease(&cluster, "secret").await;
    let worker = |queue| v1::GetWorkerRequest { session: format!("s-{queue}") };
    assert_eq!(cluster.call(token, worker("secret")).await.unwrap_err().code(), tonic::Code::NotFound);
    fail(&cluster, "a/three", "once", false).await;
    lease(&cluster, "a/two").await;
    let held = cluster.call(token, worker("a/two")).await.unwrap().packages;
    assert!(held.len() == 1 && held[0].id == "x" && held[0].payload.is_empty(), "{held:?}");
    let attempts = v1::ListAttemptsRequest { queue: "a/three".into(), id: "x".into() };
    eventually("the attempt of an unfinished package", async || {
        let attempts = cluster.call(token, attempts.clone()).await.unwrap().attempts;
        attempts.first().is_some_and(|attempt| attempt.failure.as_ref().unwrap().message == "once")
    })
    .await;
}

#[tokio::test]
async fn a_follower_reports_the_status_of_every_member() {
    let cluster = Secured::start(3).await;
    let token = &cluster.token("a", &["read:a"]).await;
    let nodes = cluster.call(token, v1::ListNodesRequest {}).await.unwrap().nodes;
    assert_eq!(nodes.iter().map(|report| report.status.as_ref().unwrap().node).collect::<Vec<_>>(), [1, 2, 3]);
}
