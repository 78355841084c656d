//! The CLI in a shell: unwritable output, closed pipes, Ctrl-C and an unreachable cluster.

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
use super::harness::{QUEUE, SOON, TestContext, binary};

fn start(addrs: &str, args: &[&str], stdout: Stdio) -> Child {
    let mut command = Command::new(binary());
    command.args(args).env("WHARF_ADDR", addrs).stdin(Stdio::null()).stdout(stdout).stderr(Stdio::piped());
    command.kill_on_drop(true).spawn().expect("start the binary")
}

fn pid(child: &Child) -> Pid {
    child.id().and_then(|pid| Pid::from_raw(pid as i32)).expect("the process is running")
}

fn interrupt(child: &Child) {
    kill_process(pid(child), Signal::INT).expect("send the signal");
}

/// Waits for the process, and returns its exit code and stderr.
async fn wait_for_exit(child: Child) -> (Option<i32>, String) {
    let ended = timeout(SOON, child.wait_with_output()).await.expect("the process exits");
    let Output { status, stderr, .. } = ended.expect("read the output");
    (status.code(), String::from_utf8_lossy(&stderr).into_owned())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_write_to_stdout_is_an_error() {
    let ctx = TestContext::with(Options { nodes: 1, ..Options::new(binary()) }).await;
    let addrs = &ctx.cluster.addrs();
    ctx.queue(QUEUE, QueueSettings::default()).await;
    let submit = ["submit", QUEUE, "--id", "a", "--payload", "-1", "--wait"];
    wharf(addrs, &submit[..6]).await.ok();
    wharf(addrs, &["queue", "seal", QUEUE]).await.ok();
    wharf(addrs, &["work", "--queue", QUEUE, "--exec", "cat"]).await.ok();
    wharf(addrs, &["queue", "unseal", QUEUE]).await.ok();
    wharf(addrs, &["attr", "set", "name", "-1"]).await.ok();
    // Some of these print no trailing newline.
    let commands =
        [&submit[..], &["attr", "get", "name", "--value"], &["get", QUEUE, "a", "--result"], &["completion", "bash"]];
    for args in commands {
        let full = OpenOptions::new().write(true).open("/dev/full").expect("open /dev/full");
        let (exit, text) = wait_for_exit(start(addrs, args, full.into())).await;
        assert!(exit == Some(1) && text.contains("standard output"), "{args:?}: {exit:?}: {text}");
        // A closed pipe, as after `head`, exits without an error message.
        let (reader, writer) = std::io::pipe().expect("a pipe");
        drop(reader);
        let (exit, text) = wait_for_exit(start(addrs, args, writer.into())).await;
        assert!(exit == Some(141) && !text.contains("wharf:"), "{args:?}: {exit:?}: {text}");
    }
    // A payload that is no longer stored is an error, not empty output.
    wharf(addrs, &["get", QUEUE, "a", "--payload"]).await.fails(4);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ctrl_c_stops_a_watch_that_is_busy_printing() {
    let ctx = TestContext::with(Options { nodes: 1, ..Options::new(binary()) }).await;
    let addrs = &ctx.cluster.addrs();
    ctx.queue(QUEUE, QueueSettings::default()).await;
    for result in ctx.client.submit_many(vec![NewPackage::new(QUEUE, "x"); 5_000]).await {
        result.expect("submit");
    }
    let mut watch = start(addrs, &["watch", QUEUE, "--from", "1", "-o", "jsonl"], Stdio::piped());
    let mut text = BufReader::new(watch.stdout.take().expect("a piped stream"));
    timeout(SOON, text.read_line(&mut String::new())).await.expect("the first event").unwrap();
    // The remaining output exceeds the pipe's buffer, so the watch is still printing.
    interrupt(&watch);
    timeout(SOON, tokio::io::copy(&mut text, &mut tokio::io::sink())).await.expect("the watch exits").unwrap();
    let (exit, note) = wait_for_exit(watch).await;
    assert!(exit == Some(0) && note.contains("--from"), "{exit:?}: {note}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ctrl_c_during_a_line_submit_reports_the_last_line() {
    let ctx = TestContext::with(Options { nodes: 1, ..Options::new(binary()) }).await;
    let addrs = &ctx.cluster.addrs();
    ctx.queue(QUEUE, QueueSettings::default()).await;
    let mut submit = Command::new(binary());
    submit.args(["submit", QUEUE, "--lines"]).env("WHARF_ADDR", addrs).kill_on_drop(true);
    submit.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut submit = submit.spawn().expect("start the binary");
    let mut lines = submit.stdin.take().expect("a piped stream");
    lines.write_all(b"one\ntwo\n").await.expect("write to stdin");
    let mut ids = BufReader::new(submit.stdout.take().expect("a piped stream")).lines();
    for _ in 0..2 {
        timeout(SOON, ids.next_line()).await.expect("a timely submit").unwrap().expect("an id");
    }
    interrupt(&submit);
    let (exit, text) = wait_for_exit(submit).await;
    assert!(exit == Some(1) && text.contains("interrupted after line 2"), "{exit:?}: {text}");
    drop(lines);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_ctrl_c_exits_without_waiting_for_the_cluster() {
    // The kernel accepts connections on this port, but nothing responds.
    let silent = Env::real().net.bind("127.0.0.1:0").await.expect("bind a free port");
    let addr = silent.local_addr().expect("get the local address").to_string();
    let mut call = start(&addr, &["call", QUEUE, "x", "--timeout", "60s"], Stdio::null());
    let status = format!("/proc/{}/status", pid(&call).as_raw_nonzero());
    let catches = || async {
        let status = std::fs::read_to_string(&status).expect("read the file");
        let mask = status.lines().find_map(|line| line.strip_prefix("SigCgt:")).expect("a SigCgt line");
        let mask = u64::from_str_radix(mask.trim(), 16).expect("a number");
        (mask & (1 << (Signal::INT.as_raw() - 1)) != 0).then_some(())
    };
    wait::until("the SIGINT handler", SOON, catches).await.unwrap_or_else(|error| panic!("{error}"));
    interrupt(&call);
    let mut notes = BufReader::new(call.stderr.take().expect("a piped stream")).lines();
    let note = timeout(SOON, notes.next_line()).await.expect("a note on stderr").unwrap();
    assert!(note.as_ref().is_some_and(|note| note.contains("again to exit immediately")), "{note:?}");
    interrupt(&call);
    let last = timeout(SOON, async {
        let mut all = String::new();
        while let Some(line) = notes.next_line().await.unwrap() {
            all.push_str(&line);
        }
        all
    });
    let last = last.await.expect("an immediate exit");
    assert!(last.contains("wharf cancel jobs"), "{last}");
    assert_eq!(wait_for_exit(call).await.0, Some(75));
}

#[tokio::test]
async fn a_worker_without_a_cluster_names_the_address_it_waits_for() {
    let mut work = start("127.0.0.1:9", &["work", "--queue", QUEUE, "--exec", "cat"], Stdio::null());
    let mut notes = BufReader::new(work.stderr.take().expect("a piped stream")).lines();
    let note = timeout(SOON, notes.next_line()).await.expect("a note on stderr").unwrap();
    assert!(note.as_ref().is_some_and(|note| note.contains("127.0.0.1:9")), "{note:?}");
}
