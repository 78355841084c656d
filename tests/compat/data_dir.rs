//! A node opens a release's data directory and reads from it what the release read.
//!
//! `record` made the files: half of the state is in a snapshot, the other half only in the log of a killed node.

use std::path::Path;
use std::time::Duration;

use serde_json::Value;
use tokio::process::Command;
use wharf::cli::local::Process;
use wharf::client::Client;
use wharf_testkit::wait;

const DATA: &[u8] = include_bytes!("0.1.0/data.tar.zst");
const READS: &str = include_str!("0.1.0/reads.jsonl");
/// The loopback address is this test's own.
const ADDR: &str = "127.251.0.1:27511";
/// These depend on when they are read.
const VOLATILE: &[&str] = &["oldest_ready_age", "submit_rate", "complete_rate"];

fn command() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_wharf"));
    command.env("WHARF_ADDR", ADDR).kill_on_drop(true);
    command
}

fn serve(dir: &Path) -> Process {
    let mut serve = command();
    serve.args(["serve", "--listen-client", ADDR, "--listen-peer", "127.251.0.1:27512"]);
    serve.args(["--listen-admin", "127.251.0.1:27513", "--data-dir"]).arg(dir.join("data"));
    serve.env("WHARF_HISTORY_KEEP", "87600h");
    Process::start(serve, &dir.join("log")).expect("the node starts")
}

async fn run(dir: &Path, args: &str) -> String {
    let output = command().args(["--timeout", "60s"]).args(args.split(' ')).output().await.expect("it starts");
    let log = std::fs::read_to_string(dir.join("log")).unwrap_or_default();
    assert!(output.status.success(), "{args}: {}\n{log}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).expect("it prints text")
}

/// Objects may have gained keys. Everything else must be equal.
fn assert_contains(actual: &Value, expected: &Value, at: &str) {
    match (actual, expected) {
        (Value::Object(_), Value::Object(expected)) => {
            for (key, expected) in expected.iter().filter(|(key, _)| !VOLATILE.contains(&key.as_str())) {
                assert_contains(&actual[key], expected, &format!("{at}.{key}"));
            }
        }
        (Value::Array(actual), Value::Array(expected)) if actual.len() == expected.len() => {
            for (index, (actual, expected)) in actual.iter().zip(expected).enumerate() {
                assert_contains(actual, expected, &format!("{at}[{index}]"));
            }
        }
        _ => assert_eq!(actual, expected, "{at}"),
    }
}

async fn assert_reads_match(dir: &Path) {
    assert!(READS.lines().count() > 20);
    for line in READS.lines() {
        let read: Value = serde_json::from_str(line).expect("each line is JSON");
        let args = read["args"].as_str().expect("it has arguments");
        let actual = serde_json::from_str(&run(dir, &format!("{args} -o json")).await).expect("it prints JSON");
        assert_contains(&actual, &read["output"], args);
    }
    // `check` calls the address in the membership, which the leader replaces with ADDR in the background.
    let client = Client::builder(ADDR).follow_leader(false).build().unwrap();
    let moved = || async { (client.status().await.ok()?.members[0].client_addr == ADDR).then_some(()) };
    wait::until("the node's new address", Duration::from_secs(60), moved).await.unwrap();
    run(dir, "check").await;
}

#[tokio::test]
async fn snapshot_log_tail_and_history_open_whole() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let mut archive = tar::Archive::new(zstd::Decoder::new(DATA).unwrap());
    archive.unpack(dir.join("data")).unwrap();

    let mut node = serve(dir);
    assert_reads_match(dir).await;

    // The same after this version has written its own snapshot.
    run(dir, "cluster snapshot").await;
    node.terminate().unwrap();
    assert!(node.ended(Duration::from_secs(60)).await.is_some_and(|status| status.success()));
    let _node = serve(dir);
    assert_reads_match(dir).await;

    // The stored content hash still identifies a repeated submit.
    for half in ["snapshot", "tail"] {
        let again = run(dir, &format!("submit {half}-done --id done--5 --payload 5 -o json")).await;
        assert_eq!(serde_json::from_str::<Value>(&again).unwrap()["duplicate"], true, "{again}");
    }
}
