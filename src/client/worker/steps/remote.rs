//! Records steps and suspends packages, through failovers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use prost::Message;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;
use tonic::Code;
use wharf_base::proto::durations::duration;
use wharf_base::proto::v1::{
    ContinuePackageRequest, Held, RecordStepsRequest, ReleaseAndPauseRequest, RunReport, StartRollbackRequest,
    StepRecord, SuspendPackageRequest,
};
use wharf_base::types::limits;

use super::Pause;
use super::failure::STEP_LIMIT;
use super::journal::News;
use crate::backoff::Backoff;
use crate::call::Repeat;
use crate::error::{malformed, reason};
use crate::{Client, Error, Failure};

/// The limit for all values of a package. A larger record could fail the request that it shares with others.
const MAX_VALUE_BYTES: usize = 2 << 20;
const MAX_RECORDS: usize = 1_000;
/// How long a call is repeated while the cluster is reachable but cannot accept it.
const REFUSED_FOR: Duration = Duration::from_secs(60);

type Queued = (StepRecord, oneshot::Sender<Result<News, Error>>);

/// Sends the records of all handlers of a worker. Those that arrive during a request share the next one.
pub(in crate::worker) struct Recorder {
    client: Client,
    queue: mpsc::Sender<Queued>,
    _task: AbortOnDropHandle<()>,
}

impl Recorder {
    pub fn start(client: &Client) -> Self {
        let (queue, queued) = mpsc::channel(MAX_RECORDS);
        let task = tokio::spawn(send_batches(client.clone(), queued));
        Self { client: client.clone(), queue, _task: AbortOnDropHandle::new(task) }
    }

    /// Returns once the records are committed. An error is the outcome of the handler.
    pub async fn commit(&self, held: Held, records: Vec<StepRecord>) -> Result<News, Failure> {
        if let Some(StepRecord { name, value, .. }) = records.iter().find(|record| record.value.len() > MAX_VALUE_BYTES)
        {
            let size = value.len();
            let message =
                format!("the result of step `{name}` is {size} bytes; a package's limit is {MAX_VALUE_BYTES}");
            return Err(Failure::permanent(message).with_code(STEP_LIMIT));
        }
        let committed = AtomicUsize::new(0);
        let result = retry(&self.client, || self.send(&held, &records, &committed)).await;
        result.map_err(|error| unrecorded(&records[committed.into_inner()], &error))
    }

    /// Sends the records from the index `committed` on, and advances it up to the first that fails.
    async fn send(&self, held: &Held, records: &[StepRecord], committed: &AtomicUsize) -> Result<News, Error> {
        let (mut outcomes, mut news) = (Vec::new(), News::default());
        for record in &records[committed.load(Relaxed)..] {
            let (reply, outcome) = oneshot::channel();
            // If this fails, it drops `reply`.
            drop(self.queue.send((StepRecord { held: Some(held.clone()), ..record.clone() }, reply)).await);
            outcomes.push(outcome);
        }
        for outcome in outcomes {
            news = outcome.await.unwrap_or_else(|_| Err(malformed("a step has no outcome")))?;
            committed.fetch_add(1, Relaxed);
        }
        Ok(news)
    }
}

async fn send_batches(client: Client, mut queued: mpsc::Receiver<Queued>) {
    while let Some(first) = queued.recv().await {
        let (mut bytes, mut batch) = (first.0.encoded_len(), vec![first]);
        while batch.len() < MAX_RECORDS
            && bytes < limits::CLIENT_MESSAGE_BYTES
            && let Ok(next) = queued.try_recv()
        {
            bytes += next.0.encoded_len();
            batch.push(next);
        }
        let (records, replies): (Vec<_>, Vec<_>) = batch.into_iter().unzip();
        let fences: Vec<_> = records.iter().map(|record| record.held.as_ref().map_or(0, |held| held.fence)).collect();
        match client.call(Repeat::Safe, RecordStepsRequest { records }).await {
            Ok(response) => {
                let inboxes: BTreeMap<_, _> =
                    response.inboxes.into_iter().map(|inbox| (inbox.fence, Arc::new(inbox))).collect();
                for ((reply, fence), outcome) in replies.into_iter().zip(fences).zip(response.outcomes) {
                    let news =
                        News { cancelling: response.cancelling.contains(&fence), inbox: inboxes.get(&fence).cloned() };
                    let refused = outcome.status.filter(|status| status.code != 0);
                    drop(reply.send(refused.map_or(Ok(news), |status| Err(Error::from_rpc(&status)))));
                }
            }
            Err(error) => replies.into_iter().for_each(|reply| drop(reply.send(Err(error.clone())))),
        }
    }
}

/// Returns the revision of a group's pause, and otherwise 0.
pub(in crate::worker) async fn suspend(
    client: &Client,
    held: Held,
    pause: Pause,
    report: Option<RunReport>,
) -> Result<u64, Error> {
    let request = match pause {
        Pause::Snooze(delay, reason) => SuspendPackageRequest {
            reason,
            held: Some(held),
            snooze: Some(duration(delay)),
            unrunnable: String::new(),
            wake_on_any: true,
            no_progress: false,
            waits: Vec::new(),
            report,
        },
        Pause::Wait(waits) => SuspendPackageRequest {
            held: Some(held),
            wake_on_any: true,
            waits,
            report,
            ..SuspendPackageRequest::default()
        },
        Pause::Group(length) => {
            let Held { queue, id, fence } = held;
            let request = ReleaseAndPauseRequest { queue, id, fence, duration: Some(duration(length)), report };
            let paused = retry(client, || client.call(Repeat::Safe, request.clone())).await;
            return paused.map(|response| response.revision);
        }
        Pause::RollBack(cause) => {
            let request = StartRollbackRequest { held: Some(held), cause, report };
            let started = retry(client, || client.call(Repeat::Safe, request.clone())).await;
            return started.map(|_| 0);
        }
        Pause::Continue(request) => {
            let request = ContinuePackageRequest { held: Some(held), report, ..*request };
            let continued = retry(client, || client.call(Repeat::Safe, request.clone())).await;
            return continued.map(|_| 0).map_err(|error| error.in_step("continue_as"));
        }
    };
    retry(client, || client.call(Repeat::Safe, request.clone())).await.map(|_| 0).map_err(|error| {
        match error.metadata().get("index").and_then(|index| request.waits.get(index.parse::<usize>().ok()?)) {
            Some(wait) => error.in_step(&wait.name),
            None => error,
        }
    })
}

/// Repeats an idempotent call. During an outage, only the end of the lease or of the worker stops it.
async fn retry<T, R: Future<Output = Result<T, Error>>>(client: &Client, call: impl Fn() -> R) -> Result<T, Error> {
    let (mut backoff, mut refused_at) = (Backoff::new(client.nodes.env().random.clone()), None);
    loop {
        let error = match call().await {
            Err(error) if error.reason() != reason::VERSION_TOO_LOW => error,
            result => return result,
        };
        let may_pass = error.is_unknown() && error.code() == Code::Internal
            || matches!(error.code(), Code::ResourceExhausted | Code::Aborted);
        let is_outage = error.is_transient() || client.is_temporary_refusal(&error);
        if !(is_outage || may_pass && refused_at.get_or_insert_with(Instant::now).elapsed() < REFUSED_FOR) {
            return Err(error);
        }
        sleep(backoff.pause(error.retry_after())).await;
    }
}

pub(in crate::worker) fn is_lease_lost(error: &Error) -> bool {
    error.is_not_found() || matches!(error.reason(), "LEASE_LOST" | reason::ALREADY_FINISHED)
}

/// The outcome of a handler whose record or suspension was refused.
pub(in crate::worker) fn refusal(what: &str, error: &Error) -> Failure {
    let message = format!("{what}: {error}");
    match (error.code(), error.reason()) {
        _ if is_lease_lost(error) => Failure { message, ..Failure::release() },
        (Code::InvalidArgument, code) | (_, code @ (STEP_LIMIT | "STEP_CONFLICT" | "WOULD_DEADLOCK")) => {
            Failure::permanent(message).with_code(code)
        }
        (_, code) => Failure::new(message).with_code(code),
    }
}

/// Lack of capacity is not the job's fault, so it costs no attempt. Other jobs get the slot, and can free capacity.
fn unrecorded(record: &StepRecord, error: &Error) -> Failure {
    let name = &record.name;
    // Without a reason, the status comes from a proxy for which the message is too large.
    if error.code() == Code::ResourceExhausted && !error.reason().is_empty() {
        tracing::warn!(step = name, %error, "cannot record the step; snoozing the package");
        return Failure::snooze(REFUSED_FOR);
    }
    refusal(&format!("cannot record step `{name}`"), error)
}

#[cfg(test)]
mod tests {
    use tonic_types::{ErrorDetails, StatusExt};

    use super::*;

    #[test]
    fn only_lack_of_capacity_snoozes() {
        for (code, reason, snooze) in [
            (Code::ResourceExhausted, "DISK_FULL", Some(REFUSED_FOR)),
            (Code::ResourceExhausted, "", None),
            (Code::FailedPrecondition, STEP_LIMIT, None),
        ] {
            let details = ErrorDetails::with_error_info(reason, "wharf", std::collections::HashMap::new());
            let error = Error::from_status(&tonic::Status::with_error_details(code, "refused", details));
            assert_eq!(unrecorded(&StepRecord::default(), &error).snooze_delay(), snooze);
        }
    }
}
