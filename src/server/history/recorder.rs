//! Reads the changes that this node applies, and converts those that history keeps into rows.
//!
//! It reads the change ring buffer only as fast as the store accepts rows. Changes that the buffer drops meanwhile become a gap.

use std::sync::Arc;

use tokio::sync::{mpsc, oneshot};
use tokio::time::{Duration, Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use wharf_base::types::{Revision, State, limits};
use wharf_machine::Change;
use wharf_machine::view::{FailureView, Inputs, Profile};
use wharf_storage::history::{Attempt, Failure, Finished, Options, Row};

use super::details::{Source, Taken};
use super::lease_starts::LeaseStarts;
use super::purges::Purges;
use super::runner::Job;
use crate::raft::changes::{Changes, Compacted, Reader};

const FLUSH_EVERY: Duration = Duration::from_millis(limits::HISTORY_FLUSH_MS);
const COVER_EVERY: Duration = Duration::from_millis(limits::HISTORY_CHECKPOINT_MS);

/// Once so many bytes of payloads and logs have been sent to the store, the recorder waits until they are written.
const UNWRITTEN_BYTES: usize = 2 << 20;

/// Values of a queue's `history` setting.
const NONE: u32 = 1;
const FAILURES: u32 = 2;

/// An erasure's request for the last revision that has been sent to the store. No row of a package that had finished by then is
/// written afterwards.
pub type Checkpoint = oneshot::Sender<u64>;

/// Records until `stop`, and then flushes.
pub async fn run(
    changes: Arc<Changes>,
    details: Source,
    jobs: mpsc::Sender<Job>,
    checkpoints: mpsc::Receiver<Checkpoint>,
    stop: CancellationToken,
) {
    let recorder = Recorder {
        jobs,
        lease_starts: LeaseStarts::default(),
        purges: Purges::default(),
        written: 0,
        unwritten_bytes: 0,
    };
    // An error means that recording cannot continue.
    let _ = recorder.run(changes, details, checkpoints, stop).await;
}

struct Stopped;

struct Recorder {
    jobs: mpsc::Sender<Job>,
    lease_starts: LeaseStarts,
    purges: Purges,
    /// The last revision sent to the store.
    written: u64,
    unwritten_bytes: usize,
}

impl Recorder {
    async fn run(
        mut self,
        changes: Arc<Changes>,
        source: Source,
        mut checkpoints: mpsc::Receiver<Checkpoint>,
        stop: CancellationToken,
    ) -> Result<(), Stopped> {
        let (reply, begin) = oneshot::channel();
        self.send_job(Job::Begin { reply }).await?;
        let begin = begin.await.map_err(|_| Stopped)?;
        self.written = begin - 1;
        let Ok(mut reader) = changes.read(None, Revision(begin)).map(Reader::patient) else {
            tracing::error!("history will not be recorded: the node has too many watchers");
            return Err(Stopped);
        };
        let (mut flush_at, mut cover_at) = (None, Instant::now() + COVER_EVERY);
        loop {
            let first = reader.next();
            match reader.take() {
                Err(Compacted { oldest }) => {
                    let (from, to) = (reader.next().0, oldest.0 - 1);
                    self.send_job(Job::Gap { from, to }).await?;
                    self.written = to;
                    self.lease_starts.clear();
                    reader.go_on_at(oldest);
                    continue;
                }
                Ok(taken) => {
                    let mut details = source.take(first, taken.upto());
                    let ends = self.rows(taken.batches(), &mut details);
                    let (covered, is_empty) = (taken.upto().0, taken.is_empty());
                    drop(taken);
                    // The store ranks a payload by how its package ends, so the payload goes first.
                    let mut rows = details.payloads().await;
                    rows.extend(ends);
                    if !rows.is_empty() {
                        self.write(rows, covered).await?;
                        flush_at.get_or_insert_with(|| Instant::now() + FLUSH_EVERY);
                    }
                    if !is_empty && flush_at.is_none_or(|at| Instant::now() < at) {
                        continue;
                    }
                }
            }
            let covered = reader.next().0 - 1;
            let due = flush_at.unwrap_or(cover_at);
            tokio::select! {
                biased;
                () = stop.cancelled() => {
                    self.write(Vec::new(), covered).await?;
                    let (reply, flushed) = oneshot::channel();
                    self.send_job(Job::Flush { reply: Some(reply) }).await?;
                    // A store that hangs must not keep the node from stopping.
                    let _ = timeout(FLUSH_EVERY, flushed).await;
                    return Ok(());
                }
                Some(reply) = checkpoints.recv() => {
                    self.purges = Purges::default();
                    self.write(Vec::new(), covered).await?;
                    // The erasure may have been abandoned.
                    let _ = reply.send(covered);
                }
                () = sleep_until(due) => {
                    if covered > self.written {
                        self.write(Vec::new(), covered).await?;
                    }
                    self.send_job(Job::Flush { reply: None }).await?;
                    (flush_at, cover_at) = (None, Instant::now() + COVER_EVERY);
                }
                () = reader.changed() => {}
            }
        }
    }

    async fn write(&mut self, rows: Vec<Row>, covered: u64) -> Result<(), Stopped> {
        self.written = covered;
        self.unwritten_bytes += rows.iter().map(detail_bytes).sum::<usize>();
        self.send_job(Job::Write { rows, covered }).await?;
        if self.unwritten_bytes >= UNWRITTEN_BYTES {
            let (reply, written) = oneshot::channel();
            self.send_job(Job::run(|_| Ok(()), reply)).await?;
            // The reply is dropped if the store is closed.
            let _ = written.await;
            self.unwritten_bytes = 0;
        }
        Ok(())
    }

    async fn send_job(&self, job: Job) -> Result<(), Stopped> {
        self.jobs.send(job).await.map_err(|_| Stopped)
    }

    /// Converts the changes that are to be kept into rows.
    fn rows<'a>(
        &mut self,
        batches: impl Iterator<Item = impl Iterator<Item = Change<'a>> + Clone>,
        details: &mut Taken<'_>,
    ) -> Vec<Row> {
        let (mut rows, mut kept) = (Vec::new(), Vec::new());
        for mut batch in batches {
            // Most changes produce no row. `for_each` reads only the fields that decide this, while `for` would copy them all.
            batch.clone().for_each(|change| {
                if change.from.is_none() && details.has_dropped(&change) {
                    rows.push(details.dropped_payload(&change));
                }
                if let Some(selection) = self.select(&change) {
                    kept.push((change.revision, selection));
                }
            });
            for (revision, selection) in kept.drain(..) {
                let change = batch.find(|change| change.revision == revision).expect("it is in this batch");
                if selection.attempt {
                    let mut attempt = attempt(change, selection.begin_ms);
                    rows.extend(details.add_run(&change, &mut attempt));
                    rows.push(Row::Attempt(Box::new(attempt)));
                }
                rows.extend(selection.end.then(|| Row::Finished(Box::new(finished(change)))));
            }
        }
        rows.extend(self.purges.take_rows());
        rows
    }

    /// Decides which rows a change produces, and tracks the start times of leases.
    #[inline(always)]
    fn select(&mut self, change: &Change<'_>) -> Option<Selection> {
        let leased = change.from == Some(State::Leased);
        // Do this even if history is off for the queue, since it may have been on when the lease began.
        let begin_ms = if leased { self.lease_starts.remove(&change.fence.0) } else { None };
        if change.history == NONE || (change.is_purged && self.purges.summarize(change, || finished(*change))) {
            return None;
        }
        if change.to == State::Leased {
            if self.lease_starts.len() < limits::HISTORY_LEASES {
                self.lease_starts.insert(change.fence.0, change.time.0);
            }
            return None;
        }
        let all = change.history != FAILURES;
        let end = change.to.is_finished() && (all || change.to != State::Completed || change.failure().is_some());
        let attempt = leased && (all || end || change.lease_end.is_some_and(|end| end.charged));
        (attempt || end).then_some(Selection { attempt, begin_ms, end })
    }
}

/// The rows to write for one change.
struct Selection {
    /// A row for the lease that ended.
    attempt: bool,
    begin_ms: Option<u64>,
    /// A row for the finished package.
    end: bool,
}

fn attempt(change: Change<'_>, begin_ms: Option<u64>) -> Attempt {
    let end = change.lease_end;
    let charged = end.is_some_and(|end| end.charged);
    let is_counted = charged || change.to == State::Completed;
    Attempt {
        queue: change.queue().as_str().to_owned(),
        id: change.id.to_string(),
        create_revision: change.create_revision.0,
        fence: change.fence.0,
        worker: text(change.worker()),
        session: text(change.session()),
        begin_ms,
        end_ms: change.time.0,
        state: change.to as u32,
        cause: end.map_or(0, |end| end.cause as u32),
        number: Some(change.attempts + u32::from(!is_counted)),
        charged: is_counted,
        failure: change.failure().filter(|_| charged).map(failure),
        run_micros: None,
        log_omission: None,
    }
}

fn detail_bytes(row: &Row) -> usize {
    match row {
        Row::Payload(payload) => payload.bytes.as_ref().map_or(0, Vec::len),
        Row::Log(log) => log.text.len(),
        Row::Finished(_) | Row::Attempt(_) | Row::Gap(_) => 0,
    }
}

fn finished(change: Change<'_>) -> Finished {
    let profile = change.profile;
    let carried = change.carried.cloned().unwrap_or_default();
    let [group_key, unique_key, _] =
        profile.relations().map_or([""; 3], |relations| relations.keys()).map(str::to_owned);
    let kept = carried.result.len() <= limits::HISTORY_RESULT_BYTES;
    Finished {
        queue: change.queue().as_str().to_owned(),
        id: change.id.to_string(),
        kind: profile.kind().to_string(),
        content_type: profile.content_type().to_string(),
        labels: profile.labels().map(|(key, value)| (key.to_string(), value.to_string())).collect(),
        group_key,
        unique_key,
        priority: change.priority,
        max_attempts: change.max_attempts,
        attempts: change.attempts,
        state: change.to as u32,
        fence: change.fence.0,
        worker: text(change.worker()),
        not_before_ms: profile.not_before().map(|wall| wall.0),
        expire_ms: profile.expire().map(|wall| wall.0),
        create_ms: change.create.0,
        finish_ms: change.time.0,
        create_revision: change.create_revision.0,
        revision: change.revision.0,
        result: if kept { carried.result.to_vec() } else { Vec::new() },
        result_content_type: text(carried.result_content_type.as_ref()),
        result_left_out: !kept,
        moved_to: text(carried.moved_to.as_ref()),
        failure: change.failure().map(failure),
        options: Some(options(profile, &carried.inputs)),
    }
}

pub fn options(profile: &Profile, inputs: &Inputs) -> Options {
    let relations = profile.relations();
    Options {
        max_attempts: profile.max_attempts(),
        unique_per_kind: relations.is_some_and(|relations| relations.unique_per_kind),
        reply_to: profile.reply_to().map(ToString::to_string).unwrap_or_default(),
        forward_to: profile.forward_to().unwrap_or_default().to_owned(),
        batch: text(relations.and_then(|relations| relations.batch.as_ref())),
        has_inputs: inputs.iter().flat_map(|inputs| inputs.iter()).any(|input| !input.is_predecessor),
        is_delayed: profile.not_before().is_some(),
    }
}

fn failure(view: &FailureView) -> Failure {
    Failure {
        cause: view.cause as u32,
        message: view.message.to_string(),
        code: view.code.to_string(),
        time_ms: view.time.0,
        worker: view.worker.to_string(),
    }
}

fn text(text: Option<&Arc<str>>) -> String {
    text.map_or_else(String::new, |text| text.to_string())
}

#[cfg(test)]
#[path = "recorder_tests.rs"]
mod tests;
