//! `wharf persist` stores every published package exactly once, despite persister kills, leader kills and full disks.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::StreamExt;
use serde_json::Value;
use wharf::client::{Client, ClusterSettings, NewPackage, QueueSettings, State};
use wharf::env::Env;
use wharf::types::limits;
use wharf_testkit::chaos::power;
use wharf_testkit::cluster::Options;
use wharf_testkit::history::{Event, Recorder, Verdict};
use wharf_testkit::persisted::Persisted;
use wharf_testkit::proxy::Direction;
use wharf_testkit::rng::Rng;
use wharf_testkit::wait;

use super::background::Background;
use super::cli::wharf;
use super::harness::{QUEUE, SOON, TestContext, binary, duration};

/// How long a killed persister keeps its leases.
const SESSION_GRACE: Duration = Duration::from_millis(500);
/// Concurrent publishes.
const CONCURRENCY: usize = 16;

async fn one_node() -> TestContext {
    let ctx = TestContext::with(Options { nodes: 1, ..Options::new(binary()) }).await;
    short_grace(&ctx).await;
    ctx
}

async fn short_grace(ctx: &TestContext) {
    let settings = ClusterSettings { session_grace: duration(SESSION_GRACE), ..Default::default() };
    ctx.client.set_cluster(settings).await.expect("set the session grace");
}

/// A path inside the cluster's directory, which is kept if the test fails. Returns it also as a string.
fn path_in(ctx: &TestContext, name: &str) -> (PathBuf, String) {
    let path = ctx.cluster.dir().join(name);
    let text = path.to_str().expect("a UTF-8 path").to_owned();
    (path, text)
}

fn id(n: usize) -> String {
    format!("n{n}")
}

fn news(n: usize) -> String {
    format!("news {n}\n")
}

/// Publishes the packages with these numbers. The SDK retries until each is confirmed.
async fn publish(client: &Client, numbers: std::ops::Range<usize>) {
    let one = |n: usize| {
        let package = NewPackage::new("", news(n)).with_id(id(n)).with_kind("flash").with_label("a", "b");
        async move { client.publish("news.eu", package).await }
    };
    let mut all = futures::stream::iter(numbers.map(one)).buffer_unordered(CONCURRENCY);
    while let Some(published) = all.next().await {
        published.expect("publish");
    }
}

/// The same, and records in the history that they are expected in `queue`.
async fn publish_to(queue: &str, client: &Client, recorder: &Recorder, numbers: std::ops::Range<usize>) {
    for n in numbers.clone() {
        let (subject, queues) = ("news.eu".to_owned(), vec![queue.to_owned()]);
        recorder.record(Event::Publish { subject, id: id(n), queues, breaks: String::new() });
    }
    publish(client, numbers.clone()).await;
    for n in numbers {
        recorder.record(Event::Published { id: id(n), verdict: Verdict::Accepted, reason: String::new() });
    }
}

fn files(dir: &Path) -> Vec<PathBuf> {
    let mut files: Vec<_> = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()).collect();
    files.sort();
    files
}

/// Parses all lines of the uncompressed files, in file name order.
fn lines(dir: &Path) -> Vec<Value> {
    let mut all = Vec::new();
    for file in files(dir) {
        for line in BufReader::new(fs::File::open(&file).expect("open the file")).lines() {
            let line = line.expect("read a line");
            all.push(serde_json::from_str(&line).unwrap_or_else(|error| panic!("{}: {error}: {line}", file.display())));
        }
    }
    all
}

/// Asserts that the files hold exactly the first `count` packages, once each and unchanged.
fn assert_once(dir: &Path, count: usize, payload: impl Fn(usize) -> String) {
    let published = (0..count).map(|n| (id(n), payload(n))).collect();
    let wrong = Persisted::read(dir).expect("parse the persisted files").check(&published);
    assert!(wrong.is_empty(), "{} wrong: {:?}", wrong.len(), &wrong[..wrong.len().min(10)]);
}

/// Asserts that every completed package of the queue has a line in the files.
async fn assert_kept(ctx: &TestContext, queue: &str, dir: &Path) {
    let mut list = ctx.client.list_packages(queue).states([State::Completed]).page_size(1000);
    let mut completed = Vec::new();
    while let Some(page) = list.page().await.expect("list the queue") {
        completed.extend(page.into_iter().map(|package| package.id));
    }
    let lacks = Persisted::read(dir).expect("parse the persisted files").lacks(&completed);
    assert!(lacks.is_empty(), "{} of {} have no line: {lacks:?}", lacks.len(), completed.len());
}

/// Waits until the files hold `count` complete lines.
async fn wait_lines(dir: &Path, count: usize) {
    let enough = || async {
        let ends = |file: &PathBuf| fs::read(file).unwrap_or_default().iter().filter(|byte| **byte == b'\n').count();
        (files(dir).iter().map(ends).sum::<usize>() >= count).then_some(())
    };
    wait::until(format!("{count} lines"), SOON, enough).await.unwrap_or_else(|error| panic!("{error}"));
}

async fn wait_completed(ctx: &TestContext, queue: &str, count: u64) {
    let completed = || async {
        let stats = ctx.client.get_queue(queue).await.ok()?.stats?;
        (stats.completed >= count && stats.leased == 0).then_some(())
    };
    wait::until(format!("{count} completions"), 4 * SOON, completed).await.unwrap_or_else(|error| panic!("{error}"));
}

fn part(dir: &Path) -> PathBuf {
    let parts: Vec<_> = files(dir).into_iter().filter(|file| file.to_str().unwrap().ends_with(".part")).collect();
    assert_eq!(parts.len(), 1, "{:?}", files(dir));
    parts[0].clone()
}

/// Every package is written once, and partial lines are removed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_package_is_written_once_despite_persister_and_leader_kills() {
    const PACKAGES: usize = 3_000;
    const KEPT: &str = "persist-news-all";
    let mut ctx = TestContext::new().await;
    short_grace(&ctx).await;
    let addrs = ctx.cluster.addrs();
    let (dir, to) = path_in(&ctx, "kept");
    let log = ctx.cluster.dir().join("persist.log");
    let args = ["persist", "--subject", "news.>", "--to", &to, "--rotate-size", "40KiB"];
    let mut persister = Background::start(&addrs, &args, &log);
    persister.wait_for_log(&format!("through queue {KEPT}")).await;

    let (client, recorder) = (ctx.client.clone(), ctx.recorder.clone());
    let publishing = tokio::spawn(async move { publish_to(KEPT, &client, &recorder, 0..PACKAGES).await });
    wait_lines(&dir, PACKAGES / 10).await;
    persister.kill().await;
    let open = files(&dir).into_iter().find(|file| file.to_str().unwrap().ends_with(".part"));
    if let Some(open) = &open {
        // Simulate a kill in the middle of a write.
        fs::OpenOptions::new().append(true).open(open).unwrap().write_all(b"{\"subject\":\"news").unwrap();
    }
    let mut persister = Background::start(&addrs, &args, &log);
    if open.is_some() {
        persister.wait_for_log("removed a partial line").await;
    }
    wait_lines(&dir, PACKAGES / 5).await;
    let leader = ctx.cluster.leader().await.unwrap();
    ctx.cluster.kill(leader).await.unwrap();
    wait_lines(&dir, PACKAGES / 3).await;
    persister.kill().await;
    ctx.cluster.restart(leader).await.unwrap();
    let mut persister = Background::start(&addrs, &args, &log);
    tokio::time::timeout(4 * SOON, publishing).await.expect("all publishes finish").unwrap();
    wait_completed(&ctx, KEPT, PACKAGES as u64).await;
    persister.terminate();
    assert_eq!(persister.ended().await, 0, "{}", persister.log());
    assert!(persister.log().contains("drained"), "{}", persister.log());

    assert!(files(&dir).len() > 3, "rotated: {:?}", files(&dir));
    assert!(files(&dir).iter().all(|file| file.extension().unwrap() == "jsonl"), "{:?}", files(&dir));
    assert_once(&dir, PACKAGES, news);
    let first = &lines(&dir)[0];
    assert_eq!((&first["subject"], &first["kind"]), (&"news.eu".into(), &"flash".into()));
    assert_eq!((&first["labels"]["a"], &first["queue"]), (&"b".into(), &KEPT.into()));
    assert!(first["payload"].as_str().unwrap().starts_with("news "), "{first}");
    let lines = Persisted::read(&dir).expect("parse the persisted files").lines();
    ctx.recorder.named("persister").record(Event::Kept { queue: KEPT.to_owned(), lines });
    ctx.verify([]).await;
}

/// After each kill at a random time, every completed package has a line. At the end, every package has exactly one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn completed_packages_are_on_disk_after_random_kills() {
    /// Packages published before each kill, so that the persister is busy.
    const EACH: usize = 500;
    const KILLS: usize = 6;
    let given = std::env::var("WHARF_SEED").ok().and_then(|seed| seed.parse().ok());
    let seed: u64 = given.unwrap_or_else(|| Env::real().random.next());
    eprintln!("rerun with WHARF_SEED={seed}");
    let mut rng = Rng::new(seed);
    let mut ctx = TestContext::new().await;
    short_grace(&ctx).await;
    let addrs = ctx.cluster.addrs();
    let (dir, to) = path_in(&ctx, "kept");
    let log = ctx.cluster.dir().join("persist.log");
    let args = ["persist", "--subject", "news.*", "--name", "news", "--to", &to, "--rotate-size", "40KiB"];
    let mut persister = Background::start(&addrs, &args, &log);
    persister.wait_for_log("through queue news").await;
    let mut publishing = Vec::new();
    for kill in 0..KILLS {
        let client = ctx.client.clone();
        publishing.push(tokio::spawn(async move { publish(&client, kill * EACH..(kill + 1) * EACH).await }));
        tokio::time::sleep(rng.ms(1, 400)).await;
        let leader = ctx.cluster.leader().await.unwrap();
        let both = rng.coin();
        if both {
            ctx.cluster.kill(leader).await.unwrap();
        }
        persister.kill().await;
        if both {
            ctx.cluster.restart(leader).await.unwrap();
        }
        assert_kept(&ctx, "news", &dir).await;
        persister = Background::start(&addrs, &args, &log);
        persister.wait_for_log("through queue news").await;
    }
    for published in publishing {
        tokio::time::timeout(4 * SOON, published).await.expect("all publishes finish").unwrap();
    }
    wait_completed(&ctx, "news", (KILLS * EACH) as u64).await;
    persister.terminate();
    assert_eq!(persister.ended().await, 0, "{}", persister.log());
    assert_once(&dir, KILLS * EACH, news);
    ctx.cluster.check_agreement().await.expect("the nodes agree");
}

/// After a power loss, every completed package is on disk, and the next run writes the rest.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn completed_packages_survive_a_power_loss() {
    const PACKAGES: usize = 2_000;
    let ctx = one_node().await;
    let (disk, mounted) = path_in(&ctx, "disk");
    let (image, file) = path_in(&ctx, "disk.img");
    fs::create_dir(&disk).unwrap();
    fs::File::create(&image).unwrap().set_len(64 << 20).unwrap();
    let run = |program: &str, args: &[&str]| {
        std::process::Command::new(program).args(args).status().is_ok_and(|status| status.success())
    };
    let mount = || run("mount", &["-o", "loop", &file, &mounted]);
    assert!(run("mkfs.ext4", &["-q", "-F", &file]) && mount(), "mounting a loop device requires root");
    let (dir, to) = path_in(&ctx, "disk/kept");
    let addrs = ctx.cluster.addrs();
    let log = ctx.cluster.dir().join("persist.log");
    let args = ["persist", "--subject", "news.*", "--name", "news", "--to", &to, "--rotate-size", "40KiB"];
    let mut persister = Background::start(&addrs, &args, &log);
    persister.wait_for_log("through queue news").await;
    let client = ctx.client.clone();
    let publishing = tokio::spawn(async move { publish(&client, 0..PACKAGES).await });
    wait_lines(&dir, PACKAGES / 5).await;
    persister.freeze();
    power::cut(&disk).expect("cut the disk's power");
    persister.kill().await;
    assert!(run("umount", &[&mounted]) && mount(), "failed to remount the disk");
    assert_kept(&ctx, "news", &dir).await;

    tokio::time::timeout(4 * SOON, publishing).await.expect("all publishes finish").unwrap();
    let mut persister = Background::start(&addrs, &[&args[..], &["--until-idle"]].concat(), &log);
    assert_eq!(persister.ended_within(4 * SOON).await, 0, "{}", persister.log());
    assert_once(&dir, PACKAGES, news);
    run("umount", &["-l", &mounted]);
}

/// A package that was written but not completed is redelivered after a crash, and is not written again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redelivered_packages_are_not_written_twice() {
    const PACKAGES: usize = 100;
    let ctx = TestContext::with(Options { nodes: 1, proxied: true, ..Options::new(binary()) }).await;
    short_grace(&ctx).await;
    let (dir, to) = path_in(&ctx, "kept");
    let log = ctx.cluster.dir().join("persist.log");
    let args = ["persist", "--subject", "news.*", "--name", "news", "--to", &to];
    let proxied = ctx.cluster.proxied_addrs();
    let direct = &ctx.client;
    let mut persister = Background::start(&proxied, &args, &log);
    let attached = || async { direct.list_workers("news").await.ok().filter(|workers| !workers.is_empty()).map(drop) };
    wait::until("its session", SOON, attached).await.unwrap_or_else(|error| panic!("{error}"));

    // Deliveries arrive; completions do not.
    ctx.cluster.cut_all(Direction::ToServer);
    publish(direct, 0..PACKAGES).await;
    wait_lines(&dir, PACKAGES).await;
    persister.kill().await;
    // Discard the completions that the proxy has buffered.
    ctx.cluster.proxy(1).unwrap().reset();
    ctx.cluster.heal_all();
    let stats = direct.get_queue("news").await.unwrap().stats.unwrap();
    assert_eq!((stats.completed, stats.ready + stats.leased), (0, PACKAGES as u64));

    let mut again = Background::start(&proxied, &[&args[..], &["--until-idle"]].concat(), &log);
    assert_eq!(again.ended_within(4 * SOON).await, 0, "{}", again.log());
    assert!(again.log().contains("recovered 100 lines"), "{}", again.log());
    assert!(again.log().contains("0 written, 0 files closed, 100 duplicates skipped"), "{}", again.log());
    wait_completed(&ctx, "news", PACKAGES as u64).await;
    assert_once(&dir, PACKAGES, news);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn compressed_files_have_checksums_and_corrupt_ones_are_kept() {
    let ctx = one_node().await;
    let (dir, to) = path_in(&ctx, "checksums");
    let persist = async |step: &str, status: i32| {
        let args = ["persist", "--exact", "news.eu", "--to", &to, "--zstd", "--until-idle"];
        let mut persister = Background::start(&ctx.cluster.addrs(), &args, ctx.cluster.dir().join(step));
        assert_eq!(persister.ended().await, status, "{}", persister.log());
        persister.log()
    };
    // Content_Checksum_flag of the frame header.
    let has_checksum = |frame: &[u8]| frame[4] & 0b100 != 0;
    persist("create.log", 0).await;
    publish(&ctx.client, 0..50).await;
    persist("write.log", 0).await;
    let closed = files(&dir).pop().unwrap();
    let open = closed.with_extension("zst.part");
    let mut frame = fs::read(&closed).unwrap();
    let text = zstd::decode_all(&frame[..]).unwrap();
    let assert_whole = || {
        let frame = fs::read(&closed).unwrap();
        assert!(has_checksum(&frame));
        assert_eq!(zstd::decode_all(&frame[..]).unwrap(), text);
    };
    assert_whole();

    // Earlier releases wrote no checksum.
    let old = zstd::encode_all(&text[..], 0).unwrap();
    assert!(!has_checksum(&old));
    fs::write(&closed, &old).unwrap();
    persist("old-closed.log", 0).await;
    fs::rename(&closed, &open).unwrap();
    persist("old-open.log", 0).await;
    assert_whole();
    assert_eq!(files(&dir).len(), 1);

    *frame.last_mut().unwrap() ^= 1;
    fs::write(&closed, &frame).unwrap();
    let log = persist("corrupt-closed.log", 1).await;
    assert!(log.contains("match checksum") && log.contains(closed.to_str().unwrap()), "{log}");
    fs::rename(&closed, &open).unwrap();
    let log = persist("corrupt-open.log", 0).await;
    assert!(log.contains("is corrupt") && log.contains("kept the original"), "{log}");
    persist("afterwards.log", 0).await;
    assert_whole();
    assert_eq!(fs::read(open.with_extension("damaged.part")).unwrap(), frame);
}

/// Covers recovery of a compressed file, `--count`, `--until-idle`, `--queue` and `--rotate-every`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn compression_stop_conditions_and_rotation_by_age() {
    let ctx = one_node().await;
    let addrs = ctx.cluster.addrs();
    let (dir, to) = path_in(&ctx, "packed");
    let log = ctx.cluster.dir().join("persist.log");
    let args = ["persist", "--exact", "news.eu", "--to", &to, "--zstd"];
    let unpacked = |file: &Path| {
        let mut text = Vec::new();
        // The last frame may be truncated, so count what can be decoded.
        let _ = std::io::copy(&mut zstd::Decoder::new(fs::File::open(file).unwrap()).unwrap(), &mut text);
        String::from_utf8(text).unwrap().lines().count()
    };
    let all = || files(&dir).iter().map(|file| unpacked(file)).sum::<usize>();

    let mut persister = Background::start(&addrs, &args, &log);
    persister.wait_for_log("through queue persist-news-eu").await;
    publish(&ctx.client, 0..50).await;
    let written = || async { (all() == 50).then_some(()) };
    wait::until("50 lines", SOON, written).await.unwrap_or_else(|error| panic!("{error}"));
    let open = part(&dir);
    persister.kill().await;
    fs::OpenOptions::new().append(true).open(&open).unwrap().write_all(b"torn").unwrap();

    publish(&ctx.client, 50..100).await;
    let mut persister = Background::start(&addrs, &[&args[..], &["--count", "30"]].concat(), &log);
    assert_eq!(persister.ended().await, 0, "{}", persister.log());
    assert!(persister.log().contains("recovered 50 lines"), "{}", persister.log());
    fs::remove_file(open.with_extension("damaged.part")).expect("the undecodable original is kept");
    assert!(persister.log().contains("30 completed"), "{}", persister.log());
    let mut persister = Background::start(&addrs, &[&args[..], &["--until-idle"]].concat(), &log);
    assert_eq!(persister.ended().await, 0, "{}", persister.log());
    assert_eq!(all(), 100);
    assert!(files(&dir).iter().all(|file| file.to_str().unwrap().ends_with(".jsonl.zst")), "{:?}", files(&dir));

    // Persist an existing queue, with a very short rotation period.
    ctx.queue(QUEUE, QueueSettings::default()).await;
    ctx.client.submit(NewPackage::new(QUEUE, vec![0xff, 0]).with_id("bytes")).await.unwrap();
    let (dir, to) = path_in(&ctx, "held");
    let persister =
        Background::start(&addrs, &["persist", "--queue", QUEUE, "--to", &to, "--rotate-every", "50ms"], &log);
    let closed = || async { files(&dir).iter().any(|file| file.extension().unwrap() == "jsonl").then_some(()) };
    wait::until("a rotated file", SOON, closed).await.unwrap_or_else(|error| panic!("{error}"));
    assert_eq!(lines(&dir)[0]["payload_base64"], "/wA=");
    assert!(lines(&dir)[0].get("subject").is_none());
    drop(persister);
    assert_eq!(ctx.client.list_routes("").await.unwrap().len(), 1, "--queue creates no route");
}

/// Copies keep their ids, so kills cause no duplicates. A package whose id conflicts in the destination fails.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_cluster_gets_a_copy_under_the_same_ids() {
    const PACKAGES: usize = 1_000;
    let ctx = one_node().await;
    let mut other = TestContext::new().await;
    other.queue("archive", QueueSettings::default()).await;
    other.client.submit(NewPackage::new("archive", "another").with_id(id(7))).await.unwrap();
    let addrs = ctx.cluster.addrs();
    let log = ctx.cluster.dir().join("persist.log");
    let to = format!("wharf://{}/archive", other.cluster.addrs());
    let args = ["persist", "--regex", "^news", "--name", "copy", "--to", &to];
    let mut persister = Background::start(&addrs, &args, &log);
    persister.wait_for_log("through queue copy").await;
    let client = ctx.client.clone();
    let publishing = tokio::spawn(async move { publish(&client, 0..PACKAGES).await });
    let copied = |count: u64| {
        let client = other.client.clone();
        let enough = move || {
            let client = client.clone();
            async move { (client.get_queue("archive").await.ok()?.stats?.ready >= count).then_some(()) }
        };
        async move {
            wait::until(format!("{count} copies"), SOON, enough).await.unwrap_or_else(|error| panic!("{error}"));
        }
    };
    copied(PACKAGES as u64 / 5).await;
    persister.kill().await;
    let mut persister = Background::start(&addrs, &args, &log);
    copied(PACKAGES as u64 / 2).await;
    let leader = other.cluster.leader().await.unwrap();
    other.cluster.kill(leader).await.unwrap();
    other.cluster.restart(leader).await.unwrap();
    publishing.await.unwrap();
    copied(PACKAGES as u64).await;
    wait_completed(&ctx, "copy", PACKAGES as u64 - 1).await;
    persister.terminate();
    assert_eq!(persister.ended().await, 0, "{}", persister.log());

    for n in [0, PACKAGES / 2, PACKAGES - 1] {
        let copy = other.client.get_package("archive", &id(n)).await.unwrap();
        assert_eq!((&*copy.payload, &*copy.kind), (news(n).as_bytes(), "flash"));
        assert_eq!((&*copy.labels["wharf.subject"], &*copy.labels["a"]), ("news.eu", "b"));
    }
    assert_eq!(other.client.get_queue("archive").await.unwrap().stats.unwrap().ready, PACKAGES as u64);
    let dead = ctx.client.get_package("copy", &id(7)).await.unwrap();
    let failure = dead.last_failure.clone().expect("a recorded failure");
    assert_eq!((dead.state(), &*failure.code), (State::Dead, "ID_CONFLICT"), "{failure:?}");
    assert!(failure.message.contains("archive"), "{failure:?}");
    assert_eq!(&*other.client.get_package("archive", &id(7)).await.unwrap().payload, b"another");
}

/// SIGTERM stops a persister that has leased its `--count` and is waiting for the destination cluster.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sigterm_stops_a_persister_that_waits_for_its_destination() {
    let ctx = one_node().await;
    let mut other = TestContext::new().await;
    other.queue("archive", QueueSettings::default()).await;
    ctx.queue(QUEUE, QueueSettings::default()).await;
    let log = ctx.cluster.dir().join("persist.log");
    let to = format!("wharf://{}/archive", other.cluster.addrs());
    let args = ["persist", "--queue", QUEUE, "--to", &to, "--count", "1", "--timeout", "10s"];
    let mut persister = Background::start(&ctx.cluster.addrs(), &args, &log);
    persister.wait_for_log("through queue jobs").await;
    other.cluster.kill_all().await.unwrap();
    ctx.client.submit(NewPackage::new(QUEUE, "x")).await.unwrap();
    persister.wait_for_log("waiting for the destination cluster").await;
    persister.terminate();
    assert_eq!(persister.ended().await, 0, "{}", persister.log());
    assert_eq!(ctx.client.get_queue(QUEUE).await.unwrap().stats.unwrap().ready, 1, "the package was not released");
}

/// Only packages that reached the disk are completed. Once there is free space, the next run writes the rest once.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn a_full_disk_stops_the_persister_and_loses_nothing() {
    const PACKAGES: usize = 100;
    let ctx = one_node().await;
    let (dir, to) = path_in(&ctx, "small");
    fs::create_dir(&dir).unwrap();
    let mount = |options: &str| {
        let mut mount = std::process::Command::new("mount");
        mount.args(["-t", "tmpfs", "-o", options, "tmpfs"]).arg(&dir).status().is_ok_and(|status| status.success())
    };
    assert!(mount("size=256k"), "mounting a tmpfs requires root");
    let addrs = ctx.cluster.addrs();
    let log = ctx.cluster.dir().join("persist.log");
    let args = ["persist", "--subject", ">", "--name", "all", "--to", &to, "--rotate-size", "100KiB"];
    let mut persister = Background::start(&addrs, &args, &log);
    persister.wait_for_log("through queue all").await;
    let large = |_| "x".repeat(8 << 10);
    for n in 0..PACKAGES {
        ctx.client.publish("news", NewPackage::new("", large(n)).with_id(id(n))).await.unwrap();
    }
    assert_eq!(persister.ended().await, 1, "{}", persister.log());
    assert!(persister.log().contains("No space left on device"), "{}", persister.log());
    let on_disk = lines(&dir).len();
    let stats = ctx.client.get_queue("all").await.unwrap().stats.unwrap();
    assert!(stats.completed as usize <= on_disk && on_disk < PACKAGES, "{stats:?}");
    assert_eq!(stats.ready + stats.leased + stats.completed, PACKAGES as u64, "packages were lost: {stats:?}");
    assert_kept(&ctx, "all", &dir).await;

    assert!(mount("remount,size=64m"));
    let mut persister = Background::start(&addrs, &[&args[..], &["--until-idle"]].concat(), &log);
    assert_eq!(persister.ended().await, 0, "{}", persister.log());
    assert_once(&dir, PACKAGES, large);
    let _ = std::process::Command::new("umount").arg("-l").arg(&dir).status();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_sources_and_destinations_fail_immediately() {
    let ctx = one_node().await;
    let addrs = &ctx.cluster.addrs();
    let (_, to) = path_in(&ctx, "kept");
    let log = ctx.cluster.dir().join("persist.log");
    let persist = |args: &[&'static str]| {
        let args: Vec<String> = ["persist"].iter().chain(args).map(|arg| (*arg).replace("DIR", &to)).collect();
        async move { wharf(addrs, &args.iter().map(String::as_str).collect::<Vec<_>>()).await }
    };
    persist(&["--to", "DIR"]).await.fails(2);
    persist(&["--subject", "a", "--queue", "q", "--to", "DIR"]).await.fails(2);
    persist(&["--subject", "a", "--to", "wharf://nowhere"]).await.fails(2);
    persist(&["--subject", "a.>.b", "--to", "DIR"]).await.fails(2);
    assert!(ctx.client.list_queues("").await.unwrap().is_empty(), "a rejected route left its queue behind");
    assert!(persist(&["--queue", "nobody", "--to", "DIR"]).await.fails(4).contains("nobody"));
    assert!(persist(&["--subject", "a", "--to", "/proc/nowhere"]).await.fails(1).contains("/proc/nowhere"));
    let help = persist(&["--help"]).await;
    assert!(help.ok().contains("Examples") && help.ok().contains(&limits::PERSIST_IN_FLIGHT.to_string()));

    let first = Background::start(addrs, &["persist", "--subject", "a", "--name", "n", "--to", &to], &log);
    first.wait_for_log("through queue n").await;
    assert!(persist(&["--subject", "b", "--to", "DIR"]).await.fails(1).contains("another persister"));
    assert!(persist(&["--subject", "b", "--name", "n", "--to", "DIR-2"]).await.fails(1).contains("--name"));
    let itself = format!("wharf://{addrs}/n");
    let ran = wharf(addrs, &["persist", "--queue", "n", "--to", &itself]).await;
    assert!(ran.fails(2).contains("itself"));
    let absent = format!("wharf://{addrs}/absent");
    let ran = wharf(addrs, &["persist", "--queue", "n", "--to", &absent]).await;
    assert!(ran.fails(4).contains("queue create absent"));
}
