//! Runs `wharf chaos` on real processes, with five mixes of faults of up to 30 seconds each. Faults that this machine or user
//! cannot inject fail the test. The seeds are fixed, and `.ci/soak` tries new ones.

mod storage;

use std::path::Path;
use std::process::Command;

use parking_lot::Mutex;
use tempfile::TempDir;
use wharf_testkit::chaos::evaluation::Outcome;
use wharf_testkit::report::Verdict;
use wharf_testkit::skip;

/// Serializes the tests, because each run needs the whole machine.
static EXCLUSIVE: Mutex<()> = Mutex::new(());

struct Run {
    dir: TempDir,
    outcome: Outcome,
    code: Option<i32>,
}

fn wharf(args: &[&str]) -> (Option<i32>, String, String) {
    let output = Command::new(env!("CARGO_BIN_EXE_wharf-testkit")).arg("chaos").args(args).output().expect("it runs");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    (output.status.code(), text(&output.stdout), text(&output.stderr))
}

fn chaos(args: &[&str]) -> Run {
    let dir = TempDir::with_prefix("wharf-chaos-").expect("a temporary directory");
    let path = dir.path().to_str().expect("a UTF-8 path");
    let (code, report, stderr) = wharf(&[args, &["--dir", path, "--json"]].concat());
    eprint!("{stderr}");
    let outcome = serde_json::from_str(&report).unwrap_or_else(|error| panic!("{error}: {report}\n{stderr}"));
    Run { dir, outcome, code }
}

/// Asserts that the run passed. Otherwise keeps its directory, and prints how to inspect and repeat it.
fn verify(run: Run) {
    let Run { dir, outcome, code } = run;
    for (kind, why) in &outcome.not_covered {
        skip::because(&format!("{}: {why}", kind.name()));
    }
    if outcome.report.verdict != Verdict::Pass {
        panic!("inspect it with: wharf chaos check {}; again: {}\n{outcome:#?}", dir.keep().display(), outcome.again);
    }
    assert_eq!(code, Some(0));
}

#[test]
fn processes_die_freeze_and_change_places() {
    let _exclusive = EXCLUSIVE.lock();
    let kinds = "kill,kill_all,freeze,rolling_restart,members,replace,transfer,snapshot,worker_kill,worker_freeze";
    verify(chaos(&["--seed", "1", "--for", "30s", "--only", kinds]));
}

#[test]
fn five_nodes_are_cut_apart_in_every_way() {
    let _exclusive = EXCLUSIVE.lock();
    let kinds = "single,halves,pair,ring,bridge,clients,one_way,loss,reset";
    verify(chaos(&["--seed", "2", "--for", "30s", "--nodes", "5", "--only", kinds]));
}

#[test]
fn power_disks_clocks_and_memory_fail() {
    let _exclusive = EXCLUSIVE.lock();
    let kinds = "power_loss,full_disk,syncs_fail,clock_step,memory,kill,transfer";
    verify(chaos(&["--seed", "3", "--for", "30s", "--only", kinds]));
}

#[test]
fn a_secured_cluster_rotates_its_certificates() {
    let _exclusive = EXCLUSIVE.lock();
    // Listed twice, so that it is drawn twice as often.
    let kinds = "certificates,certificates,kill,freeze,rolling_restart,members,transfer,worker_kill,single,reset";
    verify(chaos(&["--seed", "4", "--for", "30s", "--only", kinds]));
}

#[test]
fn a_damaged_node_recovers_or_is_replaced() {
    let _exclusive = EXCLUSIVE.lock();
    verify(chaos(&["--seed", "5", "--for", "20s", "--only", "damage,transfer,worker_kill"]));
}

#[test]
fn a_run_is_checked_again_from_its_directory_and_a_loss_is_found() {
    let _exclusive = EXCLUSIVE.lock();
    let kinds = "kill,freeze,worker_kill,single";
    let run = chaos(&["--seed", "6", "--loopback", "--for", "6s", "--rate", "100", "--only", kinds]);
    let (outcome, dir) = (&run.outcome, run.dir.path().to_str().expect("a UTF-8 path"));
    assert_eq!(outcome.report.verdict, Verdict::Pass, "{outcome:#?}");
    let left_out: Vec<String> = outcome.not_covered.keys().map(|kind| kind.name()).collect();
    assert_eq!(left_out, ["single"], "only requested kinds are listed");
    assert!(outcome.again.contains("--rate 100 --only kill,freeze,worker_kill,single"), "{}", outcome.again);

    let (code, again, _) = wharf(&["check", dir, "--json"]);
    assert_eq!(code, Some(0));
    assert_eq!(serde_json::from_str::<Outcome>(&again).expect("an outcome"), *outcome);
    let (code, stdout, _) = wharf(&["check", dir]);
    assert!(code == Some(0) && stdout.contains("pass for the faults available here"), "{code:?} {stdout}");

    // Make the final read of one package find nothing.
    let history = run.dir.path().join("history.jsonl");
    let text = std::fs::read_to_string(&history).expect("the history");
    let done = |line: &&str| line.contains(r#""last":true"#) && line.contains(r#""state":"COMPLETED""#);
    // The purger's packages may legitimately be missing.
    let last = text.lines().filter(done).rfind(|line| !line.contains(r#""who":"purger""#)).expect("reads");
    let lost = last.replace(r#""state":"COMPLETED""#, r#""state":null"#);
    assert_ne!(lost, last);
    std::fs::write(&history, text.replace(last, &lost)).expect("written");
    let (code, stdout, _) = wharf(&["check", dir]);
    assert!(code == Some(1) && stdout.contains("FAIL") && stdout.contains("lost 1"), "{code:?} {stdout}");

    // Remove the evidence for one kind of fault.
    std::fs::write(&history, &text).expect("written");
    let seen = run.dir.path().join("seen.json");
    let mut tampered: serde_json::Value = serde_json::from_slice(&std::fs::read(&seen).expect("read")).expect("JSON");
    let tried = tampered["tried"].as_array_mut().expect("faults");
    let kind = tried.first().expect("at least one fault")["kind"].clone();
    for one in tried.iter_mut().filter(|one| one["kind"] == kind) {
        one["evidence"] = serde_json::Value::Null;
    }
    std::fs::write(&seen, tampered.to_string()).expect("written");
    let (code, stdout, _) = wharf(&["check", dir]);
    assert!(code == Some(3) && stdout.contains("NEVER LANDED"), "{code:?} {stdout}");

    let (code, _, stderr) = wharf(&["check", Path::new(dir).join("node-1").to_str().expect("plain")]);
    assert!(code == Some(1) && stderr.contains("is not a finished run"), "{stderr}");
    let (code, _, stderr) = wharf(&["--dir", dir, "--for", "1s"]);
    assert!(code == Some(1) && stderr.contains("is not empty"), "{stderr}");
}
