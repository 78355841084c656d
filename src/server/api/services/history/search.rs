//! `SearchHistory`. A search for a payload first examines the queue's unfinished packages, because the job in question may still
//! be waiting or retrying. Then it walks the history. Both proceed in steps, between which apply and the recorder continue.

use memchr::memmem::Finder;
use prost::Message;
use tokio::time::Instant;
use wharf_base::proto::{Unary, v1};
use wharf_base::types::{State, Wall, limits};
use wharf_machine::select::Selected;
use wharf_machine::view::PackageBody;

use crate::api::admission::validate::{At, Problems};
use crate::api::convert;
use crate::api::errors::Refusal;
use crate::api::request::paging::Tokens;
use crate::api::request::{Call, Core, Placement, Rpc};
use crate::api::services::package::history::{attempt, entry, gap, query, time};
use crate::api::services::selection::filter::Selection;
use crate::api::services::selection::{pack, page_end, unpack};
use crate::history::{Cursor, Filter, Query};

/// A step through the unfinished packages ends after so many bytes of payloads.
const STEP_BYTES: usize = 4 << 20;
const UNFINISHED: [State; 3] = [State::Scheduled, State::Ready, State::Leased];

/// Where a search continues.
#[derive(Clone, Copy)]
enum Position {
    /// Among the stored packages, newest first.
    Unfinished(Option<u64>),
    Finished(Option<Cursor>),
}

impl Position {
    fn numbers(self) -> Vec<u64> {
        match self {
            Self::Unfinished(at) => [0].into_iter().chain(at).collect(),
            Self::Finished(after) => {
                [1].into_iter().chain(after.into_iter().flat_map(|at| [at.finish.0, at.revision])).collect()
            }
        }
    }

    fn parse(numbers: &[u64]) -> Option<Self> {
        Some(match *numbers {
            [] => return None,
            [0, ref at @ ..] => Self::Unfinished(at.first().copied()),
            [_, finish, revision] => Self::Finished(Some(Cursor { finish: Wall(finish), revision })),
            _ => Self::Finished(None),
        })
    }
}

struct Search<'a> {
    core: &'a Core,
    call: &'a Call,
    request: &'a v1::SearchHistoryRequest,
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
        let Self { queue, id, since, until, page_size, page_token, contains, kind, labels, states } = self.clone();
        let query = query(&v1::ListHistoryRequest { queue, id, since, until, page_size, page_token: String::new() })?;
        let mut problems = Problems::default();
        problems.at_most(At::Top, "contains", contains.len(), limits::MAX_LABEL_VALUE_BYTES);
        problems.at_most(At::Top, "kind", kind.len(), limits::MAX_LABEL_VALUE_BYTES);
        problems.labels(At::Top, &labels);
        let states: Vec<_> = states.into_iter().map(|number| number as u32).collect();
        if let Some(number) = states.iter().find(|number| State::from_number(**number).is_none()) {
            problems.bad(At::Top, "states", format_args!("{} is not a package state", *number as i32));
        }
        let tokens = Tokens::of(core, Self::PATH, &Self { page_size: 0, page_token: String::new(), ..self.clone() });
        let resumed = Position::parse(&unpack(tokens.decode(&page_token, &mut problems)));
        problems.check()?;

        let names_unfinished = UNFINISHED.iter().any(|state| states.contains(&(*state as u32)));
        let takes_unfinished = (names_unfinished || !contains.is_empty()) && until.is_none();
        let first = if takes_unfinished { Position::Unfinished(None) } else { Position::Finished(None) };
        let filter = Filter { contains: contains.into_bytes(), kind, labels, states };
        let mut search = Search { core, call, request: self, query, filter, response: Default::default(), bytes: 0 };
        let (mut next, end) = (Some(resumed.unwrap_or(first)), page_end(call));
        while let Some(position) = next {
            next = match position {
                Position::Unfinished(at) => Some(search.unfinished(at).await?),
                Position::Finished(after) => search.finished(after).await?.map(|at| Position::Finished(Some(at))),
            };
            if search.is_full() || search.response.examined >= limits::HISTORY_SEARCH_ROWS || Instant::now() >= end {
                break;
            }
        }
        Ok(v1::SearchHistoryResponse {
            next_page_token: next.map(|next| tokens.encode(&pack(next.numbers()))).unwrap_or_default(),
            node: core.history.node(),
            covered_revision: search.response.covered_revision.max(core.history.snapshot().covered),
            revision: core.raft.changes().latest().0,
            ..search.response
        })
    }
}

impl Search<'_> {
    fn is_full(&self) -> bool {
        self.response.entries.len() >= self.query.page_size || self.bytes >= limits::MAX_LIST_BYTES
    }

    fn add(&mut self, entry: v1::HistoryEntry) {
        self.bytes += entry.encoded_len();
        self.response.entries.push(entry);
    }

    /// One step through the stored packages. It reads their own payloads, because the history may have deleted its copies.
    async fn unfinished(&mut self, at: Option<u64>) -> Result<Position, Refusal> {
        let (core, queue, request) = (self.core, self.query.queue.clone(), self.request);
        let is_wanted = |state: &i32| request.states.is_empty() || request.states.contains(state);
        let states: Vec<_> = UNFINISHED.into_iter().map(|state| state as i32).filter(is_wanted).collect();
        if states.is_empty() {
            return Ok(Position::Finished(None));
        }
        let (ids, kind, labels) = (
            [request.id.clone()].into_iter().filter(|id| !id.is_empty()).collect(),
            request.kind.clone(),
            request.labels.clone(),
        );
        let selection = Selection::of(Some(v1::PackageFilter {
            queue: queue.clone(),
            ids,
            states,
            kind,
            labels,
            ..Default::default()
        }))?;
        // The history of a deleted queue remains.
        let Ok(queues) = selection.queues(core, self.call) else { return Ok(Position::Finished(None)) };
        let mut scan = core.raft.view(|machine| {
            let from = at.unwrap_or(*machine.positions(true).start());
            machine.begin_scan(&queues, &selection.filter, true, from..=u64::MAX)
        });
        let (mut views, mut bytes) = (Vec::new(), 0);
        let take = |package: Selected<'_>| {
            let view = package.view();
            bytes += view.body.as_ref().map_or(0, PackageBody::payload_len);
            views.push((!package.seq(), view));
            bytes < STEP_BYTES
        };
        selection.slice(core, &mut scan, take).await;

        let needs_payload = !self.filter.contains.is_empty();
        let bodies = views.iter().filter(|_| needs_payload).filter_map(|(_, view)| view.body.clone());
        let mut loaded = core.raft.payloads().load(bodies.collect()).await.into_iter();
        let finder = Finder::new(request.contains.as_bytes());
        for (position, view) in views {
            if self.is_full() {
                return Ok(Position::Unfinished(Some(position)));
            }
            let contains =
                loaded.next().map_or(Ok(true), |body| body.map(|body| finder.find(body.payload()).is_some()));
            self.response.examined += 1;
            self.response.without_payload += u64::from(contains.is_err());
            if contains.unwrap_or(false) {
                let attempts =
                    core.history.attempts(queue.clone(), view.id.to_string(), view.create_revision.0, self.call.left());
                let attempts = attempts.await?.into_iter().map(attempt).collect();
                let package = v1::Package { checkpoint: Default::default(), ..convert::package(&view, false) };
                self.add(v1::HistoryEntry { package: Some(package), attempts });
            }
        }
        Ok(scan.position().map_or(Position::Finished(None), |next| Position::Unfinished(Some(next))))
    }

    /// One step through the history. Returns None at its end.
    async fn finished(&mut self, after: Option<Cursor>) -> Result<Option<Cursor>, Refusal> {
        let page_size = self.query.page_size - self.response.entries.len();
        let (query, filter) = (Query { after, page_size, ..self.query.clone() }, self.filter.clone());
        let found = self.core.history.read(move |history| history.search(&query, &filter), self.call.left()).await?;
        let response = &mut self.response;
        response.examined += found.examined;
        response.without_payload += found.without_payload;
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
