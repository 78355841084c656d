//! Attributes, listeners, private queues, validation rules and topology files, through the CLI and across a leader kill.

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::Value;
use wharf::client::{Attribute, Client, Names, NewPackage, Pattern, QueueSettings, SubscriptionEvent};
use wharf::proto::v1::reason::Code;
use wharf_testkit::history::{Event, History, Verdict};
use wharf_testkit::wait::until;
use wharf_testkit::workload::declare;

use super::cli::wharf;
use super::harness::{QUEUE, SOON, TestContext, duration};

const CHANGES: usize = 200;

const TOPOLOGY: &str = r#"
[queue]
fetch = { lease = "30s", max_attempts = 3, dead_letter_queue = "dead", required_labels = ["source"] }
cache = {}
dead = { history = "all" }
inbox = { expire_after_idle = "1h" }

[alert]
died = { on = "package-died", of = "fetch", to = "dead" }

[route.news]
glob = "news.>"
queue = "cache"
ttl = "1h"

[route.rest]
regex = "^old"
queue = "fetch"
kinds = ["page"]
"#;

/// A watcher sees every change exactly once and in order, and the last value is stored.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn attribute_changes_are_watched_once_and_in_order_across_a_leader_kill() {
    let mut ctx = TestContext::new().await;
    let client = ctx.client.clone();
    let begin = client.set_attribute(Attribute::new("begin", ""), Some(0)).await.unwrap().revision;
    let watcher = tokio::spawn({
        let mut watch = client.watch_attributes("n").from_revision(begin);
        async move {
            let mut values: Vec<String> = Vec::new();
            while values.last().is_none_or(|last| *last != (CHANGES - 1).to_string()) {
                let event = watch.next().await.expect("no error");
                values.push(String::from_utf8(event.attribute.unwrap().value.to_vec()).unwrap());
            }
            values
        }
    });
    let setting = tokio::spawn(async move {
        let mut at = 0;
        for n in 0..CHANGES {
            let next = Attribute::new("n", n.to_string());
            at = loop {
                match client.set_attribute(next.clone(), Some(at)).await {
                    Ok(set) => break set.revision,
                    Err(error) if error.is_unknown() || error.reason() == "REVISION_MISMATCH" => {
                        // An earlier attempt may have succeeded although its response was lost.
                        let found = client.get_attribute("n").await.expect("read the attribute");
                        if found.value == n.to_string() {
                            break found.revision;
                        }
                    }
                    Err(error) => panic!("{n}: {error}"),
                }
            };
        }
    });
    let begun = || async {
        let found = ctx.client.get_attribute("n").await.ok()?;
        let at: usize = std::str::from_utf8(&found.value).ok()?.parse().ok()?;
        (at > CHANGES / 5).then_some(())
    };
    until("some of the changes", SOON, begun).await.unwrap();
    let leader = ctx.cluster.leader().await.unwrap();
    ctx.cluster.kill(leader).await.unwrap();
    setting.await.expect("all changes are made");
    ctx.cluster.restart(leader).await.unwrap();
    let values = tokio::time::timeout(SOON, watcher).await.expect("the watcher sees all changes").unwrap();
    assert_eq!(values, (0..CHANGES).map(|n| n.to_string()).collect::<Vec<_>>());
    assert_eq!(ctx.client.get_attribute("n").await.unwrap().value, (CHANGES - 1).to_string());
    ctx.cluster.check_agreement().await.expect("the nodes agree");
}

/// Waits until the subscription is established.
async fn wait_listening(client: &Client, subscription: &mut wharf::client::Subscription, subject: &str) {
    let heard = async {
        loop {
            if let SubscriptionEvent::Listening { .. } = subscription.next().await.expect("the stream stays open") {
                return;
            }
        }
    };
    tokio::time::timeout(SOON, heard).await.unwrap_or_else(|_| panic!("{subject}: {:?}", client.addresses()));
}

/// Each listener receives the packages that match its filter, and reports when it has resubscribed after a node restart.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn listeners_receive_matching_packages_and_resubscribe_after_a_restart() {
    let mut ctx = TestContext::new().await;
    let client = ctx.client.clone();
    let mut all = client.subscribe(Pattern::Glob("news.>".into()));
    let mut red = client.subscribe(Pattern::Regex("^news\\.eu".into())).with_kind("red");
    wait_listening(&client, &mut all, "all").await;
    wait_listening(&client, &mut red, "red").await;
    for n in 0..CHANGES {
        let kind = if n % 10 == 0 { "red" } else { "blue" };
        let package = NewPackage::new("", format!("{n}")).with_id(format!("n{n}")).with_kind(kind);
        assert!(client.publish("news.eu.today", package).await.unwrap().is_empty(), "no route matches");
    }
    let ids = |heard: SubscriptionEvent| match heard {
        SubscriptionEvent::Package { subject, package, .. } => {
            assert_eq!((subject.as_str(), package.payload.as_ref()), ("news.eu.today", &package.id.as_bytes()[1..]));
            Some(package.id)
        }
        SubscriptionEvent::Listening { .. } => None,
    };
    for (subscription, expected) in [(&mut all, CHANGES), (&mut red, CHANGES / 10)] {
        let mut heard = BTreeSet::new();
        while heard.len() < expected {
            let event = tokio::time::timeout(SOON, subscription.next()).await.expect("an event").expect("no error");
            assert!(ids(event).is_none_or(|id| heard.insert(id)), "received twice");
        }
    }
    for node in ctx.cluster.ids() {
        ctx.cluster.kill(node).await.unwrap();
        ctx.cluster.restart(node).await.unwrap();
        ctx.cluster.wait_ready().await.unwrap();
    }
    wait_listening(&client, &mut all, "again").await;
    client.publish("news.late", NewPackage::new("", "x").with_id("late")).await.unwrap();
    let late = async {
        loop {
            if let SubscriptionEvent::Package { package, .. } = all.next().await.expect("the stream stays open")
                && package.id == "late"
            {
                return;
            }
        }
    };
    tokio::time::timeout(SOON, late).await.expect("the listener receives the package");
}

/// A private queue receives replies across a failover, and is deleted with its contents once it is idle.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_private_queue_receives_replies_and_expires() {
    let mut ctx = TestContext::new().await;
    ctx.queue(QUEUE, QueueSettings::default()).await;
    // Long enough for the steps before the listener's lease and its completions. The test waits for both periods to expire.
    let long = duration(Duration::from_secs(10));
    let settings = QueueSettings { expire_after_idle: long, lease: long, ..QueueSettings::default() };
    let inbox = ctx.client.create_private_queue(settings).await.unwrap().name;
    let mut listener = ctx.client.call_worker("listener", [inbox.as_str()]);
    for n in 0..3 {
        let ask = NewPackage::new(QUEUE, "?").with_id(format!("q{n}")).with_reply_to(&inbox);
        ctx.client.submit(ask).await.unwrap();
    }
    let mut answerer = ctx.client.call_worker("answerer", [QUEUE]);
    let asked = answerer.lease(3, SOON).await.unwrap();
    for lease in &asked.leases {
        answerer.settle(lease, Ok(wharf::client::Completion::new("!"))).await.unwrap();
    }
    let leader = ctx.cluster.leader().await.unwrap();
    ctx.cluster.kill(leader).await.unwrap();
    let mut answers = BTreeSet::new();
    while answers.len() < 3 {
        for lease in listener.lease(3, SOON).await.expect("lease packages").leases {
            assert_eq!(lease.package.payload, "!");
            answers.insert(lease.package.id.clone());
            // The last reply stays leased, and is deleted with the queue.
            if answers.len() < 3 {
                listener.settle(&lease, Ok(wharf::client::Completion::new(""))).await.unwrap();
            }
        }
    }
    drop(listener);
    let client = ctx.client.clone();
    let gone = || async { client.get_queue(&inbox).await.is_err_and(|error| error.is_not_found()).then_some(()) };
    until("the queue to expire", Duration::from_secs(120), gone).await.unwrap();
    ctx.cluster.restart(leader).await.unwrap();
    ctx.cluster.check_agreement().await.expect("the nodes agree");
}

/// The next leader rejects invalid packages with the same violations, and accepts valid ones.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn validation_rules_survive_a_failover() {
    const GOOD: &str = r#"{"price": 1}"#;
    let mut ctx = TestContext::new().await;
    let settings = QueueSettings {
        payload_schema: Some(r#"{"type": "object", "required": ["price"]}"#.to_owned()),
        allowed_kinds: Some(Names { names: vec!["offer".to_owned()] }),
        ..QueueSettings::default()
    };
    ctx.queue(QUEUE, settings).await;
    let rejections = async |client: &Client| {
        let mut violations = Vec::new();
        for (kind, payload) in [("offer", "{}"), ("rumour", GOOD)] {
            let error =
                client.submit(NewPackage::new(QUEUE, payload).with_kind(kind)).await.expect_err("a rejected submit");
            assert_eq!(error.reason(), "VALIDATION_FAILED", "{error}");
            violations.push(error.violations().to_vec());
        }
        violations
    };
    let before = rejections(&ctx.client).await;
    let leader = ctx.cluster.leader().await.unwrap();
    ctx.cluster.kill(leader).await.unwrap();
    assert_eq!(rejections(&ctx.client).await, before);
    ctx.client.submit(NewPackage::new(QUEUE, GOOD).with_kind("offer")).await.expect("submit");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn explanations_survive_a_failover() {
    let mut ctx = TestContext::new().await;
    ctx.queue(QUEUE, QueueSettings::default()).await;
    for id in ["first", "second"] {
        ctx.client.submit(NewPackage::new(QUEUE, "").with_id(id).with_kind("rare")).await.unwrap();
    }
    // A worker exists, but it does not accept this kind.
    let mut other = ctx.client.call_worker("other", [QUEUE]).with_kinds(["common"]);
    assert!(other.lease(1, Duration::ZERO).await.unwrap().leases.is_empty());
    ctx.client.pause_queue(QUEUE, None).await.unwrap();
    let before = ctx.client.explain_package(QUEUE, "second").await.unwrap();
    let codes: Vec<Code> = before.reasons.iter().map(|reason| reason.code()).collect();
    assert_eq!(codes, [Code::QueuePaused, Code::KindNotTaken, Code::Behind]);
    let leader = ctx.cluster.leader().await.unwrap();
    ctx.cluster.kill(leader).await.unwrap();
    let after = ctx.client.explain_package(QUEUE, "second").await.unwrap();
    assert_eq!((after.state, after.reasons), (before.state, before.reasons));
}

/// Two clients keep replacing each other's topology. No revision shows a partial or mixed one, even across a failover.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_topologies_are_atomic_across_a_leader_kill() {
    const APPLIES: usize = 10;
    let mut ctx = TestContext::new().await;
    let (stop, stopped) = tokio::sync::watch::channel(false);
    let declarers = ["declarer-1", "declarer-2"]
        .map(|name| tokio::spawn(declare(ctx.client.clone(), ctx.recorder.named(name), stopped.clone())));
    let applied = |history: &History| {
        let accepted = |event: &Event| matches!(event, Event::Applied { verdict: Verdict::Accepted, .. });
        history.records().iter().filter(|record| accepted(&record.event)).count()
    };
    ctx.wait_history("topologies", SOON, |history| (applied(history) >= APPLIES).then_some(())).await;
    let leader = ctx.cluster.leader().await.unwrap();
    ctx.cluster.kill(leader).await.unwrap();
    let more = applied(&ctx.history()) + APPLIES;
    ctx.wait_history("topologies of the next leader", SOON, |history| (applied(history) >= more).then_some(())).await;
    ctx.cluster.restart(leader).await.unwrap();
    stop.send(true).expect("the channel is open");
    for declarer in declarers {
        tokio::time::timeout(SOON, declarer).await.expect("the last read returns").unwrap();
    }
    ctx.verify([]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_topology_in_a_file_is_compared_applied_exported_and_pruned() {
    let ctx = TestContext::new().await;
    let addrs = &ctx.cluster.addrs();
    let file = ctx.cluster.dir().join("topology.toml");
    std::fs::write(&file, TOPOLOGY).unwrap();
    let file = file.to_str().unwrap();
    let dry = wharf(addrs, &["apply", "-f", file, "--dry-run"]).await;
    assert_eq!(dry.ok().lines().count(), 7, "{}", dry.ok());
    wharf(addrs, &["queue", "show", "fetch"]).await.fails(4);
    wharf(addrs, &["apply", "-f", file]).await.ok();
    let shown = wharf(addrs, &["queue", "show", "fetch", "-o", "json"]).await.json();
    assert_eq!((&shown["settings"]["lease"], &shown["settings"]["max_attempts"]), (&"30s".into(), &3.into()));
    assert_eq!(wharf(addrs, &["apply", "-f", file]).await.ok(), "");

    // Applying the export changes nothing. It omits the private queue and its route, which survive `--prune`.
    let private_queue = ctx.client.create_private_queue(QueueSettings::default()).await.unwrap().name;
    wharf(addrs, &["route", "create", "ear", "--glob", ">", "--queue", &private_queue]).await.ok();
    let exported = wharf(addrs, &["export"]).await.ok().to_owned();
    assert!(exported.contains("expire_after_idle") && !exported.contains("private/"), "{exported}");
    let copy = ctx.cluster.dir().join("exported.toml");
    std::fs::write(&copy, &exported).unwrap();
    assert_eq!(wharf(addrs, &["apply", "-f", copy.to_str().unwrap(), "--prune"]).await.ok(), "", "{exported}");

    assert_eq!(wharf(addrs, &["route", "show", "ear", "-o", "json"]).await.json()["queue"], private_queue);

    // `apply` reports the changed fields, and deletes only with `--prune`.
    let less = TOPOLOGY.replace("30s", "5s").split("[route.rest]").next().unwrap().to_owned();
    std::fs::write(file, less).unwrap();
    let output = wharf(addrs, &["apply", "-f", file, "-o", "jsonl"]).await;
    let output: Value = serde_json::from_str(output.ok()).unwrap();
    assert_eq!((&output["action"], &output["name"]), (&"update".into(), &"fetch".into()));
    assert_eq!(
        (&output["fields"]["lease"]["before"], &output["fields"]["lease"]["after"]),
        (&"30s".into(), &"5s".into())
    );
    assert_eq!(wharf(addrs, &["apply", "-f", file, "--prune"]).await.ok(), "- route rest");
    // An empty file usually means that the command that generates it has failed.
    assert!(wharf(addrs, &["apply", "-f", "/dev/null", "--prune"]).await.fails(2).contains("declares nothing"));
    std::fs::write(file, "[queue.jobs]\nlaese = \"5s\"\n").unwrap();
    assert!(wharf(addrs, &["apply", "-f", file]).await.fails(78).contains("line 2"));
    std::fs::write(file, "[queue.jobs]\ndead_letter_queue = \"nowhere\"\n").unwrap();
    wharf(addrs, &["apply", "-f", file]).await.fails(4);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn attribute_and_listener_commands() {
    let ctx = TestContext::new().await;
    let addrs = &ctx.cluster.addrs();
    let set = wharf(addrs, &["attr", "set", "a/x", "1", "--label", "k=v", "-o", "json"]).await.json();
    assert_eq!((&set["value"], &set["labels"]["k"]), (&"1".into(), &"v".into()));
    wharf(addrs, &["attr", "set", "a/x", "2", "--if-absent"]).await.fails(1);
    let revision = set["revision"].to_string();
    wharf(addrs, &["attr", "set", "a/x", "2", "--if-revision", &revision]).await.ok();
    assert_eq!(wharf(addrs, &["attr", "get", "a/x", "--value"]).await.ok(), "2");
    wharf(addrs, &["attr", "set", "a/y", "3"]).await.ok();
    let listed = wharf(addrs, &["attr", "list", "a/", "-o", "json"]).await.json();
    assert_eq!(listed.as_array().unwrap().len(), 2);
    let output = wharf(addrs, &["attr", "watch", "a/", "--from", &revision, "--count", "3", "-o", "jsonl"]).await;
    let values: Vec<String> =
        output.ok().lines().map(|line| serde_json::from_str::<Value>(line).unwrap()["value"].to_string()).collect();
    assert_eq!(values, ["\"1\"", "\"2\"", "\"3\""]);
    wharf(addrs, &["attr", "delete", "a/x"]).await.ok();
    wharf(addrs, &["attr", "get", "a/x"]).await.fails(4);

    let listening = tokio::spawn({
        let addrs = addrs.clone();
        async move { wharf(&addrs, &["subscribe", "news.*", "--count", "1", "-o", "jsonl"]).await }
    });
    // Publishing fails until the listener has subscribed.
    let publish = || async {
        let output = wharf(addrs, &["publish", "news.eu", "--payload", "hello"]).await;
        (output.exit() == 0).then_some(())
    };
    until("a successful publish", SOON, publish).await.unwrap();
    let heard = listening.await.unwrap().json();
    assert_eq!((&heard["subject"], &heard["payload"]), (&"news.eu".into(), &"hello".into()));
    let gone = || async { (wharf(addrs, &["publish", "news.eu", "--payload", "x"]).await.exit() == 4).then_some(()) };
    until("the listener to be removed", SOON, gone).await.unwrap();
    wharf(addrs, &["publish", "news.eu", "--payload", "x", "--unrouted-ok"]).await.ok();
    let made = wharf(addrs, &["queue", "create", "--private", "-o", "json"]).await.json();
    assert!(made["name"].as_str().unwrap().starts_with("private/") && made["settings"]["expire_after_idle"] == "300s");
}
