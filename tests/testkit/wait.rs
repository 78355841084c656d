//! Polls for a condition, so that tests need no fixed sleeps.

use std::future::Future;
use std::time::Duration;

use tokio::time::{Instant, sleep};

const POLL_EVERY: Duration = Duration::from_millis(10);

/// The condition did not hold in time.
#[derive(Debug, thiserror::Error)]
#[error("timed out after {within:?} waiting for {what}")]
pub struct Late {
    what: String,
    within: Duration,
}

/// Calls `poll` until it returns a value.
pub async fn until<T, F, R>(what: impl Into<String>, within: Duration, mut poll: F) -> Result<T, Late>
where
    F: FnMut() -> R,
    R: Future<Output = Option<T>>,
{
    let deadline = Instant::now() + within;
    loop {
        if let Some(found) = poll().await {
            return Ok(found);
        }
        if Instant::now() >= deadline {
            return Err(Late { what: what.into(), within });
        }
        sleep(POLL_EVERY).await;
    }
}
