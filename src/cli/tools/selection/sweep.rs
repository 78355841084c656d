//! Waits for a purge, redrive or deletion that the cluster finishes by itself once it has begun.

use tokio::signal::unix::{SignalKind, signal};
use wharf_client::Error;

use crate::exit::{self, Failure};
use crate::output;

/// What a shell reports for a command that Ctrl-C has ended.
const INTERRUPTED: i32 = 130;

/// `what` names the operation on `queue`. A repeat would also take newer packages, so no failure advises one.
pub async fn await_sweep<T>(
    what: &str,
    queue: &str,
    call: impl Future<Output = Result<T, Error>>,
) -> anyhow::Result<T> {
    let (mut interrupt, check) = (signal(SignalKind::interrupt())?, format!("wharf queue show {queue}"));
    tokio::select! {
        result = call => result.map_err(|error| match error.is_unknown() {
            true => Failure::new(exit::of_client(&error), error.to_string())
                .next(format!("if the {what} began, the cluster finishes it, and a repeat would also take newer packages; see `{check}`"))
                .into(),
            false => error.into(),
        }),
        _ = interrupt.recv() => {
            output::note(format_args!("the {what} continues in the cluster, and cannot be stopped; see `{check}`"));
            std::process::exit(INTERRUPTED)
        }
    }
}
