//! `GetJobHistory`. An id can have several records in one queue: a job that returns from a dead-letter queue gets a new one, and
//! so does a later job that reuses the id. The records of one job have the same creation time.

use prost::Message;
use wharf_base::proto::v1;
use wharf_base::types::{Wall, limits};
use wharf_storage::history::{Error, History, Omission};

use crate::api::admission::validate::{At, Problems};
use crate::api::convert;
use crate::api::errors::Refusal;
use crate::api::request::{Call, Core, Placement, Rpc};
use crate::api::services::package::history::{attempt, entry, gap};
use crate::history::Query;

impl Rpc for v1::GetJobHistoryRequest {
    fn placement(&self) -> Placement {
        Placement::AnyNode
    }

    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let mut problems = Problems::default();
        let queue = problems.queue(At::Top, "queue", &self.queue);
        problems.id(At::Top, &self.id);
        let latest = self.create_time.map_or(Wall(u64::MAX), |time| problems.wall(At::Top, "create_time", &time));
        problems.check()?;
        let stored = core.raft.view(|machine| machine.package(&queue, &self.id)).ok();
        // A removed package whose id is remembered has no body.
        let stored = stored.filter(|view| view.body.as_ref().is_some_and(|body| body.create() <= latest));
        let body = stored.as_ref().and_then(|view| view.body.clone());
        let body = body.filter(|body| (1..=limits::HISTORY_PAYLOAD_BYTES).contains(&body.payload_len()));
        let loaded = core.raft.payloads().load(body.into_iter().collect()).await.pop().and_then(Result::ok);
        let payload = loaded.map(|body| body.share_payload()).unwrap_or_default();
        let stored = stored.map(|view| v1::HistoryEntry {
            package: Some(v1::Package { payload, ..convert::package(&view, false) }),
            resubmission: convert::resubmission_of(&view),
            attempts: Vec::new(),
        });
        let query = Query { queue, id: self.id.clone(), page_size: limits::HISTORY_PAGE, ..Query::default() };
        let revision = core.raft.changes().latest().0;
        let response = core.history.read(move |history| jobs(history, query, stored, latest), call.left()).await?;
        Ok(v1::GetJobHistoryResponse { node: core.history.node(), revision, ..response })
    }
}

fn jobs(
    history: &History,
    query: Query,
    stored: Option<v1::HistoryEntry>,
    latest: Wall,
) -> Result<v1::GetJobHistoryResponse, Error> {
    let mut page = history.list(&query)?;
    while page.next.is_some() && page.entries.iter().all(|(row, _)| row.create_ms > latest.0) {
        page = history.list(&Query { after: page.next, ..query.clone() })?;
    }
    let finished = page.entries.into_iter().filter(|(row, _)| row.create_ms <= latest.0);
    let entries = stored.into_iter().chain(finished.map(entry));
    let mut records: Vec<_> = entries.filter_map(|entry| Some((entry.package?, entry.resubmission))).collect();
    // The sort is stable, so the latest state of each record stays first.
    records.sort_by_key(|(record, _)| std::cmp::Reverse(record.create_revision));
    records.dedup_by_key(|(record, _)| record.create_revision);

    let mut response = v1::GetJobHistoryResponse { covered_revision: page.covered, ..Default::default() };
    response.has_earlier_jobs = page.next.is_some();
    let mut bytes = 0;
    for records in records.chunk_by(|(one, _), (other, _)| one.create_time == other.create_time) {
        if bytes > limits::MAX_LIST_BYTES / 2 {
            response.has_earlier_jobs = true;
            break;
        }
        let job = job(history, records)?;
        bytes += job.encoded_len();
        response.jobs.push(job);
    }
    Ok(response)
}

/// `records` are those of one job, newest first.
fn job(history: &History, records: &[(v1::Package, Option<v1::Resubmission>)]) -> Result<v1::JobHistory, Error> {
    let mut package = v1::Package { checkpoint: Default::default(), ..records[0].0.clone() };
    // A copy that has returned from a dead-letter queue has lost some options.
    let (oldest, resubmission) = records[records.len() - 1].clone();
    let first = oldest.create_revision;
    let last = if package.finish_time.is_some() { package.revision } else { u64::MAX };
    let gaps: Vec<_> = history.gaps()?.into_iter().filter(|gap| gap.from <= last && first <= gap.to).collect();
    let is_in_gap = gaps.iter().any(|gap| (gap.from..=gap.to).contains(&package.create_revision));
    let payload_omission = match history.payload(&package.queue, package.create_revision)? {
        _ if !package.payload.is_empty() => 0,
        Some((Ok(payload), content_type)) => {
            (package.payload, package.content_type) = (payload.into(), content_type);
            0
        }
        Some((Err(omission), _)) => omission as i32,
        None if is_in_gap => Omission::InGap as i32,
        None => Omission::NotRecorded as i32,
    };
    let (mut runs, mut has_earlier_runs) = (Vec::new(), false);
    for (record, _) in records {
        for row in history.attempts_of(&record.queue, &record.id, record.create_revision)?.into_iter().rev() {
            let mut run = v1::JobRun::default();
            match history.log(&row)? {
                Ok(log) => {
                    (run.log, run.dropped_log_bytes) =
                        (String::from_utf8_lossy(&log.text).into_owned(), log.dropped_bytes)
                }
                Err(omission) => run.log_omission = omission as i32,
            }
            runs.push(v1::JobRun { attempt: Some(attempt(row)), ..run });
        }
        if runs.len() >= limits::HISTORY_ATTEMPTS {
            runs.truncate(limits::HISTORY_ATTEMPTS);
            has_earlier_runs = true;
            break;
        }
    }
    runs.reverse();
    let gaps = gaps.iter().map(gap).collect();
    Ok(v1::JobHistory { package: Some(package), payload_omission, runs, gaps, has_earlier_runs, resubmission })
}
