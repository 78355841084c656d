//! `wharf erase`: a marker is planted wherever a job can hold bytes, and afterwards no file of any node has it.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytesize::ByteSize;
use wharf::client::{Completion, Erasure, ErasureStage, Failure, NewPackage};
use wharf_testkit::cluster::Options;

use super::harness::{SOON, TestContext};
use super::secured::{self, fails, until};

const MARKER: &str = "customer-ann-41423";
/// The marker, as it is in an escaped string, and in a result in the history.
const FORMS: [&str; 3] = [MARKER, r"u0063ustomer-ann-41423", "Y3VzdG9tZXItYW5uLTQxNDIz"];

/// Jobs that wait, are gone or have died. `big` is large enough for a payload file.
const PLANT: &str = r#"
    big() { printf '%20000s%s' '' "$1"; }
    for queue in waiting copies dead gone; do wharf queue create $queue --history all --history-details; done
    wharf queue create run --history all --history-details --max-attempts 1 --dead-letter-queue dead
    wharf queue create logged --history all --history-details --backoff-initial 1h --backoff-max 1h
    wharf submit waiting "$(big before)" --id other-1
    wharf submit waiting "$(big $M)"
    wharf submit waiting "$(big after)" --id other-2
    wharf submit waiting "to $M"
    wharf submit waiting '{"to": "{\"name\": \"\\u0063ustomer-ann-41423\"}"}'
    wharf submit waiting x --id $M
    for flag in --kind --group --unique-key; do wharf submit waiting x $flag $M; done
    wharf submit waiting x --label to=$M
    wharf submit waiting x --label $M=yes
    wharf submit waiting x --content-type text/$M
    wharf submit waiting x --id signalled; wharf signal waiting signalled name $M
    wharf submit waiting x --message name=$M
    for queue in waiting copies; do wharf route create $queue --exact news --queue $queue; done
    wharf publish news "$(big $M)"
    wharf submit waiting x --id cancelled-$M; wharf cancel waiting cancelled-$M
    wharf submit waiting other --id other-3; wharf cancel waiting other-3
    wharf submit gone "$(big $M)"; wharf queue delete gone --force --yes
    wharf attr set former $M; wharf attr delete former
    wharf submit logged x --id a
    wharf work logged --exec "echo $M >&2; echo other >&2; exit 0" >/dev/null 2>&1 &
    until wharf logs logged a | grep -q $M; do :; done; kill $!; wait
"#;

async fn start(nodes: u64) -> TestContext {
    let configure = Arc::new(|config: &mut wharf::config::Config| config.limits.log_segment = ByteSize::mib(4));
    TestContext::with(Options { configure, ..secured::options(nodes) }).await
}

async fn sh(ctx: &TestContext, script: &str) -> super::cli::CommandOutput {
    ctx.sh_as("admin", &format!("M={MARKER}\n{script}")).await
}

fn data_dir(ctx: &TestContext, node: u64) -> PathBuf {
    ctx.path(&format!("node-{node}/data"))
}

fn has_marker(bytes: &[u8]) -> bool {
    let text = String::from_utf8_lossy(bytes);
    FORMS.iter().any(|form| text.contains(form))
}

/// Whether the file, or any below the directory, has the marker. Files may vanish meanwhile.
fn is_marked(path: &Path) -> bool {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().any(|entry| is_marked(&entry.path())),
        Err(_) => fs::read(path).is_ok_and(|bytes| has_marker(&bytes)),
    }
}

/// The entries of a node's data directory that have the marker.
fn marked(ctx: &TestContext, node: u64) -> BTreeSet<String> {
    let entries = fs::read_dir(data_dir(ctx, node)).unwrap().flatten();
    entries.filter(|entry| is_marked(&entry.path())).map(|entry| entry.file_name().into_string().unwrap()).collect()
}

/// Plants the marker, and waits until every kind of file has it.
async fn plant(ctx: &TestContext) {
    sh(ctx, PLANT).await.ok();
    let mut worker = ctx.client.call_worker("worker", ["run"]);
    for id in ["result", "failure", "child", "checkpoint"] {
        ctx.client.submit(NewPackage::new("run", "x").with_id(id)).await.unwrap();
        ctx.client
            .submit(NewPackage::new("waiting", "x").with_id(format!("after-{id}")).with_after("run", id))
            .await
            .unwrap();
        let lease = worker.lease(1, SOON).await.unwrap().leases.remove(0);
        let done = match id {
            "result" => worker.settle(&lease, Ok(Completion::new(MARKER))).await,
            "failure" => worker.settle(&lease, Err(Failure::new(MARKER))).await,
            "child" => {
                worker.settle(&lease, Ok(Completion::new("").with_child(NewPackage::new("copies", MARKER)))).await
            }
            _ => worker.extend(&lease, None, MARKER.into()).await,
        };
        done.unwrap();
    }
    for node in ctx.cluster.ids() {
        for copy in ["history.damaged-20300131T080000.123Z", "before-recovery-00000000000000aa"] {
            fs::create_dir(data_dir(ctx, node).join(copy)).unwrap();
            fs::write(data_dir(ctx, node).join(copy).join("file"), MARKER).unwrap();
        }
        ctx.client.take_snapshot(ctx.cluster.addr(node).unwrap()).await.unwrap();
    }
    for node in ctx.cluster.ids() {
        let is_in = |name: &&str| is_marked(&data_dir(ctx, node).join(name));
        until("the marker", || async { ["history", "log", "payloads", "snapshots"].iter().all(is_in).then_some(()) })
            .await;
    }
}

async fn assert_erased(ctx: &TestContext) {
    for node in ctx.cluster.ids() {
        assert_eq!(marked(ctx, node), BTreeSet::new(), "node {node}");
        assert!(!has_marker(ctx.cluster.log(node).unwrap().as_bytes()), "the output of node {node}");
    }
    let records = "for queue in waiting copies dead run logged gone; do wharf history $queue -o json; done";
    assert!(!has_marker(sh(ctx, records).await.ok().as_bytes()));
    let left = sh(ctx, "for queue in waiting copies dead run logged; do wharf list $queue -o jsonl; done").await;
    let id = |line| serde_json::from_str::<serde_json::Value>(line).unwrap()["id"].as_str().unwrap().to_owned();
    let left: BTreeSet<_> = left.ok().lines().map(id).collect();
    // A dependent is cancelled with the job that it waits for. It is erased only if it has received the marker.
    let left: Vec<_> = left.iter().filter(|id| !["after-checkpoint", "after-failure"].contains(&id.as_str())).collect();
    assert_eq!(left, ["after-child", "child", "other-1", "other-2", "other-3"]);
    for (id, end) in [("other-1", "before"), ("other-2", "after")] {
        let payload = ctx.client.get_package("waiting", id).await.unwrap().payload;
        assert_eq!(payload, format!("{:20000}{end}", ""));
    }
    assert_eq!(sh(ctx, "wharf history waiting --id other-3 --payload").await.ok(), "other");
    ctx.cluster.check_agreement().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn no_file_of_any_node_has_the_erased_text() {
    let mut ctx = start(3).await;
    plant(&ctx).await;
    assert!(ctx.cluster.ids().into_iter().any(|node| marked(&ctx, node).contains("audit.log")));
    let report = sh(&ctx, "wharf erase --all-queues --contains $M --yes -o json").await.json();
    assert_eq!(report["erased"], true, "{report}");
    assert_eq!(report["members"].as_array().unwrap().iter().filter(|member| member["done"] == true).count(), 3);
    assert_erased(&ctx).await;

    let audit: String = (1..=3).map(|node| ctx.read(&format!("node-{node}/data/audit.log"))).collect();
    let record = audit.lines().find(|line| line.contains("ErasureService/Erase") && line.contains(r#""outcome":"ok""#));
    let record: serde_json::Value = serde_json::from_str(record.unwrap()).unwrap();
    assert_eq!(
        (&record["principal"], &record["target"]),
        (&"admin".into(), &format!("{} packages", report["packages"]).into())
    );

    ctx.cluster.kill_all().await.unwrap();
    ctx.cluster.restart_all().await.unwrap();
    assert_erased(&ctx).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn an_erasure_that_loses_its_leader_names_it_and_can_be_repeated() {
    let mut ctx = start(3).await;
    plant(&ctx).await;
    let (leader, follower) = (ctx.cluster.leader().await.unwrap(), ctx.cluster.follower().await.unwrap());
    // The erasure cannot end before this node answers.
    ctx.cluster.freeze(follower).unwrap();
    let (client, (stage, mut stages)) = (ctx.cluster.client_of(&[leader]).unwrap(), tokio::sync::watch::channel(None));
    let erasure = Erasure { all_queues: true, contains: MARKER.into(), ..Erasure::default() };
    let erasing =
        tokio::spawn(async move { client.erase(erasure, |report| _ = stage.send_replace(Some(report.stage()))).await });
    stages.wait_for(|stage| stage.is_some_and(|stage| stage > ErasureStage::Searching)).await.unwrap();
    ctx.cluster.kill(leader).await.unwrap();
    ctx.cluster.thaw(follower).unwrap();
    assert!(erasing.await.unwrap().is_err());

    let failed = sh(&ctx, "wharf erase --all-queues --contains $M --yes").await;
    assert!(failed.out.contains(&format!("node {follower}: done")), "{}{}", failed.out, failed.err);
    fails(failed, 1, &format!("incomplete on node {leader} (unreachable"));
    ctx.cluster.restart(leader).await.unwrap();
    sh(&ctx, "wharf erase --all-queues --contains $M --yes").await.ok();
    assert_erased(&ctx).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn an_erasure_whose_first_call_is_repeated_reports_what_it_erased() {
    let mut ctx = start(3).await;
    sh(&ctx, "wharf queue create jobs; wharf submit jobs $M").await.ok();
    let (leader, follower) = (ctx.cluster.leader().await.unwrap(), ctx.cluster.follower().await.unwrap());
    // The first call goes to the follower. The frozen node delays its response, so the client repeats it on the leader.
    let frozen = ctx.cluster.ids().into_iter().find(|node| ![leader, follower].contains(node)).unwrap();
    ctx.cluster.freeze(frozen).unwrap();
    let client = ctx.cluster.client_of(&[follower, leader]).unwrap();
    let erasure = Erasure { all_queues: true, contains: MARKER.into(), ..Erasure::default() };
    let mut counts = (0, 0);
    let error = client.erase(erasure, |report| counts = (report.packages, report.stored_packages)).await.unwrap_err();
    assert!(error.to_string().contains(&format!("incomplete on node {frozen}")), "{error}");
    assert_eq!(counts, (1, 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_erasure_asks_first_names_what_it_cannot_remove_and_keeps_to_its_selector() {
    let ctx = start(1).await;
    let setup = "for queue in a b; do
            wharf queue create $queue --history-details
            wharf submit $queue other --id 2 --label user=bob
        done
        wharf submit a $M --id 1 --label user=ann
        wharf submit b other --id 1 --label user=ann
        wharf attr set contact $M
        wharf schedule create daily $M --queue b --cron '0 0 1 1 *'
        wharf batch open import $M --queue b";
    sh(&ctx, setup).await.ok();
    let blocked = sh(&ctx, "wharf erase --all-queues --contains $M --yes").await;
    for holder in ["attribute `contact`", "schedule `daily`", "callback of batch `import`"] {
        assert!(blocked.fails(1).contains(holder), "{}", blocked.err);
    }
    fails(sh(&ctx, "wharf erase a --id 1").await, 2, "erase 1 package (1 in the queues)");
    fails(sh(&ctx, "wharf erase --id 1 --yes").await, 2, "--all-queues");
    let preview = sh(&ctx, "wharf erase --all-queues --label user=ann --dry-run").await;
    assert_eq!(preview.ok(), "would erase 2 packages (2 in the queues)");

    sh(&ctx, "wharf attr delete contact; wharf schedule delete daily; wharf batch delete import").await.ok();
    assert_eq!(marked(&ctx, 1), ["history".to_owned(), "log".to_owned()].into());
    let erased = sh(&ctx, "wharf erase a --id 1 --yes").await;
    assert_eq!(erased.ok(), "node 1: done, 1 package deleted from its history\nerased 1 package (1 in the queues)");
    assert_eq!(marked(&ctx, 1), BTreeSet::new());
    assert_eq!(sh(&ctx, "wharf count a; wharf count b").await.ok(), "1\n2");
}
