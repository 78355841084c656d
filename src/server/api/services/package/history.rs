//! `ListHistory`: reads this node's record of finished packages.

use prost::Message;
use prost_types::Timestamp;
use wharf_base::proto::v1;
use wharf_base::types::{Wall, limits};

use crate::api::admission::validate::{At, Problems};
use crate::api::convert;
use crate::api::errors::Refusal;
use crate::api::request::{Call, Core, Placement, Rpc};
use crate::history::{self, Attempt, Failure, Finished, Gap, Query, Refused};

impl Rpc for v1::ListHistoryRequest {
    fn placement(&self) -> Placement {
        Placement::AnyNode
    }

    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let query = query(self)?;
        let page = core.history.list(query, call.left()).await?;
        let (entries, next) = bounded(page.entries, page.next);
        Ok(v1::ListHistoryResponse {
            entries,
            next_page_token: next.map(|place| token(&place)).unwrap_or_default(),
            node: core.history.node(),
            covered_revision: page.covered,
            gaps: page.gaps.iter().map(gap).collect(),
            revision: core.raft.changes().latest().0,
        })
    }
}

/// Converts the rows that fit in one response, and returns the position at which the next page starts.
fn bounded(
    rows: Vec<(Finished, Vec<Attempt>)>,
    next: Option<history::Cursor>,
) -> (Vec<v1::HistoryEntry>, Option<history::Cursor>) {
    let (mut entries, mut bytes, mut last) = (Vec::new(), 0, None);
    for row in rows {
        let place = row.0.place();
        let entry = entry(row);
        bytes += entry.encoded_len();
        if bytes > limits::MAX_LIST_BYTES && last.is_some() {
            return (entries, last);
        }
        entries.push(entry);
        last = Some(place);
    }
    (entries, next)
}

impl From<Refused> for Refusal {
    fn from(refused: Refused) -> Self {
        Self::History(refused)
    }
}

pub(crate) fn query(request: &v1::ListHistoryRequest) -> Result<Query, Refusal> {
    let mut problems = Problems::default();
    let queue = problems.queue(At::Top, "queue", &request.queue);
    let query = query_of(queue, request, &mut problems);
    problems.check()?;
    Ok(query)
}

/// Like [`query`], for a queue that the caller has checked.
pub(crate) fn query_of(queue: String, request: &v1::ListHistoryRequest, problems: &mut Problems) -> Query {
    problems.id_or_none(At::Top, &request.id);
    let mut wall =
        |field: &str, time: &Option<Timestamp>| time.as_ref().map(|time| problems.wall(At::Top, field, time));
    let (since, until) = (wall("since", &request.since), wall("until", &request.until));
    let page_size = request.page_size as usize;
    if page_size > limits::HISTORY_PAGE {
        problems.bad(At::Top, "page_size", format_args!("must be at most {}", limits::HISTORY_PAGE));
    }
    let after = match request.page_token.as_str() {
        "" => None,
        text => {
            let place = place(text);
            if place.is_none() {
                problems.bad(
                    At::Top,
                    "page_token",
                    "is not valid for this request. Use the `next_page_token` of the previous response, or omit it to \
                 start again",
                );
            }
            place
        }
    };
    let page_size = if page_size == 0 { limits::HISTORY_PAGE_DEFAULT } else { page_size };
    Query { queue, id: request.id.clone(), since, until, page_size, after }
}

fn token(place: &history::Cursor) -> String {
    format!("{:x}-{:x}", place.finish.0, place.revision)
}

fn place(token: &str) -> Option<history::Cursor> {
    let (finish, revision) = token.split_once('-')?;
    let number = |text| u64::from_str_radix(text, 16).ok();
    Some(history::Cursor { finish: Wall(number(finish)?), revision: number(revision)? })
}

pub(crate) fn time(ms: u64) -> Option<Timestamp> {
    Some(convert::timestamp(Wall(ms)))
}

pub(crate) fn entry((row, attempts): (Finished, Vec<Attempt>)) -> v1::HistoryEntry {
    let options = row.options.clone().unwrap_or_default();
    let package = v1::Package {
        reply_to: options.reply_to,
        forward_to: options.forward_to,
        batch: options.batch,
        queue: row.queue,
        id: row.id,
        kind: row.kind,
        content_type: row.content_type,
        labels: row.labels,
        group_key: row.group_key,
        unique_key: row.unique_key,
        priority: row.priority,
        not_before: row.not_before_ms.and_then(time),
        expire_time: row.expire_ms.and_then(time),
        max_attempts: row.max_attempts,
        state: row.state as i32,
        attempts: row.attempts,
        fence: row.fence,
        worker: row.worker,
        create_time: time(row.create_ms),
        finish_time: time(row.finish_ms),
        result: row.result.into(),
        result_content_type: row.result_content_type,
        result_evicted: row.result_left_out,
        moved_to: row.moved_to,
        last_failure: row.failure.map(failure),
        create_revision: row.create_revision,
        revision: row.revision,
        ..Default::default()
    };
    let resubmission = Some(convert::resubmission(&package, row.options.as_ref()));
    v1::HistoryEntry { package: Some(package), resubmission, attempts: attempts.into_iter().map(attempt).collect() }
}

pub fn attempt(row: Attempt) -> v1::Attempt {
    v1::Attempt {
        fence: row.fence,
        worker: row.worker,
        session: row.session,
        begin_time: row.begin_ms.and_then(time),
        end_time: time(row.end_ms),
        state: row.state as i32,
        cause: row.cause as i32,
        number: row.number.unwrap_or(0),
        charged: row.charged,
        run_duration: row.run_micros.and_then(|micros| std::time::Duration::from_micros(micros).try_into().ok()),
        failure: row.failure.map(failure),
    }
}

fn failure(row: Failure) -> v1::Failure {
    v1::Failure {
        cause: row.cause as i32,
        summary: convert::failure_summary(&row.message),
        message: row.message,
        code: row.code,
        time: time(row.time_ms),
        worker: row.worker,
    }
}

pub(crate) fn gap(gap: &Gap) -> v1::HistoryGap {
    v1::HistoryGap { from_revision: gap.from, to_revision: gap.to, time: time(gap.time_ms) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_has_its_default_size() {
        let query = query(&v1::ListHistoryRequest { queue: "jobs".into(), ..Default::default() });
        assert_eq!(query.map(|query| query.page_size).ok(), Some(limits::HISTORY_PAGE_DEFAULT));
    }

    #[test]
    fn page_tokens_round_trip_and_malformed_ones_are_rejected() {
        let place_of = history::Cursor { finish: Wall(1_767_225_600_123), revision: 4711 };
        assert_eq!(place(&token(&place_of)), Some(place_of));
        for bad in ["", "-", "1", "x-1", "1-", "1-2-3", "-1-2"] {
            assert_eq!(place(bad), None, "{bad:?}");
        }
    }
}
