//! A node opens a release's data directory and reads from it what the release read.
//!
//! `record` made the files: half of the state is in a snapshot, the other half only in the log of a killed node.
//! From 7af82eb on, the snapshot refers to payload files, and a backup and a recovery seed hold the same state.
//! From ce2ef09 on, both halves have quotas and suspended packages.
//! From 46a4d3fb on, they have parked packages, mailboxes, group settings, redriven jobs and a provider.
//! From 9ef1e450 on, they have undos, a rollback in progress, job entries and presumed claims.
//! From 04f35d54 on, they have a family in the middle of a rollback, and a history with payloads and logs.
//! From 20fd5e06 on, they have cancellations at each stage, declarations, the lock of Celery's beat and task values with marks, and the
//! history has value files.

use serde_json::Value;
use wharf::cli::local::Process;
use wharf_testkit::wait;

use crate::node::{Node, TIMEOUT, read_fixture};
use crate::steps::assert_suspended_packages_resume;
use crate::{applications, cancellations, flows, rollbacks};

/// These depend on when they are read.
const VOLATILE: &[&str] = &["oldest_ready_age", "submit_rate", "complete_rate", "fail_rate"];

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
        // It depends on the memory that is charged, which machine version 8 changes for each copy of a job.
        (Value::Number(actual), Value::Number(expected)) if at.ends_with(".memory_ceiling_bytes") => {
            assert!(actual.as_u64().unwrap().abs_diff(expected.as_u64().unwrap()) < 1024, "{at}: {actual}, {expected}");
        }
        _ => assert_eq!(actual, expected, "{at}"),
    }
}

fn reads(release: &str) -> Vec<Value> {
    let text = read_fixture(&format!("{release}/reads.jsonl"));
    text.lines().map(|line| serde_json::from_str(line).expect("each line is JSON")).collect()
}

/// A new cluster starts without history.
fn reads_without_history(release: &str) -> Vec<Value> {
    let is_history =
        |read: &Value| matches!(read["args"].as_str().unwrap().split(' ').next(), Some("history" | "logs"));
    reads(release).into_iter().filter(|read| !is_history(read)).collect()
}

async fn assert_reads_match(node: &Node, reads: &[Value]) {
    assert!(reads.len() > 20);
    for read in reads {
        let args = read["args"].as_str().expect("an `args` field");
        let actual = serde_json::from_str(&node.run(&format!("{args} -o json")).await).expect("JSON output");
        assert_contains(&actual, &read["output"], args);
    }
    // `check` calls the address in the membership, which the leader updates in the background.
    let client = node.client();
    let moved = || async { (client.status().await.ok()?.members[0].client_addr == node.addr()).then_some(()) };
    wait::until("the node's new address", TIMEOUT, moved).await.unwrap();
    node.run("check").await;
}

/// Checks the reads before and after a snapshot and restart. Returns the running node.
async fn assert_opens(node: &Node, reads: &[Value]) -> Process {
    let mut process = node.serve();
    assert_reads_match(node, reads).await;

    // The same after this version has written its own snapshot.
    node.run("cluster snapshot").await;
    node.restart(&mut process).await;
    assert_reads_match(node, reads).await;

    // The stored content hash still identifies a repeated submit.
    for half in ["snapshot", "tail"] {
        let again = node.run(&format!("submit {half}-done --id done--5 --payload 5 -o json")).await;
        assert_eq!(serde_json::from_str::<Value>(&again).unwrap()["duplicate"], true, "{again}");
    }
    process
}

/// Returns the running node, and leaves `node` with the administrator's token.
async fn assert_opens_with_tokens(node: &mut Node, release: &str, reads: &[Value]) -> Process {
    let admin = Some(read_fixture(&format!("{release}/admin.token")));
    node.token.clone_from(&admin);
    let process = assert_opens(node, reads).await;
    for half in ["snapshot", "tail"] {
        node.token = Some(read_fixture(&format!("{release}/{half}-reader.token")));
        let payload = node.run(&format!("get {half}-stored copy --payload")).await;
        assert!(payload.starts_with(&format!("{half} copy 1,2,")), "{payload}");
        let denied = node.attempt(&format!("get {half}-copies copy")).await;
        assert_eq!(denied.status.code(), Some(77), "{denied:?}");
    }
    node.token = admin;
    process
}

async fn assert_7af82eb_opens(mut node: Node, reads: &[Value]) {
    let _process = assert_opens_with_tokens(&mut node, "7af82eb", reads).await;
}

async fn assert_ce2ef09_opens(mut node: Node, reads: &[Value]) {
    let _process = assert_opens_with_tokens(&mut node, "ce2ef09", reads).await;
    for half in ["snapshot", "tail"] {
        assert_suspended_packages_resume(&node, half).await;
    }
    node.run("check").await;
}

async fn assert_46a4d3fb_opens(mut node: Node, reads: &[Value]) {
    let _process = assert_opens_with_tokens(&mut node, "46a4d3fb", reads).await;
    for half in ["snapshot", "tail"] {
        assert_suspended_packages_resume(&node, half).await;
        flows::assert_work_continues(&node, half).await;
        flows::assert_provider_signs_in(&mut node, "46a4d3fb", half).await;
    }
    node.run("check").await;
}

/// Machine version 9 releases the one package of each half that was parked on a presumption.
fn with_presumed_packages_released(mut read: Value) -> Value {
    let args = read["args"].as_str().unwrap().to_owned();
    let is_events = |name: &str| name.ends_with("-hub/events");
    for item in read["output"].as_array_mut().into_iter().flatten() {
        if args == "queue list" && is_events(item["name"].as_str().unwrap()) {
            ["scheduled", "ready", "suspended"].into_iter().for_each(|count| item["stats"][count] = 1.into());
        } else if args == "quota list" && item["parked"] == 2 {
            item["parked"] = 1.into();
        } else if args.starts_with("list ") && is_events(&args) && item["id"] == "presumed" {
            (item["state"], item["suspended"]) = ("READY".into(), Value::Null);
            item.as_object_mut().unwrap().remove("revision");
        }
    }
    read
}

async fn assert_9ef1e450_opens(mut node: Node, reads: &[Value]) {
    let reads: Vec<_> = reads.iter().cloned().map(with_presumed_packages_released).collect();
    let _process = assert_opens_with_tokens(&mut node, "9ef1e450", &reads).await;
    for half in ["snapshot", "tail"] {
        assert_suspended_packages_resume(&node, half).await;
        flows::assert_work_continues(&node, half).await;
        flows::assert_provider_signs_in(&mut node, "9ef1e450", half).await;
        rollbacks::assert_work_continues(&node, half).await;
    }
    node.run("check").await;
}

/// Returns the running node.
async fn assert_04f35d54_opens(node: &mut Node, reads: &[Value]) -> Process {
    let process = assert_opens_with_tokens(node, "04f35d54", reads).await;
    for half in ["snapshot", "tail"] {
        assert_suspended_packages_resume(node, half).await;
        flows::assert_work_continues(node, half).await;
        flows::assert_provider_signs_in(node, "04f35d54", half).await;
        rollbacks::assert_families_roll_back(node, half).await;
        // The queue has kept the defaults of its release.
        node.run(&format!("queue create {half}-copies --keep-finished 87600h")).await;
    }
    node.run("check").await;
    process
}

/// The plain cancellations have reached their deadline since the recording, which has added steps to their packages.
fn without_bytes_of_cancelled_parents(mut read: Value) -> Value {
    if read["args"] == "queue list" {
        let queues = read["output"].as_array_mut().unwrap().iter_mut();
        for queue in queues.filter(|queue| queue["name"].as_str().unwrap().ends_with("-unwanted/orders")) {
            queue["stats"].as_object_mut().unwrap().remove("bytes");
        }
    }
    read
}

/// Returns the running node.
async fn assert_20fd5e06_opens(node: &mut Node, reads: &[Value]) -> Process {
    node.upgrades_old_data = false;
    let reads: Vec<_> = reads.iter().cloned().map(without_bytes_of_cancelled_parents).collect();
    let process = assert_opens_with_tokens(node, "20fd5e06", &reads).await;
    for half in ["snapshot", "tail"] {
        assert_suspended_packages_resume(node, half).await;
        flows::assert_work_continues(node, half).await;
        flows::assert_provider_signs_in(node, "20fd5e06", half).await;
        rollbacks::assert_families_roll_back(node, half).await;
        cancellations::assert_families_finish(node, half).await;
        applications::assert_workers_receive_what_was_stored(node, half).await;
    }
    node.run("check").await;
    process
}

async fn assert_history_has_payloads(node: &Node) {
    let large = (1..=5_000).map(|number| number.to_string()).collect::<Vec<_>>().join(",") + "\n";
    for half in ["snapshot", "tail"] {
        for (id, payload) in
            [("small", format!("{half} größe")), ("large", large.clone()), ("dead", format!("{half} dead"))]
        {
            assert_eq!(node.run(&format!("history {half}-audited --id {id} --payload")).await, payload);
        }
    }
}

#[tokio::test]
async fn snapshot_log_tail_and_history_are_intact() {
    let node = Node::new(1);
    node.unpack("0.1.0/data.tar.zst");
    assert_opens(&node, &reads("0.1.0")).await;
}

#[tokio::test]
async fn old_data_is_refused_unchanged_without_the_flag() {
    for release in ["0.1.0", "7af82eb", "ce2ef09", "46a4d3fb", "9ef1e450", "04f35d54"] {
        let mut node = Node::new(40);
        node.upgrades_old_data = false;
        node.unpack(&format!("{release}/data.tar.zst"));
        let before = node.files();
        let status = node.serve().ended(TIMEOUT).await;
        assert!(status.is_some_and(|status| !status.success()), "{release}: {}", node.log());
        assert!(node.log().contains("0.6.0") && node.log().contains("--upgrade-old-data"), "{}", node.log());
        let after = node.files();
        let changed: Vec<_> =
            before.keys().chain(after.keys()).filter(|path| before.get(*path) != after.get(*path)).collect();
        assert!(changed.is_empty(), "{release}: {changed:?}");
    }
}

#[tokio::test]
async fn payload_files_scheduling_and_tokens_are_intact() {
    let node = Node::new(2);
    node.unpack("7af82eb/data.tar.zst");
    assert_7af82eb_opens(node, &reads("7af82eb")).await;
}

#[tokio::test]
async fn a_backup_restores_intact() {
    let mut node = Node::new(3);
    node.upgrades_old_data = false;
    node.restore("7af82eb/wharf.backup").await;
    assert_7af82eb_opens(node, &reads_without_history("7af82eb")).await;
}

#[tokio::test]
async fn a_recovery_seed_opens_intact() {
    let mut node = Node::new(4);
    node.upgrades_old_data = false;
    node.unpack("7af82eb/recovered.tar.zst");
    assert_7af82eb_opens(node, &reads_without_history("7af82eb")).await;
}

#[tokio::test]
async fn steps_signals_and_quotas_are_intact() {
    let node = Node::new(7);
    node.unpack("ce2ef09/data.tar.zst");
    assert_ce2ef09_opens(node, &reads("ce2ef09")).await;
}

#[tokio::test]
async fn a_backup_with_suspended_packages_restores_intact() {
    let node = Node::new(8);
    node.restore("ce2ef09/wharf.backup").await;
    assert_ce2ef09_opens(node, &reads_without_history("ce2ef09")).await;
}

#[tokio::test]
async fn a_recovery_seed_with_suspended_packages_opens_intact() {
    let node = Node::new(9);
    node.unpack("ce2ef09/recovered.tar.zst");
    assert_ce2ef09_opens(node, &reads_without_history("ce2ef09")).await;
}

#[tokio::test]
async fn parked_packages_mailboxes_groups_and_providers_are_intact() {
    let node = Node::new(10);
    node.unpack("46a4d3fb/data.tar.zst");
    assert_46a4d3fb_opens(node, &reads("46a4d3fb")).await;
}

#[tokio::test]
async fn a_backup_with_parked_packages_restores_intact() {
    let node = Node::new(11);
    node.restore("46a4d3fb/wharf.backup").await;
    assert_46a4d3fb_opens(node, &reads_without_history("46a4d3fb")).await;
}

#[tokio::test]
async fn a_recovery_seed_with_parked_packages_opens_intact() {
    let node = Node::new(12);
    node.unpack("46a4d3fb/recovered.tar.zst");
    assert_46a4d3fb_opens(node, &reads_without_history("46a4d3fb")).await;
}

#[tokio::test]
async fn undos_rollbacks_job_entries_and_presumed_claims_are_intact() {
    let node = Node::new(13);
    node.unpack("9ef1e450/data.tar.zst");
    assert_9ef1e450_opens(node, &reads("9ef1e450")).await;
}

#[tokio::test]
async fn a_backup_with_a_rollback_restores_intact() {
    let node = Node::new(14);
    node.restore("9ef1e450/wharf.backup").await;
    assert_9ef1e450_opens(node, &reads_without_history("9ef1e450")).await;
}

#[tokio::test]
async fn a_recovery_seed_with_a_rollback_opens_intact() {
    let node = Node::new(15);
    node.unpack("9ef1e450/recovered.tar.zst");
    assert_9ef1e450_opens(node, &reads_without_history("9ef1e450")).await;
}

#[tokio::test]
async fn families_and_recorded_details_are_intact() {
    let mut node = Node::new(16);
    node.unpack("04f35d54/data.tar.zst");
    let _process = assert_04f35d54_opens(&mut node, &reads("04f35d54")).await;
    assert_history_has_payloads(&node).await;
    assert!(!node.data().join("history/db").exists(), "the history has been converted");
}

#[tokio::test]
async fn a_backup_with_families_restores_intact() {
    let mut node = Node::new(17);
    node.restore("04f35d54/wharf.backup").await;
    let _process = assert_04f35d54_opens(&mut node, &reads_without_history("04f35d54")).await;

    // A queue that is restored alone keeps its defaults too.
    node.run("backup restore wharf.backup --queue tail-family/orders --to again").await;
    node.run("queue create again --keep-finished 87600h").await;
}

#[tokio::test]
async fn a_recovery_seed_with_families_opens_intact() {
    let mut node = Node::new(18);
    node.unpack("04f35d54/recovered.tar.zst");
    assert_04f35d54_opens(&mut node, &reads_without_history("04f35d54")).await;
}

#[tokio::test]
async fn cancellations_declarations_and_value_files_are_intact() {
    let mut node = Node::new(19);
    node.unpack("20fd5e06/data.tar.zst");
    let _process = assert_20fd5e06_opens(&mut node, &reads("20fd5e06")).await;
    assert_history_has_payloads(&node).await;
}

#[tokio::test]
async fn a_backup_with_cancellations_restores_intact_and_can_keep_its_machine_version() {
    let mut node = Node::new(20);
    node.holds_version = true;
    node.restore("20fd5e06/wharf.backup").await;
    let _process = assert_20fd5e06_opens(&mut node, &reads_without_history("20fd5e06")).await;
    assert_eq!(node.client().status().await.unwrap().machine_version, 10);
}

#[tokio::test]
async fn a_recovery_seed_with_cancellations_opens_intact() {
    let mut node = Node::new(21);
    node.unpack("20fd5e06/recovered.tar.zst");
    assert_20fd5e06_opens(&mut node, &reads_without_history("20fd5e06")).await;
}
