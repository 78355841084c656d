//! Schedules, flow control and fan-in through the command line, on real processes.

use std::time::Duration;

use serde_json::json;
use wharf::client::{Failure, NewPackage};
use wharf_testkit::cluster::Options;

use super::harness::{QUEUE, SOON, TestContext, binary};
use super::secured::{self, fails, until};

async fn start(nodes: u64) -> TestContext {
    let ctx = TestContext::with(Options { nodes, ..Options::new(binary()) }).await;
    ctx.queue(QUEUE, Default::default()).await;
    ctx
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_schedule_is_managed_exported_and_survives_its_leader() {
    let mut ctx = start(3).await;
    let create =
        "wharf schedule create report --queue jobs --payload x --cron '0 9 * * MON-FRI' --tz europe/berlin -o json";
    let created = ctx.sh(create).await.json();
    assert!(created["tz"] == "Europe/Berlin" && created["next_times"].as_array().unwrap().len() == 3, "{created}");
    assert_eq!(ctx.sh(create).await.json()["revision"], created["revision"]);
    fails(ctx.sh(&create.replace("0 9", "0 8")).await, 1, "SCHEDULE_EXISTS");
    fails(ctx.sh("wharf schedule create a --queue jobs --cron '0 0 30 2 *'").await, 2, "--cron: never");
    fails(ctx.sh("wharf schedule create a --queue jobs --cron @daily --tz Berlin").await, 2, "--tz");
    fails(ctx.sh("wharf schedule create a --queue nowhere --every 1s").await, 4, "QUEUE_NOT_FOUND");
    fails(ctx.sh("wharf queue delete jobs --yes").await, 1, "QUEUE_SCHEDULED");
    assert_eq!(ctx.sh("wharf get jobs \"$(wharf schedule trigger report)\" --payload").await.ok(), "x");

    ctx.sh("wharf queue create ticks --rate-limit 500/1h --rate-burst 2 --group-concurrency 3").await.ok();
    ctx.sh("wharf schedule create tick --queue ticks --every 1s --overlap allow").await.ok();
    let exported = ctx.sh("wharf export | tee all.toml").await;
    assert!(
        exported.ok().contains("rate_limit = \"500/1h\"") && exported.ok().contains("[schedule.tick]"),
        "{}",
        exported.out
    );
    assert_eq!(ctx.sh("wharf apply -f all.toml --prune").await.ok(), "");

    let client = ctx.client.clone();
    let fired = async |least| {
        until("an occurrence", || async { Some(client.get_schedule("tick").await.ok()?.fired).filter(|n| *n >= least) })
            .await
    };
    let before = fired(1).await;
    ctx.cluster.kill(ctx.cluster.leader().await.unwrap()).await.unwrap();
    fired(before + 2).await;
    let paused = ctx.sh("wharf schedule pause tick -o json").await.json();
    assert_eq!(paused["fired"], ctx.client.get_queue("ticks").await.unwrap().stats.unwrap().ready);
    let pruned = ctx.sh("printf '[queue.jobs]\\n[queue.ticks]' | wharf apply -f - --prune").await;
    assert!(
        pruned.ok().contains("- schedule report") && pruned.ok().contains("rate_limit 500/1h -> none"),
        "{}",
        pruned.out
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn groups_keys_and_limits_are_explained() {
    let ctx = start(1).await;
    let code = async |id: &str| ctx.client.explain_package(QUEUE, id).await.unwrap().reasons[0].code().as_str_name();
    ctx.sh("wharf submit jobs x --id a --group g --delay 1h; wharf submit jobs x --id b --group g").await.ok();
    ctx.sh("wharf submit jobs x --id c --after b").await.ok();
    assert_eq!([code("b").await, code("c").await], ["GROUP_BLOCKED", "DEPENDENCY"]);
    ctx.sh("wharf cancel jobs b").await.ok();
    assert_eq!(ctx.sh("wharf get jobs c -o json").await.json()["last_failure"]["code"], "DEPENDENCY_FAILED");
    fails(ctx.sh("wharf submit jobs x --after missing").await, 4, "PACKAGE_NOT_FOUND");

    let ids =
        ctx.sh("wharf submit jobs 1 --id u --unique-key k; seq 2 | wharf submit jobs --lines --unique-key k").await;
    assert_eq!(ids.ok(), "u\nu\nu");
    ctx.sh("wharf queue update jobs --rate-limit 1/1h").await.ok();
    let call = ctx.client.call_package(NewPackage::new(QUEUE, "2").with_unique_key("k"), Duration::from_millis(200));
    assert!(call.await.unwrap_err().is_timeout());
    ctx.sh("wharf queue create limited --rate-limit 1/1h; seq 2 | wharf submit limited --lines --id-prefix p")
        .await
        .ok();
    let worker = tokio::spawn(ctx.client.worker(["limited"]).run(async |_| Ok::<_, Failure>("")));
    ctx.client.wait_package("limited", "p-1", SOON).await.unwrap();
    assert!(ctx.sh("wharf explain limited p-2").await.out.contains("rate limit"));
    worker.abort();
    assert_eq!(code("u").await, "NO_WORKERS", "a call that gives up does not cancel the holder of its key");
    ctx.sh("wharf queue update jobs --rate-limit none; wharf cancel jobs a").await.ok();
    ctx.sh(
        "wharf submit jobs 3 --id v --unique-key k --debounce 1ms; wharf queue seal jobs; wharf work jobs --exec cat",
    )
    .await
    .ok();
    assert_eq!(ctx.sh("wharf get jobs u -o json").await.json()["state"], "CANCELLED");
    assert_eq!(ctx.sh("wharf get jobs v --result").await.ok(), "3");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_batch_and_its_dependencies_reach_commands() {
    let ctx = start(1).await;
    let script = r#"
        wharf queue create done
        wharf batch open b --queue done --payload finished
        wharf submit jobs 1 --id one --batch b
        wharf submit jobs 2 --id two --batch b --after one
        wharf batch seal b
        wharf queue seal jobs
        wharf work jobs --exec 'case $WHARF_ID in
            one) echo "{\"queue\": \"jobs\"}" > $WHARF_CHILDREN; printf result;;
            two) cat $WHARF_INPUTS;;
        esac'"#;
    ctx.sh(script).await.ok();
    let input = json!({"queue": "jobs", "id": "one", "completed": true, "result": "result"});
    assert_eq!(ctx.sh("wharf get jobs two --result").await.json(), input);
    let callback = ctx.client.get_package("done", "b").await.unwrap();
    assert!(callback.payload == "finished" && callback.labels["wharf.batch-completed"] == "3", "{callback:?}");
    assert_eq!(ctx.sh("wharf batch list -o json").await.json()[0]["status"], "FINISHED");
    fails(ctx.sh("wharf submit done x --batch b").await, 1, "BATCH_SEALED");

    ctx.sh("wharf attr set lock a --if-absent --ttl 50ms").await.ok();
    until("the lock", || async { (ctx.sh("wharf attr set lock b --if-absent").await.exit() == 0).then_some(()) }).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scheduling_gives_no_access_to_other_queues() {
    let ctx = secured::start(1).await;
    let prepare = "wharf queue create a/in; wharf submit jobs x --id secret; wharf batch open theirs --queue jobs";
    ctx.sh_as("admin", prepare).await.ok();
    ctx.token("a", "submit,manage:a/*").await;
    for (command, needs) in [
        ("submit a/in x --after jobs=secret", "read-payload:jobs"),
        ("submit a/in x --batch theirs", "callback"),
        ("batch seal theirs", "callback"),
        ("batch show theirs", "callback"),
        ("batch open theirs --queue a/in", "callback"),
        ("batch open mine --queue jobs", "submit:jobs"),
        ("schedule create a/s --every 1h --queue jobs", "submit:jobs"),
        ("schedule create a/s --every 1h --queue a/in --reply-to jobs", "submit:jobs"),
    ] {
        fails(ctx.sh_as("a", &format!("wharf {command}")).await, 77, needs);
    }
    assert_eq!(ctx.sh_as("a", "wharf batch list -o json").await.json(), json!([]));
    let shown =
        ctx.sh_as("a", "wharf schedule create a/s --every 1h --queue a/in --payload hidden -o json").await.json();
    assert!(shown["redacted"] == true && shown["payload"].is_null(), "{shown}");
    fails(ctx.sh_as("a", "wharf export a/").await, 77, "read-payload");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_queue_keeps_dependencies_inputs_and_the_latest_debounced_package() {
    let ctx = start(1).await;
    let mut worker = ctx.client.call_worker("test", [QUEUE]);
    ctx.sh("wharf submit jobs x --id a; wharf submit jobs x --id b --after a --delay 1h").await.ok();
    let first = worker.lease(1, SOON / 2).await.unwrap().leases.remove(0);
    worker.settle(&first, Ok("one".into())).await.unwrap();
    ctx.sh("wharf submit jobs x --id c --after b --after a; wharf submit jobs x --id old --unique-key k").await.ok();
    assert_eq!(worker.lease(1, SOON / 2).await.unwrap().leases[0].package.id, "old");
    ctx.sh("wharf submit jobs x --id new --unique-key k --debounce 1h; wharf backup create all.bk").await.ok();
    let restore = "wharf queue delete jobs --force --yes && wharf backup restore all.bk --queue jobs --to copy";
    assert!(ctx.sh(restore).await.ok().contains("4 restored, 0 skipped"));
    assert!(ctx.sh("wharf explain copy new").await.ok().contains("`old`"), "it waits for the one that was running");

    let inputs = ctx.client.get_package("copy", "c").await.unwrap().inputs;
    let inputs: Vec<_> =
        inputs.iter().map(|input| (&*input.queue, &*input.id, input.completed, &*input.result)).collect();
    assert_eq!(inputs, [("copy", "b", false, &b""[..]), ("copy", "a", true, b"one")]);
    assert_eq!(ctx.client.get_package("copy", "new").await.unwrap().unique_key, "k");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_publish_returns_the_holder_of_a_unique_key() {
    let ctx = start(1).await;
    let keyed =
        |queue: &str, id: &str| NewPackage { unique_key: "k".into(), ..NewPackage::new(queue, "x").with_id(id) };
    ctx.client.submit(keyed(QUEUE, "holder")).await.unwrap();
    ctx.sh("wharf route create all --queue jobs --glob '>'").await.ok();
    let published = ctx.client.publish("news", keyed("", "second")).await.unwrap();
    assert_eq!((published[0].id.as_str(), published[0].duplicate), ("holder", true));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bulk_retry_reports_packages_whose_unique_key_is_in_use() {
    let ctx = start(1).await;
    ctx.sh("wharf submit jobs x --unique-key k").await.ok();
    let mut worker = ctx.client.call_worker("test", [QUEUE]);
    let lease = worker.lease(1, SOON / 2).await.unwrap().leases.remove(0);
    worker.settle(&lease, Err(Failure::permanent("boom"))).await.unwrap();
    ctx.sh("wharf submit jobs y --unique-key k").await.ok();
    for command in ["wharf queue redrive jobs", "wharf failures retry jobs --pattern boom --yes"] {
        let ran = ctx.sh(command).await;
        assert!(ran.ok() == "0" && ran.err.contains("unique key is in use"), "{command}: {}", ran.err);
    }
}
