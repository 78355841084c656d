//! `SearchHistory`. In each queue, it first examines the stored packages that the history lacks, because the job in question may
//! still be waiting, or may have died without a record. Then it walks the history. Both proceed in steps, between which apply and
//! the recorder continue.

use std::collections::BTreeSet;

use prost::Message;
use tokio::time::Instant;
use wharf_base::proto::{Unary, v1};
use wharf_base::types::{State, Wall, limits};
use wharf_machine::select::Selected;
use wharf_machine::view::{PackageBody, PackageView};
use wharf_storage::history::{Error, History};

use crate::api::admission::validate::{At, Problems};
use crate::api::convert;
use crate::api::errors::Refusal;
use crate::api::request::paging::Tokens;
use crate::api::request::{Call, Check, Core, Placement, Rpc};
use crate::api::services::package::history::{attempt, entry, gap, query_of, time};
use crate::api::services::selection::filter::Selection;
use crate::api::services::selection::{pack, page_end, unpack};
use crate::history::{Cursor, Filter, Query};

/// A step through the stored packages ends after so many bytes of payloads.
const STEP_BYTES: usize = 4 << 20;

/// Where a search of one queue continues.
#[derive(Clone, Copy)]
enum Position {
    /// Among the stored packages, newest first.
    Stored(Option<u64>),
    Recorded(Option<Cursor>),
}

impl Position {
    fn to_token(self, queue: &str) -> Vec<u8> {
        let numbers = match self {
            Self::Stored(at) => pack([0].into_iter().chain(at)),
            Self::Recorded(after) => {
                pack([1].into_iter().chain(after.into_iter().flat_map(|at| [at.finish.0, at.revision])))
            }
        };
        [queue.as_bytes(), &[0], &numbers].concat()
    }

    fn parse(token: &[u8]) -> Option<(&str, Self)> {
        let (queue, rest) = token.split_at(token.iter().position(|byte| *byte == 0)?);
        let position = match unpack(Some(rest[1..].to_vec()))[..] {
            [0, ref at @ ..] => Self::Stored(at.first().copied()),
            [_, finish, revision] => Self::Recorded(Some(Cursor { finish: Wall(finish), revision })),
            _ => Self::Recorded(None),
        };
        Some((str::from_utf8(queue).ok()?, position))
    }
}

struct Search<'a> {
    core: &'a Core,
    call: &'a Call,
    query: Query,
    filter: Filter,
    response: v1::SearchHistoryResponse,
    bytes: usize,
}

impl Rpc for v1::SearchHistoryRequest {
    fn placement(&self) -> Placement {
        Placement::AnyNode
    }

    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let mut problems = Problems::default();
        let tokens = Tokens::of(core, Self::PATH, &Self { page_size: 0, page_token: String::new(), ..self.clone() });
        let token = tokens.decode(&self.page_token, &mut problems).unwrap_or_default();
        let (query, filter) = conditions(self, problems)?;

        let is_listing = filter == Filter::default() && self.id.is_empty();
        let first = if is_listing { Position::Recorded(None) } else { Position::Stored(None) };
        let (from, resumed) = Position::parse(&token).unwrap_or(("", first));
        let mut search = Search { core, call, query, filter, response: Default::default(), bytes: 0 };
        let queues = if self.all_queues { search.queues().await? } else { vec![search.query.queue.clone()] };
        let (mut token, mut is_late, end) = (None, false, page_end(call));
        'queues: for queue in queues.into_iter().filter(|queue| queue.as_str() >= from) {
            let mut next = Some(if queue == from { resumed } else { first });
            search.query.queue = queue;
            while let Some(position) = next {
                if search.is_full() || search.response.examined >= limits::HISTORY_SEARCH_ROWS || is_late {
                    token = Some(position.to_token(&search.query.queue));
                    break 'queues;
                }
                next = match position {
                    Position::Stored(at) => Some(search.stored(at).await?),
                    Position::Recorded(after) => search.recorded(after).await?.map(|at| Position::Recorded(Some(at))),
                };
                is_late = Instant::now() >= end;
            }
        }
        Ok(v1::SearchHistoryResponse {
            next_page_token: token.map(|token| tokens.encode(&token)).unwrap_or_default(),
            node: core.history.node(),
            covered_revision: search.response.covered_revision.max(core.history.snapshot().covered),
            revision: core.raft.changes().latest().0,
            ..search.response
        })
    }
}

fn conditions(request: &v1::SearchHistoryRequest, mut problems: Problems) -> Result<(Query, Filter), Refusal> {
    let v1::SearchHistoryRequest {
        queue,
        all_queues,
        id,
        since,
        until,
        page_size,
        page_token: _,
        contains,
        fields,
        kind,
        labels,
        states,
    } = request.clone();
    if all_queues && !queue.is_empty() {
        problems.bad(At::Top, "queue", "must be empty if `all_queues` is set");
    }
    let queue = if all_queues { String::new() } else { problems.queue(At::Top, "queue", &queue) };
    let list = v1::ListHistoryRequest { id, since, until, page_size, ..Default::default() };
    let query = query_of(queue, &list, &mut problems);
    problems.at_most(At::Top, "contains", contains.len(), limits::MAX_LABEL_VALUE_BYTES);
    problems.at_most(At::Top, "kind", kind.len(), limits::MAX_LABEL_VALUE_BYTES);
    problems.labels(At::Top, &labels);
    problems.items("fields", fields.len(), limits::MAX_LABELS, false);
    for (path, value) in fields.iter().take(limits::MAX_LABELS) {
        problems.key(At::Top, "fields", path, limits::MAX_LABEL_VALUE_BYTES);
        problems.at_most(At::Top, "fields", value.len(), limits::MAX_LABEL_VALUE_BYTES);
    }
    let states: Vec<_> = states.into_iter().map(|number| number as u32).collect();
    if let Some(number) = states.iter().find(|number| State::from_number(**number).is_none()) {
        problems.bad(At::Top, "states", format_args!("{} is not a package state", *number as i32));
    }
    problems.check()?;
    Ok((query, Filter { contains, fields, kind, labels, states }))
}

/// A package loses its payload when it finishes, unless it stays DEAD in its queue.
fn has_payload(view: &PackageView) -> bool {
    view.body.as_ref().is_some_and(|body| view.finish.is_none() || body.payload_len() > 0)
}

/// Whether the search of the history knows all that is stored of a package.
fn is_recorded(history: &History, view: &PackageView, needs_payload: bool) -> Result<bool, Error> {
    let (queue, created) = (view.queue.as_str(), view.create_revision.0);
    Ok(view.finish.is_some()
        && history.has_finished(queue, &view.id.to_string(), created, view.fence.0)?
        && (!needs_payload || !has_payload(view) || history.has_payload(queue, created)?))
}

impl Search<'_> {
    fn is_full(&self) -> bool {
        self.response.entries.len() >= self.query.page_size || self.bytes >= limits::MAX_LIST_BYTES
    }

    fn add(&mut self, entry: v1::HistoryEntry) {
        self.bytes += entry.encoded_len();
        self.response.entries.push(entry);
    }

    /// The queues that the caller may search, in order. The history of a deleted queue remains.
    async fn queues(&mut self) -> Result<Vec<String>, Refusal> {
        let (core, call) = (self.core, self.call);
        let recorded = core.history.read(History::queues, call.left()).await?;
        let stored = core.raft.view(|machine| machine.queues_for(&Default::default()))?;
        let all: BTreeSet<_> = stored.iter().map(|queue| queue.as_str().to_owned()).chain(recorded).collect();
        let reads_payloads = self.filter.pattern().is_some();
        let (allowed, others): (Vec<_>, Vec<_>) =
            all.into_iter().partition(|queue| Check { core, call }.may_search(queue, reads_payloads));
        self.response.left_out_queues = !others.is_empty();
        Ok(allowed)
    }

    /// The next stored packages that match, as far as is known without their payload, each with its position. Also returns the
    /// position after them.
    async fn select(&self, at: Option<u64>) -> Result<(Vec<(u64, PackageView)>, Option<u64>), Refusal> {
        let (core, Query { queue, id, since, until, .. }) = (self.core, &self.query);
        let selection = Selection::of(Some(v1::PackageFilter {
            queue: queue.clone(),
            ids: [id.clone()].into_iter().filter(|id| !id.is_empty()).collect(),
            states: self.filter.states.iter().map(|state| *state as i32).collect(),
            kind: self.filter.kind.clone(),
            labels: self.filter.labels.clone(),
            ..Default::default()
        }))?;
        let Ok(queues) = selection.queues(core, self.call) else { return Ok(Default::default()) };
        let mut scan = core.raft.view(|machine| {
            let from = at.unwrap_or(*machine.positions(true).start());
            machine.begin_scan(&queues, &selection.filter, true, from..=u64::MAX)
        });
        let (mut views, mut bytes) = (Vec::new(), 0);
        let take = |package: Selected<'_>| {
            let view = package.view();
            let finish = view.finish.unwrap_or(Wall(u64::MAX));
            if since.is_none_or(|since| since <= finish) && until.is_none_or(|until| finish < until) {
                bytes += view.body.as_ref().map_or(0, PackageBody::payload_len);
                views.push((!package.seq(), view));
            }
            bytes < STEP_BYTES
        };
        selection.slice(core, &mut scan, take).await;
        Ok((views, scan.position()))
    }

    /// One step through the stored packages. It reads their own payloads, because the history may have deleted its copies.
    async fn stored(&mut self, at: Option<u64>) -> Result<Position, Refusal> {
        let (core, filter, (views, next)) = (self.core, self.filter.clone(), self.select(at).await?);
        let pattern = filter.pattern();
        let needs_payload = pattern.is_some();
        let unrecorded = move |history: &History| {
            let keep = |item: (u64, PackageView)| {
                is_recorded(history, &item.1, needs_payload)
                    .map(|is_recorded| (!is_recorded).then_some(item))
                    .transpose()
            };
            views.into_iter().filter_map(keep).collect::<Result<Vec<_>, _>>()
        };
        let views = core.history.read(unrecorded, self.call.left()).await?;
        let bodies = views.iter().filter(|(_, view)| needs_payload && has_payload(view));
        let bodies = bodies.filter_map(|(_, view)| view.body.clone()).collect();
        let mut loaded = core.raft.payloads().load(bodies).await.into_iter();
        for (position, view) in views {
            if self.is_full() {
                return Ok(Position::Stored(Some(position)));
            }
            let body = if has_payload(&view) { loaded.next().and_then(Result::ok) } else { None };
            let matches =
                pattern.as_ref().map_or(Some(true), |pattern| body.map(|body| pattern.matches(body.payload())));
            self.response.examined += 1;
            self.response.without_payload += u64::from(matches.is_none());
            if matches == Some(true) {
                let (queue, id) = (self.query.queue.clone(), view.id.to_string());
                let attempts = core.history.attempts(queue, id, view.create_revision.0, self.call.left()).await?;
                let attempts = attempts.into_iter().map(attempt).collect();
                let package = v1::Package { checkpoint: Default::default(), ..convert::package(&view, false) };
                self.add(v1::HistoryEntry {
                    package: Some(package),
                    attempts,
                    resubmission: convert::resubmission_of(&view),
                });
            }
        }
        Ok(next.map_or(Position::Recorded(None), |next| Position::Stored(Some(next))))
    }

    /// One step through the history. Returns None at its end.
    async fn recorded(&mut self, after: Option<Cursor>) -> Result<Option<Cursor>, Refusal> {
        let page_size = self.query.page_size - self.response.entries.len();
        let (query, filter) = (Query { after, page_size, ..self.query.clone() }, self.filter.clone());
        let found = self.core.history.read(move |history| history.search(&query, &filter), self.call.left()).await?;
        // These were examined among the stored packages.
        let stored = self.core.raft.view(|machine| {
            let is_stored = |(id, created): &&(String, u64)| {
                let view = machine.package(&self.query.queue, id);
                view.is_ok_and(|view| view.create_revision.0 == *created && has_payload(&view))
            };
            found.without_payload.iter().filter(is_stored).count()
        });
        let response = &mut self.response;
        response.examined += found.examined - stored as u64;
        response.without_payload += (found.without_payload.len() - stored) as u64;
        response.oldest_time = found.oldest.and_then(|oldest| time(oldest.0)).or(response.oldest_time);
        (response.covered_revision, response.gaps) = (found.page.covered, found.page.gaps.iter().map(gap).collect());
        let mut last: Option<Cursor> = None;
        for row in found.page.entries {
            if let Some(last) = last.filter(|_| self.is_full()) {
                self.response.oldest_time = time(last.finish.0);
                return Ok(Some(last));
            }
            last = Some(row.0.place());
            self.add(entry(row));
        }
        Ok(found.page.next)
    }
}
