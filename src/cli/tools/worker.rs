//! Event messages and the drain signal, for the commands that run a worker or a pipeline.

use wharf_client::worker::{Event, Kind, Lease};

use crate::exit::Exit;
use crate::output;

/// Prints the noteworthy events of a worker, prefixed with its name.
pub fn report_event(name: &str, event: &Event, verbose: bool) {
    let note = |text: std::fmt::Arguments<'_>| output::note(format_args!("{name}{text}"));
    match event {
        Event::Attached { node, reattached: true, .. } => note(format_args!("reconnected to {node}")),
        Event::Detached { error } => note(format_args!("connection lost; retrying: {error}")),
        Event::Lost { lease, why } => note(format_args!("lost the lease {lease}: {why}")),
        Event::Settled { lease, result: Err(error), .. } => {
            note(format_args!("the cluster rejected the outcome of {lease}: {error}"))
        }
        Event::Settled { lease, kind, result: Ok(()) } if verbose => {
            let outcome = match kind {
                Kind::Done => "completed",
                Kind::Fail => "failed",
                Kind::Release => "released",
            };
            note(format_args!("{lease}: {outcome}"));
        }
        Event::Started { lease } if verbose => note(format_args!("{lease}: started")),
        _ => {}
    }
}

/// Logs a refused completion, prefixed with the worker's name.
pub fn report_retry(name: &str, lease: &Lease, error: &wharf_client::Error) {
    output::note(format_args!("{name}the completion of {lease} was refused; retrying: {error}"));
}

/// Completes at the first SIGTERM or SIGINT. A second signal exits the process.
pub fn drain_signal() -> anyhow::Result<impl Future<Output = ()> + Send + 'static> {
    use tokio::signal::unix::{SignalKind, signal};
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    Ok(async move {
        tokio::select! { _ = terminate.recv() => {} _ = interrupt.recv() => {} }
        output::note("draining: finishing the packages in progress; press Ctrl-C again to exit immediately");
        tokio::spawn(async move {
            tokio::select! { _ = terminate.recv() => {} _ = interrupt.recv() => {} }
            std::process::exit(Exit::Failed as i32);
        });
    })
}
