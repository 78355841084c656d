//! The command line as shells use it: full disks, readers that left, Ctrl-C, and nobody home.

use std::fs::OpenOptions;
use std::process::{Output, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, Command};
use tokio::time::timeout;
use wharf::client::{NewPackage, QueueSettings};
use wharf::env::Env;
use wharf_testkit::cluster::Options;
use wharf_testkit::wait;

use super::cli::wharf;
use super::harness::{QUEUE, SOON, Scene, binary};

fn start(addrs: &str, args: &[&str], stdout: Stdio) -> Child {
    let mut command = Command::new(binary());
    command.args(args).env("WHARF_ADDR", addrs).stdin(Stdio::null()).stdout(stdout).stderr(Stdio::piped());
    command.kill_on_drop(true).spawn().expect("the binary is there")
}

fn pid(child: &Child) -> Pid {
    child.id().and_then(|pid| Pid::from_raw(pid as i32)).expect("it runs")
}

fn interrupt(child: &Child) {
    kill_process(pid(child), Signal::INT).expect("it can be told");
}

/// Its exit code, and what it told people.
async fn end(child: Child) -> (Option<i32>, String) {
    let ended = timeout(SOON, child.wait_with_output()).await.expect("it ends");
    let Output { status, stderr, .. } = ended.expect("its output can be read");
    (status.code(), String::from_utf8_lossy(&stderr).into_owned())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn output_that_is_lost_is_no_success() {
    let scene = Scene::with(Options { nodes: 1, ..Options::new(binary()) }).await;
    let addrs = &scene.cluster.addrs();
    scene.queue(QUEUE, QueueSettings::default()).await;
    let submit = ["submit", QUEUE, "--id", "a", "--payload", "-1", "--wait"];
    wharf(addrs, &submit[..6]).await.ok();
    wharf(addrs, &["queue", "seal", QUEUE]).await.ok();
    wharf(addrs, &["work", "--queue", QUEUE, "--exec", "cat"]).await.ok();
    wharf(addrs, &["queue", "unseal", QUEUE]).await.ok();
    wharf(addrs, &["attr", "set", "name", "-1"]).await.ok();
    // Some end without an end of line.
    let verbs =
        [&submit[..], &["attr", "get", "name", "--value"], &["get", QUEUE, "a", "--result"], &["completion", "bash"]];
    for verb in verbs {
        let full = OpenOptions::new().write(true).open("/dev/full").expect("a disk without room");
        let (exit, told) = end(start(addrs, verb, full.into())).await;
        assert!(exit == Some(1) && told.contains("standard output"), "{verb:?}: {exit:?}: {told}");
        // As `head` leaves: quietly.
        let (reader, writer) = std::io::pipe().expect("a pipe");
        drop(reader);
        let (exit, told) = end(start(addrs, verb, writer.into())).await;
        assert!(exit == Some(141) && !told.contains("wharf:"), "{verb:?}: {exit:?}: {told}");
    }
    // What has gone is no empty payload.
    wharf(addrs, &["get", QUEUE, "a", "--payload"]).await.fails(4);
}

/// What happened: a Ctrl-C was heard only while nothing was there to be told.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ctrl_c_ends_a_watch_that_has_much_to_tell() {
    let scene = Scene::with(Options { nodes: 1, ..Options::new(binary()) }).await;
    let addrs = &scene.cluster.addrs();
    scene.queue(QUEUE, QueueSettings::default()).await;
    for taken in scene.client.submit_many(vec![NewPackage::new(QUEUE, "x"); 5_000]).await {
        taken.expect("it is taken");
    }
    let mut watch = start(addrs, &["watch", QUEUE, "--from", "1", "-o", "jsonl"], Stdio::piped());
    let mut told = BufReader::new(watch.stdout.take().expect("it is piped"));
    timeout(SOON, told.read_line(&mut String::new())).await.expect("it begins to tell").unwrap();
    // More than a pipe holds is left, so it is in the middle of it.
    interrupt(&watch);
    timeout(SOON, tokio::io::copy(&mut told, &mut tokio::io::sink())).await.expect("it heard").unwrap();
    let (exit, note) = end(watch).await;
    assert!(exit == Some(0) && note.contains("--from"), "{exit:?}: {note}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ctrl_c_between_lines_tells_how_far_they_came() {
    let scene = Scene::with(Options { nodes: 1, ..Options::new(binary()) }).await;
    let addrs = &scene.cluster.addrs();
    scene.queue(QUEUE, QueueSettings::default()).await;
    let mut submit = Command::new(binary());
    submit.args(["submit", QUEUE, "--lines"]).env("WHARF_ADDR", addrs).kill_on_drop(true);
    submit.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut submit = submit.spawn().expect("the binary is there");
    let mut lines = submit.stdin.take().expect("it is piped");
    lines.write_all(b"one\ntwo\n").await.expect("it reads");
    let mut ids = BufReader::new(submit.stdout.take().expect("it is piped")).lines();
    for _ in 0..2 {
        timeout(SOON, ids.next_line()).await.expect("it is taken").unwrap().expect("an id");
    }
    interrupt(&submit);
    let (exit, told) = end(submit).await;
    assert!(exit == Some(1) && told.contains("interrupted after line 2"), "{exit:?}: {told}");
    drop(lines);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_ctrl_c_leaves_a_cluster_that_does_not_answer() {
    // The kernel takes connections for it, and nobody says a word.
    let silent = Env::real().net.bind("127.0.0.1:0").await.expect("a free port");
    let addr = silent.local_addr().expect("it is bound").to_string();
    let mut call = start(&addr, &["call", QUEUE, "x", "--timeout", "60s"], Stdio::null());
    let status = format!("/proc/{}/status", pid(&call).as_raw_nonzero());
    let catches = || async {
        let status = std::fs::read_to_string(&status).expect("it runs");
        let mask = status.lines().find_map(|line| line.strip_prefix("SigCgt:")).expect("Linux tells");
        let mask = u64::from_str_radix(mask.trim(), 16).expect("a number");
        (mask & (1 << (Signal::INT.as_raw() - 1)) != 0).then_some(())
    };
    wait::until("its hearing", SOON, catches).await.unwrap_or_else(|late| panic!("{late}"));
    interrupt(&call);
    let mut notes = BufReader::new(call.stderr.take().expect("it is piped")).lines();
    let note = timeout(SOON, notes.next_line()).await.expect("it says what it does").unwrap();
    assert!(note.as_ref().is_some_and(|note| note.contains("again to exit immediately")), "{note:?}");
    interrupt(&call);
    let last = timeout(SOON, async {
        let mut all = String::new();
        while let Some(line) = notes.next_line().await.unwrap() {
            all.push_str(&line);
        }
        all
    });
    let last = last.await.expect("it ends at once");
    assert!(last.contains("wharf cancel jobs"), "{last}");
    assert_eq!(end(call).await.0, Some(75));
}

#[tokio::test]
async fn a_worker_without_a_cluster_says_for_whom_it_waits() {
    let mut work = start("127.0.0.1:9", &["work", "--queue", QUEUE, "--exec", "cat"], Stdio::null());
    let mut notes = BufReader::new(work.stderr.take().expect("it is piped")).lines();
    let note = timeout(SOON, notes.next_line()).await.expect("it says so").unwrap();
    assert!(note.as_ref().is_some_and(|note| note.contains("127.0.0.1:9")), "{note:?}");
}
