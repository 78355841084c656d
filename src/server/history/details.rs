//! Converts payloads and workers' reports into rows, and marks those that the buffer has dropped.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use wharf_base::types::Revision;
use wharf_machine::Change;
use wharf_machine::details::{self, DETAILED, Run};
use wharf_storage::history::{Attempt, Log, Omission, Payload, Row};

use super::Stats;
use crate::raft;
use crate::raft::details::{DetailsBuffer, Unrecorded};

/// Where the recorder gets the details of the changes that it has read.
#[derive(Default)]
pub struct Source {
    buffer: Arc<DetailsBuffer>,
    /// For payloads that are in files, such as those of dead letters.
    raft: Option<raft::Handle>,
    stats: Arc<Stats>,
}

/// The details of a range of changes.
pub struct Taken<'a> {
    source: &'a Source,
    unrecorded: Unrecorded,
    /// The log entry in which to look for the next run.
    entry: usize,
}

impl Source {
    pub fn new(raft: &raft::Handle, stats: Arc<Stats>) -> Self {
        Self { buffer: raft.details().clone(), raft: Some(raft.clone()), stats }
    }

    pub fn take(&self, first: Revision, last: Revision) -> Taken<'_> {
        Taken { source: self, unrecorded: self.buffer.take(first, last), entry: 0 }
    }
}

impl Taken<'_> {
    /// Whether the details of this change were dropped, if it had any.
    pub fn has_dropped(&self, change: &Change<'_>) -> bool {
        change.history == DETAILED && change.revision <= self.unrecorded.dropped
    }

    /// The row that stands for the dropped payload of a new package.
    pub fn dropped_payload(&self, change: &Change<'_>) -> Row {
        self.source.stats.dropped_details.fetch_add(1, Ordering::Relaxed);
        Row::Payload(Box::new(Payload {
            queue: change.queue().as_str().to_owned(),
            create_revision: change.create_revision.0,
            revision: change.revision.0,
            time_ms: change.time.0,
            content_type: String::new(),
            bytes: Err(Omission::InGap),
        }))
    }

    /// Completes the row of the lease that `change` ended, and returns that of its log. Calls must be in revision order.
    pub fn add_run(&mut self, change: &Change<'_>, attempt: &mut Attempt) -> Option<Row> {
        let (micros, log) = self.run(change.revision).map_or((0, None), |run| (run.micros, run.log.take()));
        attempt.run_micros = Some(micros).filter(|micros| *micros > 0);
        if self.has_dropped(change) && log.is_none() {
            self.source.stats.dropped_details.fetch_add(1, Ordering::Relaxed);
            attempt.log_omission = Some(Omission::InGap);
        } else if change.history == DETAILED && log.is_none() {
            attempt.log_omission = Some(Omission::NotCaptured);
        }
        let details::Log { text, dropped_bytes, .. } = *log?;
        Some(Row::Log(Box::new(Log { queue: attempt.queue.clone(), fence: attempt.fence, text, dropped_bytes })))
    }

    fn run(&mut self, revision: Revision) -> Option<&mut Run> {
        let entries = &mut self.unrecorded.entries;
        while entries.get(self.entry)?.runs.last().is_none_or(|last| last.revision < revision) {
            self.entry += 1;
        }
        let runs = &mut entries[self.entry].runs;
        runs.binary_search_by_key(&revision, |run| run.revision).ok().map(|at| &mut runs[at])
    }

    /// The rows of the payloads.
    pub async fn payloads(self) -> Vec<Row> {
        let payloads: Vec<_> = self.unrecorded.entries.into_iter().flat_map(|entry| entry.payloads).collect();
        let stored: Vec<_> =
            payloads.iter().map(|one| &one.body).filter(|body| body.stored().is_some()).cloned().collect();
        let mut loaded = match &self.source.raft {
            Some(raft) if !stored.is_empty() => raft.payloads().load(stored).await.into_iter(),
            _ => Default::default(),
        };
        let row = |details::Payload { revision, create_revision, time, body, is_too_large, .. }| {
            let bytes = match body.stored() {
                _ if is_too_large => Err(Omission::TooLarge),
                None => Ok(body.payload().to_vec()),
                Some(_) => {
                    loaded.next().and_then(Result::ok).map(|body| body.payload().to_vec()).ok_or(Omission::InGap)
                }
            };
            Row::Payload(Box::new(Payload {
                queue: body.queue().as_str().to_owned(),
                create_revision: create_revision.0,
                revision: revision.0,
                time_ms: time.0,
                content_type: body.content_type().to_owned(),
                bytes,
            }))
        };
        payloads.into_iter().map(row).collect()
    }
}
