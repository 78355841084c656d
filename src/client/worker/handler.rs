//! Runs one handler, and turns its panic into a failure.

use std::panic::AssertUnwindSafe;
use std::time::Duration;

use futures::FutureExt;

use super::delivery::Failure;

/// Runs a handler, and drops it `grace` after its lease is lost.
pub(super) async fn run_handler<T>(
    work: impl Future<Output = Result<T, Failure>>,
    lost: impl Future<Output = ()>,
    grace: Duration,
) -> Result<T, Failure> {
    let too_late = async {
        lost.await;
        tokio::time::sleep(grace).await;
    };
    tokio::select! {
        // A fixed polling order keeps simulations deterministic, and prefers a finished result.
        biased;
        result = AssertUnwindSafe(work).catch_unwind() => result.unwrap_or_else(|panic| Err(panicked(&*panic))),
        () = too_late => Err(Failure::release()),
    }
}

pub(super) fn panicked(panic: &(dyn std::any::Any + Send)) -> Failure {
    let text = panic.downcast_ref::<&str>().copied().or_else(|| panic.downcast_ref::<String>().map(String::as_str));
    Failure::new(format!("the handler panicked: {}", text.unwrap_or("no message"))).with_code("PANIC")
}
