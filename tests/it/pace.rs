//! A slow worker among fast ones, and the path from submit to delivery.

use super::scenarios::dispatch::{slow_worker, submit_to_delivery};

/// The packages that a slow worker has prefetched go to other workers.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_worker_delays_only_what_it_works_on() {
    const PREFETCH: u32 = 64;
    let (_, ran) = slow_worker(PREFETCH).await;
    assert!(ran < PREFETCH as usize / 2, "the slow worker kept its prefetch: it ran {ran} packages");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_steady_load_is_delivered_and_completed() {
    submit_to_delivery(2_000).await;
}
