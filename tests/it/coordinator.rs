//! The examples in Rust: the coordinator, while its cluster's leader is killed, and the small programs to copy.

#[path = "../../examples/coordinator/coordinator.rs"]
#[expect(clippy::module_inception, reason = "the example's modules are siblings")]
mod coordinator;
#[path = "../../examples/coordinator/dispatcher.rs"]
mod dispatcher;
#[path = "../../examples/coordinator/notifier.rs"]
mod notifier;
#[path = "../../examples/coordinator/state.rs"]
mod state;

use std::path::{Path, PathBuf};

use tokio::process::Command;
use wharf::cli::local::Process;
use wharf_testkit::skip;

use super::harness::{SOON, Scene, binary};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_coordinator_of_the_examples_outlives_a_leader() {
    const ORDERS: usize = 300;
    let mut scene = Scene::new().await;
    let client = scene.cluster.client().unwrap();
    let day = tokio::spawn(async move { coordinator::run(&client, ORDERS).await });
    let half = || async {
        let stats = scene.client.get_queue("parcels").await.ok()?.stats?;
        (stats.completed > 20).then_some(())
    };
    wharf_testkit::wait::until("a part of the day's work", SOON, half).await.unwrap();
    let leader = scene.cluster.leader().await.unwrap();
    scene.cluster.kill(leader).await.unwrap();
    let report = day.await.unwrap().expect("the day ends well");
    println!("{report}");
    assert!(report.is_good(), "{report:?}");
    assert_eq!((report.orders, report.failed), (ORDERS, ORDERS / 25));
    scene.cluster.restart(leader).await.unwrap();
    scene.cluster.check_agreement().await.unwrap();
}

/// `cargo test` builds them beside the binary; with `--test it` alone they may be missing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_small_examples_do_what_they_say() {
    let examples = binary().with_file_name("examples");
    if ["submit", "worker", "request_and_wait"].iter().any(|name| !examples.join(name).exists()) {
        skip::because("nobody has built the examples: cargo build --release --examples");
        return;
    }
    let scene = Scene::new().await;
    let start = |name: &str| -> (Process, PathBuf) {
        let mut command = Command::new(examples.join(name));
        command.arg(scene.cluster.addrs());
        let log = scene.cluster.dir().join(format!("{name}.log"));
        (Process::start(command, &log).expect("it starts"), log)
    };

    let (submit, log) = start("submit");
    let told = end(submit, &log).await;
    assert!(told.contains("invoice-17 was there before: true") && told.contains("1000 more are safe"), "{told}");

    let (worker, worker_log) = start("worker");
    let (request, log) = start("request_and_wait");
    let told = end(request, &log).await;
    assert_eq!(told.trim(), "sent 14 bytes");

    scene.wait_ended("mails", SOON).await;
    let told = end(worker, &worker_log).await;
    assert!(told.contains("completed: 1003") && told.contains("end_of_work: true"), "{told}");
}

/// Waits until it ends by itself, and well. What it wrote.
async fn end(mut process: Process, log: &Path) -> String {
    let status = process.ended(2 * SOON).await;
    let wrote = std::fs::read_to_string(log).unwrap_or_default();
    assert!(status.is_some_and(|status| status.success()), "{status:?}\n{wrote}");
    wrote
}
