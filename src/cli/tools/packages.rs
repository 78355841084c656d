//! Waits for a package, and extracts its payload or result, for `get`, `wait`, `call` and `submit --wait`.

use std::time::Duration;

use wharf_base::types::JOB_OUTCOME_UNKNOWN;
use wharf_client::{self as client, Client, State};

use crate::exit::{self, Exit, Failure};
use crate::input::args::Output;
use crate::output::{self, Format, rows};

const PROGRESS_EVERY: Duration = Duration::from_secs(1);

/// Whether the last record that could be found of a job may not have its outcome.
pub fn has_unknown_outcome(last: &client::Package) -> bool {
    last.last_failure.as_ref().is_some_and(|failure| failure.code == JOB_OUTCOME_UNKNOWN)
}

pub fn note_unknown_outcome(last: &client::Package) {
    match last.moved_to.as_str() {
        _ if !has_unknown_outcome(last) => {}
        "" => output::note("the package was removed, and a copy may have run since; see `wharf history`"),
        to => output::note(format_args!("the job moved to {to}, and may have run since; see `wharf history`")),
    }
}

/// Waits for a job to finish. `None`: it has not finished, and `within` is 0.
pub async fn wait(
    client: &Client,
    queue: &str,
    id: &str,
    within: Duration,
) -> Result<Option<client::Package>, client::Error> {
    if !within.is_zero() {
        return wait_with_progress(client, queue, id, within).await.map(Some);
    }
    match client.get_job(queue, id).await?.state {
        State::Completed | State::Dead | State::Cancelled | State::Expired => {
            client.wait_package(queue, id, client.timeout()).await.map(Some)
        }
        _ => Ok(None),
    }
}

/// The error of a command with `--within 0`.
pub fn not_finished() -> Failure {
    Failure::new(Exit::TryAgain, "not finished yet")
}

/// Prints the job's progress whenever that changes.
async fn wait_with_progress(
    client: &Client,
    queue: &str,
    id: &str,
    within: Duration,
) -> Result<client::Package, client::Error> {
    let report = async {
        tokio::time::sleep(PROGRESS_EVERY).await;
        let (queue, id) = match moved(client, queue, id).await {
            Ok(Some(job)) => (job.current.queue, job.current.id),
            _ => (queue.to_owned(), id.to_owned()),
        };
        let mut shown = None;
        loop {
            let progress = match client.get_package_stale(&queue, &id).await {
                Ok(package) => package.progress,
                Err(error) if exit::of_client(&error) == Exit::Denied => return,
                Err(_) => None,
            };
            let progress = progress.map(|progress| rows::Progress::from(*progress).to_string());
            if let Some(text) = progress.filter(|text| Some(text) != shown.as_ref()) {
                output::note(format_args!("progress: {}", shown.insert(text)));
            }
            tokio::time::sleep(PROGRESS_EVERY).await;
        }
    };
    let mut finished = std::pin::pin!(client.wait_package(queue, id, within));
    tokio::select! {
        result = &mut finished => result,
        () = report => finished.await,
    }
}

/// The job that `retry` and `purge` apply to, if the server finds one.
pub async fn to_retry(client: &Client, queue: &str, id: &str) -> Result<Option<client::Job>, client::Error> {
    match client.get_job_to_retry(queue, id).await {
        Err(error) if error.is_not_found() => Ok(None),
        result => result.map(Some),
    }
}

pub fn has_moved(job: &client::Job, queue: &str, id: &str) -> bool {
    job.current.queue != queue || job.current.id != id
}

/// The job, if its current record is another than the named one.
pub async fn moved(client: &Client, queue: &str, id: &str) -> Result<Option<client::Job>, client::Error> {
    match client.get_job(queue, id).await {
        Err(error) if error.is_not_found() => Ok(None),
        job => Ok(Some(job?).filter(|job| has_moved(job, queue, id))),
    }
}

/// Suggests a longer `--within` after a timeout, which does not mean that the cluster has a problem.
pub fn explain_timeout(error: client::Error) -> anyhow::Error {
    if !error.is_timeout() {
        return error.into();
    }
    let failure = Failure::new(exit::of_client(&error), error.to_string());
    failure.next("repeat the command with a longer --within").into()
}

/// The error for a finished package that did not complete, with its final state and the cause.
pub fn not_completed(package: &client::Package) -> Option<Failure> {
    let why = client::NotCompleted::of(package)?;
    Some(Failure::new(Exit::Failed, why.to_string()).next(output::package_command("get", &why.queue, &why.id, &[])))
}

/// Prints the result of a finished package, or fails if it did not complete.
pub fn print_result(package: client::Package, output: Output) -> anyhow::Result<Exit> {
    if let Some(failure) = not_completed(&package) {
        return Err(failure.into());
    }
    match output.output {
        Format::Table => output::raw(result(&package)?)?,
        format => output::one(format, &rows::Package::from(package))?,
    }
    Ok(Exit::Ok)
}

/// Fails if the cluster withheld the payload and result.
fn readable(package: &client::Package, what: &str) -> Result<(), Failure> {
    let message =
        || format!("reading the {what} of {} needs the permission `read-payload:{}`", name(package), package.queue);
    if package.redacted { Err(Failure::new(Exit::Denied, message())) } else { Ok(()) }
}

/// The payload of a package. Fails if it is no longer stored, because empty output would look like an empty payload.
pub fn payload(package: &client::Package) -> Result<&[u8], Failure> {
    readable(package, "payload")?;
    let state = package.state();
    let is_gone = matches!(state, State::Completed | State::Cancelled | State::Expired) || !package.moved_to.is_empty();
    if is_gone && package.payload.is_empty() {
        let message = format!("{} is {}: its payload is no longer stored", name(package), rows::state(state));
        return Err(Failure::new(Exit::NotFound, message));
    }
    Ok(&package.payload)
}

/// The result of a package. Fails if it has none, or if it is no longer stored.
pub fn result(package: &client::Package) -> Result<&[u8], Failure> {
    readable(package, "result")?;
    let failure = match package.state() {
        State::Completed if !package.result_evicted => return Ok(&package.result),
        State::Completed => {
            Failure::new(Exit::NotFound, format!("the result of {} is no longer stored", name(package)))
        }
        state => {
            let message = format!("{} is {}: it has no result", name(package), rows::state(state));
            Failure::new(Exit::Failed, message).next(output::package_command("wait", &package.queue, &package.id, &[]))
        }
    };
    Err(failure)
}

fn name(package: &client::Package) -> String {
    format!("{}/{}", package.queue, package.id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_payload_or_result_differs_from_an_empty_one() {
        let package = |state: State| client::Package { state: state as i32, ..Default::default() };
        assert_eq!(result(&package(State::Completed)).unwrap(), b"");
        let evicted = client::Package { result_evicted: true, ..package(State::Completed) };
        assert_eq!(result(&evicted).unwrap_err().exit, Exit::NotFound);
        assert!(result(&package(State::Ready)).unwrap_err().to_string().contains("is READY"));
        assert_eq!(payload(&package(State::Dead)).unwrap(), b"");
        assert_eq!(payload(&package(State::Completed)).unwrap_err().exit, Exit::NotFound);
        let moved = client::Package { moved_to: "dead/a".into(), ..package(State::Dead) };
        assert!(payload(&moved).is_err());
    }
}
