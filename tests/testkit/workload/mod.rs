//! Clients and workers that put load on a cluster and record what they observe in a history.
//!
//! Integration tests use [`Producer`] and [`WorkerSpec`] directly. Simulations and chaos runs also start [`Clients`].

mod alerts;
pub mod clients;
pub mod component;
mod features;
mod liar;
mod producer;
mod purger;
mod requests;
mod scheduling;
mod states;
mod topologies;
mod twins;
mod watcher;
mod worker;

pub use clients::Clients;
pub use features::ROUTED;
use futures::StreamExt;
pub use liar::Liar;
pub use producer::{Produced, Producer, Production};
pub use scheduling::Backups;
pub use states::compare;
pub use topologies::declare;
pub use watcher::Watcher;
use wharf_client::{Client, Error, Package};
pub use worker::{Handling, WorkerProcess, WorkerSpec, WorkerTask, run_if_worker_process};

use super::history::{Event, Key, Recorder, Verdict};

const CONCURRENT_READS: usize = 64;

/// Classifies the result of a call for the history.
fn verdict<T>(outcome: &Result<T, Error>) -> Verdict {
    match outcome {
        Ok(_) => Verdict::Accepted,
        Err(error) if error.is_unknown() => Verdict::Unknown,
        Err(_) => Verdict::Refused,
    }
}

/// The reason of a refusal.
fn reason<T>(outcome: &Result<T, Error>) -> String {
    outcome.as_ref().err().map(|error| error.reason().to_owned()).unwrap_or_default()
}

/// Calls `explain` for a package and records the response.
pub async fn explain(client: &Client, recorder: &Recorder, key: Key) -> Result<(), Error> {
    let response = client.explain_package(&key.queue, &key.id).await?;
    let reasons = response.reasons.iter().map(|reason| reason.code().as_str_name().to_owned()).collect();
    let state = response.state().as_str_name().to_owned();
    recorder.record(Event::Explained { key, state, reasons, revision: response.revision });
    Ok(())
}

/// Reads packages, records the results, and returns their highest revision. `last` marks the test's final read.
pub async fn read_all(
    client: &Client,
    recorder: &Recorder,
    keys: impl IntoIterator<Item = Key>,
    last: bool,
) -> Result<u64, Error> {
    let reads = keys.into_iter().map(|key| async move {
        let asked_us = recorder.now_us();
        let (package, as_of) = match client.get_package_as_of(&key.queue, &key.id).await {
            Ok((package, as_of)) => (Some(package), as_of),
            Err(error) if error.is_not_found() => (None, 0),
            Err(error) => return Err(error),
        };
        let state = package.as_ref().map(|package| package.state().as_str_name().to_owned());
        let Package { attempts, fence, result, revision, .. } = package.unwrap_or_default();
        let result = String::from_utf8_lossy(&result).into_owned();
        recorder.record(Event::Read { key, state, attempts, fence, result, asked_us, revision, as_of, last });
        Ok(revision)
    });
    let mut reads = futures::stream::iter(reads).buffer_unordered(CONCURRENT_READS);
    let mut highest = 0;
    while let Some(read) = reads.next().await {
        highest = highest.max(read?);
    }
    Ok(highest)
}
