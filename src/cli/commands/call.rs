//! `wharf call`: request and response over a queue.

use std::time::Duration;

use clap::Args;
use tokio::signal::unix::{SignalKind, signal};
use wharf_client::{self as client, Client};

use crate::exit::{Exit, Failure, usage};
use crate::input::args::{self, Output};
use crate::input::content::{self, Content, Payload};
use crate::input::limit;
use crate::output;
use crate::tools::{packages, submits};

/// Submit a package and print its result. Exits with 1 if the package does not complete.
#[derive(Args, Debug)]
#[command(after_help = "\
The worker's error, if any, goes to standard error. On timeout or Ctrl-C the package is cancelled and
its worker is asked to stop. To let the package continue instead, use `wharf submit --wait`.

Examples:
  wharf call sums 1+1
  wharf call sums 1+1 --within 5s
  wharf call resize --file photo.jpg > small.jpg")]
pub struct Call {
    /// Queue name, as `name` or `namespace/name`.
    #[arg(value_parser = args::queue)]
    queue: String,
    #[command(flatten)]
    payload: Payload,
    /// Package id, unique within the queue [default: a new UUID]
    #[arg(long, value_parser = args::id)]
    id: Option<String>,
    #[command(flatten)]
    content: Content,
    /// Cancel the package if it has not finished after this long. `none` waits without a limit, and 0 not at all.
    #[arg(long, default_value = "1h", value_name = "DURATION", value_parser = limit::duration_or_longest)]
    within: Duration,
    #[command(flatten)]
    output: Output,
}

impl Call {
    pub async fn run(self, client: &Client) -> anyhow::Result<Exit> {
        let payload = self.content.checked(self.payload.source().read_unambiguous()?).map_err(usage)?;
        let id = self.id.clone().unwrap_or_else(|| client.mint_id());
        let package = self.content.package(&self.queue, id.clone(), payload);
        let package = if self.id.is_none() { package.for_a_call(self.within) } else { package };
        let payload = package.payload.clone();
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut terminate = signal(SignalKind::terminate())?;
        let error = tokio::select! {
            called = client.call_package(package, self.within) => match called {
                Ok(package) => return packages::print_result(package, self.output),
                Err(error) if may_be_accepted(&error) => Some(error),
                Err(error) => return Err(content::blame_mark(submits::explain(error, &self.queue, &id), &payload)),
            },
            _ = interrupt.recv() => None,
            _ = terminate.recv() => None,
        };
        if error.is_none() {
            output::note("cancelling the package; press Ctrl-C again to exit immediately");
        }
        // The client also cancels the package, but in a background task that may not finish before this process exits.
        let cancelled = tokio::select! {
            cancelled = client.cancel_package(&self.queue, &id, "the caller stopped waiting", None) => cancelled,
            _ = interrupt.recv() => return Err(self.unknown_outcome(&id)),
            _ = terminate.recv() => return Err(self.unknown_outcome(&id)),
        };
        match cancelled {
            Ok(_) => {
                let why = if error.is_some() { "did not finish in time" } else { "was interrupted" };
                let message = format!("{}/{id} {why} and was cancelled", self.queue);
                Err(Failure::new(Exit::Failed, message).into())
            }
            // It finished just before the cancellation.
            Err(late) if late.reason() == "ALREADY_FINISHED" => {
                packages::print_result(client.get_package(&self.queue, &id).await?, self.output)
            }
            Err(late) => Err(submits::explain(error.unwrap_or(late), &self.queue, &id)),
        }
    }

    /// The error after a second signal, when the outcome of the cancellation is still unknown.
    fn unknown_outcome(&self, id: &str) -> anyhow::Error {
        let failure = Failure::new(Exit::TryAgain, format!("{}/{id} may not have been cancelled", self.queue));
        failure.next(output::package_command("cancel", &self.queue, id, &[])).into()
    }
}

/// Whether the cluster may have accepted the package despite this error.
fn may_be_accepted(error: &client::Error) -> bool {
    error.is_unknown() || error.is_timeout() || error.is_unavailable()
}
