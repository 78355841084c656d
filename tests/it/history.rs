//! The history store survives a crash, and damage to it never stops the node.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;

use wharf::client::{History, HistoryPage, HistoryQuery, NewPackage, QueueSettings};
use wharf_testkit::cluster::Options;
use wharf_testkit::wait;
use wharf_testkit::workload::WorkerSpec;

use super::harness::{QUEUE, SOON, TestContext, binary, producer, runs};

const RATE: u32 = 300;

/// One node is enough, because each node has its own history store.
async fn setup() -> TestContext {
    let ctx = TestContext::with(Options { nodes: 1, ..Options::new(binary()) }).await;
    ctx.queue(QUEUE, QueueSettings { history: History::All as i32, ..QueueSettings::default() }).await;
    ctx
}

/// Reads all pages, once the history covers revision `until`.
async fn history(ctx: &TestContext, until: u64) -> HistoryPage {
    let read = || async {
        let mut query = HistoryQuery { queue: QUEUE.into(), page_size: 1_000, ..HistoryQuery::default() };
        let mut whole = HistoryPage::default();
        loop {
            // The call can fail briefly while a corrupt store is moved aside.
            let page = ctx.client.list_history(query.clone()).await.ok()?;
            whole.entries.extend(page.entries);
            query.page_token = page.next_page_token;
            if query.page_token.is_empty() {
                (whole.gaps, whole.covered_revision, whole.node) = (page.gaps, page.covered_revision, page.node);
                return (whole.covered_revision >= until).then_some(whole);
            }
        }
    };
    wait::until("the history to catch up", SOON, read).await.unwrap_or_else(|error| panic!("{error}"))
}

/// The node is killed while it writes, and then replays its log. No entry is duplicated or missing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn history_survives_kill_9() {
    let mut ctx = setup().await;
    let worker = WorkerSpec { concurrency: 16, ..ctx.worker("worker") };
    let worker = ctx.start(worker);
    let production = producer(RATE).start(ctx.cluster.client().unwrap(), ctx.recorder.named("load"));
    for _ in 0..runs() {
        production.wait_confirmed(u64::from(RATE), SOON).await.unwrap();
        ctx.cluster.kill(1).await.unwrap();
        ctx.cluster.restart(1).await.unwrap();
    }
    production.wait_confirmed(u64::from(RATE), SOON).await.unwrap();
    let produced = production.stop().await;
    let queue = ctx.wait_ended(QUEUE, SOON).await;
    worker.finish(SOON).await.expect("the worker exits");

    let page = history(&ctx, queue.revision).await;
    let found: Vec<_> = page.entries.iter().map(|entry| entry.package.as_ref().unwrap().id.clone()).collect();
    let once: BTreeSet<_> = found.iter().cloned().collect();
    assert_eq!(found.len(), once.len(), "a package is recorded twice");
    let missing: Vec<_> = produced.keys.iter().filter(|key| !once.contains(&key.id)).collect();
    assert!(missing.is_empty() && page.gaps.is_empty(), "{} missing, gaps {:?}", missing.len(), page.gaps);
    for entry in &page.entries {
        let package = entry.package.as_ref().unwrap();
        assert_eq!(entry.attempts.last().map(|attempt| attempt.fence), Some(package.fence), "{entry:?}");
        let fences: BTreeSet<_> = entry.attempts.iter().map(|attempt| attempt.fence).collect();
        assert_eq!(fences.len(), entry.attempts.len(), "an attempt is recorded twice: {entry:?}");
    }
    println!("{} kills, {} packages in history, none twice, none missing", runs(), found.len());
    ctx.verify_finished(produced.keys).await;
}

fn files_below(dir: &PathBuf) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    paths.flat_map(|path| if path.is_dir() { files_below(&path) } else { vec![path] }).collect()
}

/// Corrupts every file below the directory in the given way.
fn damage(dir: &PathBuf, how: &str) {
    let files = files_below(dir);
    assert!(files.len() > 1, "{files:?}");
    for file in files {
        let mut bytes = fs::read(&file).unwrap();
        match how {
            "flipped" => bytes.iter_mut().step_by(97).for_each(|byte| *byte ^= 0x55),
            "one flip" => {
                let at = bytes.len() / 3;
                bytes[at] ^= 1;
            }
            "cut" => bytes.truncate(bytes.len() / 2),
            "garbage" => bytes = b"this is no database ".repeat(5_000),
            "zeros" => bytes.fill(0),
            _ => bytes.clear(),
        }
        fs::write(&file, bytes).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn damaged_history_is_set_aside_and_the_node_serves() {
    let mut ctx = setup().await;
    let data = ctx.cluster.dir().join("node-1").join("data");
    let aside = || {
        let names = fs::read_dir(&data).unwrap().map(|entry| entry.unwrap().file_name().to_string_lossy().into_owned());
        names.filter(|name| name.starts_with("history.damaged-")).count()
    };
    let mut ended = 0;
    let mut finish_packages = async |ctx: &TestContext, how: &str| {
        let mut revision = 0;
        for n in 0..200 {
            let package = NewPackage::new(QUEUE, "x").with_id(format!("{how}-{n}"));
            ctx.client.submit(package).await.unwrap();
            revision = ctx.client.cancel_package(QUEUE, &format!("{how}-{n}"), "over", None).await.unwrap().revision;
            ended += 1;
        }
        (revision, ended)
    };
    let (revision, count) = finish_packages(&ctx, "before").await;
    assert_eq!(history(&ctx, revision).await.entries.len(), count);

    for how in ["flipped", "one flip", "cut", "garbage", "zeros", "empty"] {
        ctx.cluster.stop(1).await.unwrap();
        damage(&data.join("history"), how);
        ctx.cluster.restart(1).await.unwrap();
        let (revision, all) = finish_packages(&ctx, how).await;
        let page = history(&ctx, revision).await;
        // The log is replayed into the new store, which restores the entries.
        let known = page.entries.len();
        println!("{how}: {known} of {all} known, {} set aside, gaps {:?}", aside(), page.gaps);
        let fresh = page.entries.iter().filter(|entry| entry.package.as_ref().unwrap().id.starts_with(how)).count();
        assert_eq!(fresh, 200, "{how}: recording did not continue");
        assert!(known == all || !page.gaps.is_empty(), "{how}: entries are missing without a reported gap");
    }
    assert!((1..=2).contains(&aside()), "only the latest damaged stores are kept: {}", aside());
    assert!(
        ctx.cluster.log(1).unwrap().contains("history store is corrupt; moved it aside"),
        "the damage is not logged"
    );
    ctx.cluster.check_agreement().await.unwrap();
}
