//! Load for a cluster, recorded: an open-loop producer, workers in this process or in their own, and who uses what stands
//! beside the queues.

mod alarm;
pub mod component;
pub mod crowd;
mod declarer;
mod exchange;
mod liar;
mod producer;
mod purger;
mod requests;
mod scheduling;
mod states;
mod twins;
mod watcher;
mod worker;

pub use crowd::Crowd;
pub use declarer::declare;
pub use exchange::ROUTED;
use futures::StreamExt;
pub use liar::Liar;
pub use producer::{Produced, Producer, Production};
pub use scheduling::Backups;
pub use states::compare;
pub use watcher::Watcher;
use wharf_client::{Client, Error, Package};
pub use worker::{Handling, WorkerProcess, WorkerSpec, WorkerTask, run_if_worker_process};

use super::history::{Event, Key, Recorder, Verdict};

/// Reads that are on the way at once.
const READS_AT_ONCE: usize = 64;

/// What the cluster said, as far as its caller can know.
fn verdict<T>(answer: &Result<T, Error>) -> Verdict {
    match answer {
        Ok(_) => Verdict::Accepted,
        Err(error) if error.is_unknown() => Verdict::Unknown,
        Err(_) => Verdict::Refused,
    }
}

/// The reason of a refusal.
fn reason<T>(answer: &Result<T, Error>) -> String {
    answer.as_ref().err().map(|error| error.reason().to_owned()).unwrap_or_default()
}

/// Asks why a package is not being worked on, and records what was told.
pub async fn explain(client: &Client, recorder: &Recorder, key: Key) -> Result<(), Error> {
    let told = client.explain_package(&key.queue, &key.id).await?;
    let reasons = told.reasons.iter().map(|reason| reason.code().as_str_name().to_owned()).collect();
    let state = told.state().as_str_name().to_owned();
    recorder.record(Event::Explained { key, state, reasons, revision: told.revision });
    Ok(())
}

/// Reads packages and records what was found; `last`: the test's last read of them. Answers with the highest revision
/// of them all.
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
    let mut reads = futures::stream::iter(reads).buffer_unordered(READS_AT_ONCE);
    let mut highest = 0;
    while let Some(read) = reads.next().await {
        highest = highest.max(read?);
    }
    Ok(highest)
}
