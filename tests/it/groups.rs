//! Pauses, and the limits of single kinds and groups, through the command line.

use std::time::Duration;

use serde_json::{Value, json};
use wharf::client::{CallLease, Failure};
use wharf_testkit::cluster::Options;

use super::harness::{QUEUE, SOON, TestContext, binary};
use super::secured::{fails, until};

async fn start(script: &str) -> TestContext {
    let ctx = TestContext::with(Options { nodes: 1, ..Options::new(binary()) }).await;
    ctx.sh(script).await.ok();
    ctx
}

/// Leases all that can start, which must be these packages.
async fn lease(ctx: &TestContext, ids: &[&str]) -> Vec<CallLease> {
    let leases = ctx.client.call_worker("test", [QUEUE]).lease(10, SOON / 2).await.unwrap().leases;
    assert_eq!(leases.iter().map(|lease| &lease.package.id).collect::<Vec<_>>(), ids);
    leases
}

async fn assert_explained(ctx: &TestContext, id: &str, why: &str, remedy: &str) {
    let text = ctx.sh(&format!("wharf explain jobs {id}")).await.out;
    assert!(text.contains(why) && text.contains(remedy), "{text}");
}

async fn groups(ctx: &TestContext, arguments: &str) -> Vec<Value> {
    serde_json::from_value(ctx.sh(&format!("wharf group list {arguments} -o json")).await.json()).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn limits_hold_packages_back_and_are_explained() {
    let ctx = start(
        "wharf queue create jobs --lease 1h --kind-concurrency export=1 --kind-concurrency old=1
        wharf group set jobs wide --concurrency 2
        wharf group set jobs slow --concurrency 0 --rate-limit 1/1h
        seq 2 | wharf submit jobs --lines --id-prefix e --kind export
        seq 2 | wharf submit jobs --lines --id-prefix s --group slow
        seq 3 | wharf submit jobs --lines --id-prefix w --group wide",
    )
    .await;
    lease(&ctx, &["e-1", "s-1", "w-1", "w-2"]).await;
    assert_explained(&ctx, "e-2", "`kind_concurrency` limit of 1", "--kind-concurrency=export=N").await;
    assert_explained(&ctx, "s-2", "its own rate limit", "wharf group set --rate-limit RATE jobs slow").await;
    assert_explained(&ctx, "w-3", "its own concurrency limit of 2", "wharf group set --concurrency N jobs wide").await;
    let listed = groups(&ctx, "jobs").await;
    let rows: Value = listed.iter().map(|group| json!([group["key"], group["leased"], group["throttled"]])).collect();
    assert_eq!(rows, json!([["wide", 2, false], ["slow", 1, true]]));
    assert!(ctx.sh("wharf group list jobs --limit 1").await.err.contains("1 of 2 groups"));

    // A change keeps the limits that it does not name.
    ctx.sh("wharf queue update jobs --kind-concurrency=export=2").await.ok();
    let updated = ctx.sh("wharf queue update jobs --kind-concurrency old=none -o json").await.json();
    assert_eq!(updated["settings"]["kind_concurrency"], json!({"export": 2}));
    assert_eq!(ctx.sh("wharf group set jobs slow --rate-limit none -o json").await.json()["concurrency"], 0);
    lease(&ctx, &["e-2", "s-2"]).await;
    assert_eq!(ctx.sh("wharf group set jobs wide --reset -o json").await.json()["concurrency"], Value::Null);

    fails(ctx.sh("wharf group set jobs wide").await, 2, "no limits given");
    fails(ctx.sh("wharf group set nowhere wide --concurrency 1").await, 4, "QUEUE_NOT_FOUND");
    fails(ctx.sh("wharf queue update jobs --kind-concurrency a=1,b=2").await, 2, "repeat the flag");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pauses_are_explained_counted_and_ended() {
    let ctx = start(
        "wharf queue create jobs --lease 1h
        wharf group pause jobs acme
        wharf submit jobs x --id a --group acme
        wharf submit jobs x --id p",
    )
    .await;
    let (held, pause) = (lease(&ctx, &["p"]).await, Failure::pause_group(Duration::from_secs(3_600)));
    ctx.client.call_worker("test", [QUEUE]).settle(&held[0], Err(pause)).await.unwrap();
    assert_explained(&ctx, "a", "paused until it is resumed", "wharf group resume jobs acme").await;
    assert_explained(&ctx, "p", "a handler has paused", "wharf queue resume jobs").await;
    let scrape = format!("curl -sf --noproxy '*' http://{}/metrics", ctx.cluster.admin_addr(1).unwrap());
    for name in ["wharf_queue_paused_groups", "wharf_queue_paused_by_handler"] {
        let sample = format!("{name}{{queue=\"jobs\"}} 1");
        until(&sample, || async { ctx.sh(&scrape).await.out.contains(&sample).then_some(()) }).await;
    }

    ctx.sh("wharf queue resume jobs").await.ok();
    assert_eq!(lease(&ctx, &["p"]).await[0].attempt, 1);
    ctx.sh("wharf group pause jobs acme --for 1ms").await.ok();
    lease(&ctx, &["a"]).await;
    assert!(ctx.sh("wharf group pause jobs other --for 1h").await.ok().contains("paused until 2"));
    assert_eq!(groups(&ctx, "jobs --paused").await.len(), 1);
    assert_eq!(ctx.sh("wharf group resume jobs other -o json").await.json()["paused"], false);

    fails(ctx.sh("wharf group pause jobs acme --for 0s").await, 2, "--for");
    fails(ctx.sh("wharf group pause jobs acme --for 366d").await, 2, "365 days");
    fails(ctx.sh("wharf group pause jobs ''").await, 2, "is required");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn limits_and_pauses_survive_an_export_a_declaration_and_a_backup() {
    let mut ctx = start(
        "wharf queue create jobs --kind-concurrency pdf.export=2 --group-rate-limit 1/s
        wharf group set jobs 'acme.com EU' --concurrency 20 --rate-limit 100/s --rate-burst 5
        wharf group set jobs exempt --concurrency 0 --rate-limit none
        wharf export > all.toml",
    )
    .await;
    let client = ctx.client.with_timeout(SOON);
    let settings = async |queue| client.get_queue(queue).await.unwrap().settings.unwrap();
    let original = settings(QUEUE).await;
    assert_eq!(ctx.sh("wharf apply -f all.toml").await.ok(), "");

    // The limits of groups stay unless the file has `groups`.
    assert!(ctx.sh("echo '[queue.jobs]' | wharf apply -f -").await.ok().contains("kind_concurrency"));
    let declared = settings(QUEUE).await;
    assert_eq!((declared.kind_concurrency, &declared.groups), (None, &original.groups));
    assert!(ctx.sh("echo '[queue.jobs.groups]' | wharf apply -f -").await.ok().contains("groups"));
    assert_eq!(settings(QUEUE).await.groups, None);
    ctx.sh("wharf apply -f all.toml").await.ok();
    assert_eq!(settings(QUEUE).await, original);

    ctx.sh("wharf group pause jobs endless && wharf group pause jobs timed --for 1h").await.ok();
    ctx.sh("wharf backup create b && wharf backup restore b --queue jobs --to copy").await.ok();
    assert_eq!(settings("copy").await, original);
    let assert_paused = async |ctx: &_, queue: &str| {
        let paused = groups(ctx, &format!("{queue} --paused")).await;
        let rows: Value = paused.iter().map(|group| json!([group["key"], group["resume_time"].is_string()])).collect();
        assert_eq!(rows, json!([["endless", false], ["timed", true]]));
    };
    assert_paused(&ctx, "copy").await;
    let dir = ctx.cluster.status(1).await.unwrap().disk.unwrap().path;
    ctx.cluster.kill_all().await.unwrap();
    std::fs::remove_dir_all(&dir).unwrap();
    ctx.sh(&format!("wharf backup restore b --data-dir {dir}")).await.ok();
    ctx.cluster.restart_all().await.unwrap();
    assert_eq!(settings(QUEUE).await, original);
    assert_paused(&ctx, QUEUE).await;
}
