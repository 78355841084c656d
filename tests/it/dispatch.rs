//! Dispatch with a slow worker among fast ones, and under a steady load.

use super::scenarios::dispatch::{slow_worker, submit_to_delivery};

/// The packages that a slow worker has prefetched go to other workers.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_worker_delays_only_its_running_packages() {
    const PREFETCH: u32 = 64;
    let (_, ran) = slow_worker(PREFETCH).await;
    assert!(ran < PREFETCH as usize / 2, "the slow worker kept its prefetch: it ran {ran} packages");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_steady_load_is_delivered_and_completed() {
    submit_to_delivery(2_000).await;
}
