//! Messaging patterns across a leader kill: children, replies and forwarded results are created atomically with their
//! parent's completion, and a publish reaches all its queues or none.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use wharf::client::worker::Summary;
use wharf::client::{
    Completion, Delivery, Error, Failure, NewPackage, Package, Pattern, QueueSettings, Route, State, SubscriptionEvent,
    Worker,
};

use super::harness::{QUEUE, SOON, TestContext, no_backoff};

const PACKAGES: usize = 300;
/// The handler's duration, long enough that the failover happens during the work.
const WORK: Duration = Duration::from_millis(20);

/// All packages of a queue, by id. Panics on a duplicate id.
async fn all(ctx: &TestContext, queue: &str) -> BTreeMap<String, Package> {
    let mut list = ctx.client.list_packages(queue).page_size(1000);
    let mut found = BTreeMap::new();
    while let Some(page) = list.page().await.expect("list the queue") {
        for package in page {
            let id = package.id.clone();
            assert!(found.insert(id, package).is_none(), "duplicate id in {queue}");
        }
    }
    found
}

fn worker(ctx: &TestContext, name: &str, queue: &str) -> Worker {
    ctx.client.worker([queue]).name(name).concurrency(4).build()
}

/// Kills and restarts the leader once a fifth of the packages are completed.
async fn kill_leader_midway(ctx: &mut TestContext, queue: &str) {
    let client = ctx.client.clone();
    let begun = || async {
        let queue = client.get_queue(queue).await.ok()?;
        (queue.stats?.completed as usize > PACKAGES / 5).then_some(())
    };
    wharf_testkit::wait::until("some progress", SOON, begun).await.unwrap();
    let leader = ctx.cluster.leader().await.unwrap();
    ctx.cluster.kill(leader).await.unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
    ctx.cluster.restart(leader).await.unwrap();
}

async fn end(run: tokio::task::JoinHandle<Result<Summary, Error>>) -> Summary {
    tokio::time::timeout(SOON, run).await.expect("the worker exits").unwrap().expect("the worker succeeds")
}

/// Every package gets one reply and every completed one forwards one result, each with the original id and labels.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn results_are_forwarded_and_replied_to_while_the_leader_is_killed() {
    let mut ctx = TestContext::new().await;
    let settings = || QueueSettings { max_attempts: Some(1), backoff: no_backoff(), ..QueueSettings::default() };
    for queue in [QUEUE, "send", "answers"] {
        ctx.queue(queue, settings()).await;
    }
    let fetch = |delivery: Delivery| async move {
        tokio::time::sleep(WORK).await;
        match &*delivery.kind {
            "gone" => Err(Failure::permanent("no such page").with_code("404")),
            _ => Ok(Completion::new(format!("page of {}", delivery.id)).with_content_type("text/html")),
        }
    };
    let run = tokio::spawn(worker(&ctx, "fetcher", QUEUE).run(fetch));
    let packages = (0..PACKAGES).map(|n| {
        let kind = if n % 10 == 0 { "gone" } else { "page" };
        let package =
            NewPackage::new(QUEUE, "url").with_id(format!("u{n}")).with_kind(kind).with_label("n", n.to_string());
        package.with_reply_to("answers").with_forward_to("send")
    });
    for result in ctx.client.submit_many(packages.collect()).await {
        result.expect("submit");
    }
    kill_leader_midway(&mut ctx, QUEUE).await;
    ctx.wait_ended(QUEUE, SOON).await;
    end(run).await;

    let (sent, answers) = (all(&ctx, "send").await, all(&ctx, "answers").await);
    for n in 0..PACKAGES {
        let id = format!("u{n}");
        let package = ctx.client.get_package(QUEUE, &id).await.unwrap();
        let done = package.state() == State::Completed;
        assert_eq!(done, n % 10 != 0, "{package:?}");
        let answer = ctx.client.get_package("answers", &id).await.unwrap();
        let label = |key: &str| answer.labels.get(key).map_or("", String::as_str);
        assert_eq!((label("n"), label("wharf.origin-id"), label("wharf.origin-queue")), (&*n.to_string(), &*id, QUEUE));
        assert_eq!(label("wharf.state"), if done { "COMPLETED" } else { "DEAD" });
        assert_eq!(answer.payload, package.result, "{id}");
        assert_eq!(sent.contains_key(&id), done, "{id}");
        if done {
            let next = ctx.client.get_package("send", &id).await.unwrap();
            assert_eq!((&next.payload, next.content_type.as_str()), (&package.result, "text/html"));
        } else {
            assert_eq!(label("wharf.error"), "no such page");
        }
    }
    assert_eq!((sent.len(), answers.len()), (PACKAGES - PACKAGES / 10, PACKAGES));
    ctx.cluster.check_agreement().await.expect("the nodes agree");
}

/// A result forwarded to a subject reaches every matching route once, and also reaches listeners.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn results_are_published_while_the_leader_is_killed() {
    let mut ctx = TestContext::new().await;
    let listeners = ["maps", "archive"];
    for queue in [QUEUE].into_iter().chain(listeners) {
        ctx.queue(queue, QueueSettings::default()).await;
    }
    for (queue, pattern) in
        listeners.into_iter().zip([Pattern::Exact("data.eu".into()), Pattern::Glob("data.>".into())])
    {
        let (name, queue) = (queue.to_owned(), queue.to_owned());
        ctx.client.create_route(Route { name, queue, pattern: Some(pattern), ..Route::default() }).await.unwrap();
    }
    let fetch = |delivery: Delivery| async move {
        tokio::time::sleep(WORK).await;
        Ok::<_, Failure>(Completion::new(format!("data of {}", delivery.id)))
    };
    let run = tokio::spawn(worker(&ctx, "fetcher", QUEUE).run(fetch));
    let package = |n: usize| NewPackage::new(QUEUE, "url").with_id(format!("d{n}")).with_forward_to("data.eu");
    for result in ctx.client.submit_many((0..PACKAGES).map(package).collect()).await {
        result.expect("submit");
    }
    kill_leader_midway(&mut ctx, QUEUE).await;

    // No route matches this subject, so only the listener receives the result.
    let mut subscription = ctx.client.subscribe(Pattern::Glob("late.*".into()));
    let listening =
        async { while !matches!(subscription.next().await.unwrap(), SubscriptionEvent::Listening { .. }) {} };
    tokio::time::timeout(SOON, listening).await.expect("the listener subscribes");
    let late = NewPackage::new(QUEUE, "url").with_id("late").with_forward_to("late.data");
    ctx.client.submit(late).await.expect("submit");
    let heard = async {
        loop {
            if let SubscriptionEvent::Package { subject, package, .. } = subscription.next().await.unwrap() {
                return (subject, package.payload);
            }
        }
    };
    let heard = tokio::time::timeout(SOON, heard).await.expect("the listener receives the package");
    assert_eq!(heard, ("late.data".to_owned(), "data of late".into()));

    ctx.wait_ended(QUEUE, SOON).await;
    end(run).await;
    let expected: BTreeSet<String> = (0..PACKAGES).map(|n| format!("d{n}")).collect();
    for queue in listeners {
        assert_eq!(all(&ctx, queue).await.into_keys().collect::<BTreeSet<_>>(), expected, "{queue}");
        let one = ctx.client.get_package(queue, "d7").await.unwrap();
        let label = |key: &str| one.labels.get(key).map_or("", String::as_str);
        assert_eq!(
            (&*one.payload, label("wharf.subject"), label("wharf.origin-id")),
            (&b"data of d7"[..], "data.eu", "d7")
        );
    }
    ctx.cluster.check_agreement().await.expect("the nodes agree");
}

/// No child is lost or duplicated. The sealed queue ends only after the children that its own packages create.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn children_are_created_atomically_while_the_leader_is_killed() {
    let mut ctx = TestContext::new().await;
    ctx.queue(QUEUE, QueueSettings::default()).await;
    ctx.queue("leaves", QueueSettings::default()).await;
    // Each package above the last level creates two children in its own queue, and every package creates a leaf.
    const ROOTS: usize = 40;
    let grow = |delivery: Delivery| async move {
        tokio::time::sleep(WORK / 4).await;
        let leaf = NewPackage::new("leaves", "").with_id(delivery.id.clone());
        let mut completion = Completion::new("grown").with_child(leaf);
        if delivery.id.matches('.').count() < 2 {
            for side in ["l", "r"] {
                completion =
                    completion.with_child(NewPackage::new(QUEUE, "").with_id(format!("{}.{side}", delivery.id)));
            }
        }
        Ok::<_, Failure>(completion)
    };
    let run = tokio::spawn(worker(&ctx, "grower", QUEUE).run(grow));
    let roots: Vec<_> = (0..ROOTS).map(|n| NewPackage::new(QUEUE, "").with_id(format!("r{n}"))).collect();
    for result in ctx.client.submit_many(roots).await {
        result.expect("submit");
    }
    // A sealed queue rejects submits, but accepts children.
    ctx.client.seal_queue(QUEUE, None).await.unwrap();
    let leader = ctx.cluster.leader().await.unwrap();
    ctx.cluster.kill(leader).await.unwrap();
    ctx.wait_ended(QUEUE, SOON).await;
    ctx.cluster.restart(leader).await.unwrap();
    end(run).await;

    let expected: BTreeSet<String> = (0..ROOTS)
        .flat_map(|n| ["", ".l", ".r", ".l.l", ".l.r", ".r.l", ".r.r"].map(|path| format!("r{n}{path}")))
        .collect();
    let grown = all(&ctx, QUEUE).await;
    assert!(grown.values().all(|package| package.state() == State::Completed && package.attempts == 1));
    assert_eq!(grown.into_keys().collect::<BTreeSet<_>>(), expected);
    assert_eq!(all(&ctx, "leaves").await.into_keys().collect::<BTreeSet<_>>(), expected);
    ctx.cluster.check_agreement().await.expect("the nodes agree");
}

/// A rejected child fails its parent with the reason. A child without an id gets a deterministic one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bad_children_fail_their_parents() {
    let ctx = TestContext::new().await;
    let settings = QueueSettings { max_attempts: Some(1), ..QueueSettings::default() };
    ctx.queue(QUEUE, settings).await;
    ctx.queue("leaves", QueueSettings::default()).await;
    let work = |delivery: Delivery| async move {
        let leaf = |count: usize, bytes: usize| {
            let leaves = (0..count).map(|_| NewPackage::new("leaves", vec![b'x'; bytes]));
            leaves.fold(Completion::new("done"), Completion::with_child)
        };
        Ok::<_, Failure>(match &*delivery.id {
            "lost" => Completion::new("done").with_child(NewPackage::new("nowhere", "")),
            "many" => leaf(1001, 1),
            "large" => leaf(20, 1 << 20),
            _ => leaf(3, 1),
        })
    };
    let run = tokio::spawn(worker(&ctx, "parent", QUEUE).run(work));
    for id in ["lost", "many", "large", "good"] {
        ctx.client.submit(NewPackage::new(QUEUE, "").with_id(id)).await.unwrap();
    }
    ctx.wait_ended(QUEUE, SOON).await;
    end(run).await;
    for (id, text) in [("lost", "nowhere"), ("many", "the limit is 1000"), ("large", "exceed the message limit")] {
        let package = ctx.client.get_package(QUEUE, id).await.unwrap();
        let failure = package.last_failure.clone().expect("a recorded failure");
        assert!(package.state() == State::Dead && failure.message.contains(text), "{package:?}");
    }
    let parent = ctx.client.get_package(QUEUE, "good").await.unwrap();
    let ids: Vec<String> = (0..3).map(|n| format!("good#{}.{n}", parent.fence)).collect();
    assert_eq!(all(&ctx, "leaves").await.into_keys().collect::<Vec<_>>(), ids);
}

/// Each publish reaches all matching queues exactly once, or none of them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn publishes_are_atomic_while_the_leader_is_killed() {
    let mut ctx = TestContext::new().await;
    let client = ctx.client.clone();
    let pattern = |n: usize| match n {
        0 => Pattern::Exact("news.eu".into()),
        1 => Pattern::Glob("news.*".into()),
        2 => Pattern::Glob(">".into()),
        _ => Pattern::Regex("^news".into()),
    };
    const LISTENERS: usize = 4;
    for n in 0..LISTENERS {
        ctx.queue(&format!("listener-{n}"), QueueSettings::default()).await;
        let route = Route {
            name: format!("to-{n}"),
            pattern: Some(pattern(n)),
            queue: format!("listener-{n}"),
            ..Route::default()
        };
        client.create_route(route).await.expect("create the route");
    }
    ctx.queue("list", QueueSettings::default()).await;
    let publish = {
        let client = client.clone();
        move |n: usize| {
            let client = client.clone();
            async move {
                let package = NewPackage::new("", format!("news {n}")).with_id(format!("n{n}"));
                client.publish_to("news.eu", package, vec!["list".to_owned()]).await
            }
        }
    };
    let publishing = tokio::spawn({
        let all = futures::stream::iter((0..PACKAGES).map(publish));
        futures::StreamExt::collect::<Vec<_>>(futures::StreamExt::buffered(all, 16))
    });
    let leader = ctx.cluster.leader().await.unwrap();
    ctx.cluster.kill(leader).await.unwrap();
    let published = tokio::time::timeout(SOON, publishing).await.expect("all publishes finish").unwrap();
    ctx.cluster.restart(leader).await.unwrap();
    for got in published {
        assert_eq!(got.expect("publish").len(), LISTENERS + 1);
    }
    let expected: BTreeSet<String> = (0..PACKAGES).map(|n| format!("n{n}")).collect();
    for queue in (0..LISTENERS).map(|n| format!("listener-{n}")).chain(["list".to_owned()]) {
        let found = all(&ctx, &queue).await;
        let subject = |package: &Package| package.labels.get("wharf.subject").map(String::as_str) == Some("news.eu");
        assert!(found.values().all(subject), "{queue}");
        assert_eq!(found.into_keys().collect::<BTreeSet<_>>(), expected, "{queue}");
    }

    // If one queue rejects the package, no queue gets it.
    client.seal_queue("list", None).await.unwrap();
    let late = NewPackage::new("", "late").with_id("late");
    let refused = client.publish_to("news.eu", late, vec!["list".to_owned()]).await.unwrap_err();
    assert_eq!((refused.reason(), refused.metadata()["queue"].as_str()), ("QUEUE_SEALED", "list"));
    assert!(client.get_package("listener-0", "late").await.unwrap_err().is_not_found());
    let error = client.publish("", NewPackage::new("", "")).await.unwrap_err();
    assert_eq!(error.reason(), "BAD_FIELD");
    client.delete_route("to-2", None).await.unwrap();
    let error = client.publish("weather", NewPackage::new("", "")).await.unwrap_err();
    assert_eq!(error.reason(), "UNROUTABLE");
    assert_eq!(client.list_routes("to-").await.unwrap().len(), LISTENERS - 1);
    let kept = client.delete_queue("listener-0", true).await.unwrap_err();
    assert_eq!(kept.reason(), "QUEUE_ROUTED");
    ctx.cluster.check_agreement().await.expect("the nodes agree");
}
