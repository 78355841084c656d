//! What a node takes of its machine's memory.

use wharf_testkit::cluster::Options;
use wharf_testkit::wait;

use super::cli::wharf;
use super::harness::{Claim, SOON, Scene, binary};

/// What happened: a node that had worked off 320 MB, and had nothing more to do, still held 450 MB more than at its start.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn memory_goes_back_when_a_backlog_is_worked_off() {
    const BACKLOG_BYTES: u64 = 10_000 * (16 << 10);
    let _claim = Claim::exclusive();
    let scene = Scene::with(Options { nodes: 1, ..Options::new(binary()) }).await;
    let held = || scene.cluster.usage(1).expect("it runs").anonymous_bytes;
    let (before, addrs) = (held(), scene.cluster.addrs());
    let backlog = ["bench", "--addr", &addrs, "--json", "--backlog", "--count", "10000", "--payload", "16KiB"];
    assert!(wharf(&addrs, &backlog).await.json()["drain_per_s"].is_number());
    let went_back = wait::until("memory goes back", SOON, async || (held() < before + BACKLOG_BYTES / 3).then_some(()));
    went_back.await.unwrap_or_else(|late| panic!("{late}: {} bytes, and {before} before", held()));
}
