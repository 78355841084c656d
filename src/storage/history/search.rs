//! Finds finished packages by their payload, kind, labels and state, and reads what was recorded of one package.
//!
//! A search proceeds in small steps, so that the caller can write between them.

use std::collections::BTreeMap;

use wharf_base::types::{Wall, limits};

use super::details::{Log, Omission, StoredPayload};
use super::kv::Source;
use super::rows::{Bounds, Key};
use super::{Attempt, Cursor, Error, Finished, History, Page, Pattern, Query};

/// A step ends once it has examined so many packages, or read so many bytes of payloads.
const STEP_ROWS: usize = 1_000;
const STEP_BYTES: usize = 4 << 20;

/// Conditions on a finished package. An empty one matches all.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Filter {
    pub contains: String,
    /// Values in a JSON payload, by name or dotted path.
    pub fields: BTreeMap<String, String>,
    pub kind: String,
    pub labels: BTreeMap<String, String>,
    /// The API's `State` numbers.
    pub states: Vec<u32>,
}

impl Filter {
    /// None: it has no condition on the payload.
    pub fn pattern(&self) -> Option<Pattern<'_>> {
        Pattern::new(&self.contains, &self.fields)
    }

    fn matches(&self, row: &Finished) -> bool {
        (self.kind.is_empty() || self.kind == row.kind)
            && (self.states.is_empty() || self.states.contains(&row.state))
            && self.labels.iter().all(|(key, value)| row.labels.get(key) == Some(value))
    }
}

/// The result of one step of a search.
#[derive(Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct Found {
    pub page: Page,
    pub examined: u64,
    /// The id and `create_revision` of the packages that match, as far as is known without their payload.
    pub without_payload: Vec<(String, u64)>,
    /// The finish time of the last package that was examined, or `since` if the history reaches that far.
    pub oldest: Option<Wall>,
}

/// A recorded payload and its content type.
pub type Content = (Result<Vec<u8>, Omission>, String);

impl History {
    /// Examines the next finished packages, newest first. [`Page::next`] is set unless it has reached the end.
    pub fn search(&self, query: &Query, filter: &Filter) -> Result<Found, Error> {
        let mut found = Found::default();
        (found.page.covered, found.page.gaps) = (self.covered(), self.gaps()?);
        let count = if *filter == Filter::default() { query.page_size.min(limits::HISTORY_PAGE) } else { STEP_ROWS };
        let candidates = self.candidates(query, count)?;
        let (pattern, mut read, mut bytes) = (filter.pattern(), 0, 0);
        for (at, (cursor, key)) in candidates.iter().enumerate() {
            let is_full = found.page.entries.len() == query.page_size || bytes > limits::HISTORY_PAGE_BYTES;
            if is_full || at == count || read > STEP_BYTES {
                found.page.next = at.checked_sub(1).map(|last| candidates[last].0);
                return Ok(found);
            }
            (found.examined, found.oldest) = (found.examined + 1, Some(cursor.finish));
            // Payloads come first, because they are stored in about this order, and most do not match.
            let contains = match Key::create_revision_of(key).zip(pattern.as_ref()) {
                Some((created, pattern)) => self.compare(&query.queue, created, cursor.revision, pattern, &mut read)?,
                None => Some(true),
            };
            if contains == Some(false) {
                continue;
            }
            let Some(value) = self.store.get(key)? else { continue };
            let finished = Finished::from_bytes(&value)?;
            read += value.len();
            if finished.revision != cursor.revision || !filter.matches(&finished) {
                continue;
            }
            if contains.is_none() {
                found.without_payload.push((finished.id, finished.create_revision));
                continue;
            }
            bytes += value.len();
            let leases = Bounds::attempts(&finished.queue, &finished.id, finished.create_revision, finished.fence);
            found.page.entries.push((finished, self.attempts(&leases, &mut bytes)?));
        }
        if let Some(since) = query.since {
            let earlier = Bounds::by_time(&query.queue, Wall(0), Cursor { finish: since, revision: 0 });
            self.store.scan(&earlier, false, &mut |_, _| {
                found.oldest = Some(since);
                false
            })?;
        }
        Ok(found)
    }

    /// The positions and keys of the next `count` packages, and of one more if there is any.
    fn candidates(&self, query: &Query, count: usize) -> Result<Vec<(Cursor, Vec<u8>)>, Error> {
        let since = query.since.unwrap_or(Wall(0));
        let before = query.after.unwrap_or(Cursor { finish: query.until.unwrap_or(Wall(u64::MAX)), revision: 0 });
        let mut keys = Vec::new();
        if query.id.is_empty() {
            self.store.scan(&Bounds::by_time(&query.queue, since, before), true, &mut |index, key| {
                keys.push(Key::cursor_of(index).map(|cursor| (cursor, key.to_vec())));
                keys.len() <= count
            })?;
            let keys: Option<_> = keys.into_iter().collect();
            return keys.ok_or_else(|| Error::Damaged("an index entry has no timestamp".to_owned()));
        }
        // The rows of one id are in the order of creation. Their finish times can differ from that if the clock was set back.
        let (mut keys, mut failure) = (Vec::new(), None);
        let created = query.after.map_or(u64::MAX, |after| after.revision);
        self.store.scan(&Bounds::package(&query.queue, &query.id, created), true, &mut |key, value| {
            match Finished::from_bytes(value).map(|finished| finished.place()) {
                Ok(cursor) if cursor.finish >= since && cursor < before => keys.push((cursor, key.to_vec())),
                Ok(_) => {}
                Err(error) => failure = Some(error),
            }
            keys.len() <= count.max(STEP_ROWS)
        })?;
        keys.sort_by_key(|(cursor, _)| std::cmp::Reverse(*cursor));
        failure.map_or(Ok(keys), Err)
    }

    /// Whether the payload that a package had at a revision matches. None: the payload is missing.
    fn compare(
        &self,
        queue: &str,
        created: u64,
        revision: u64,
        pattern: &Pattern<'_>,
        read: &mut usize,
    ) -> Result<Option<bool>, Error> {
        let compare = |stored: StoredPayload<'_>| {
            let payload = stored.bytes.ok()?;
            *read += payload.len();
            Some(pattern.matches(payload))
        };
        Ok(self.with_payload(queue, created, revision, compare)?.flatten())
    }

    /// The queues that have finished packages, in the order of their names.
    pub fn queues(&self) -> Result<Vec<String>, Error> {
        let (mut queues, mut rest) = (Vec::new(), Bounds::prefix(b"t".to_vec()));
        loop {
            let mut next = None;
            self.store.scan(&rest, false, &mut |key, _| {
                next = Some(Key::queue(key).to_vec());
                false
            })?;
            let Some(queue) = next else { return Ok(queues) };
            rest.from = [b"t", &queue[..], &[1]].concat();
            queues.push(String::from_utf8_lossy(&queue).into_owned());
        }
    }

    /// Whether a package has a record of finishing after the lease with this fence.
    pub fn has_finished(&self, queue: &str, id: &str, created: u64, fence: u64) -> Result<bool, Error> {
        Ok(self.store.get(&Key::finished(queue, id, created, fence))?.is_some())
    }

    pub fn has_payload(&self, queue: &str, created: u64) -> Result<bool, Error> {
        Ok(self.with_payload(queue, created, u64::MAX, |stored| stored.bytes.is_ok())? == Some(true))
    }

    /// The latest recorded payload of the package that was created at this revision.
    pub fn payload(&self, queue: &str, created: u64) -> Result<Option<Content>, Error> {
        self.with_payload(queue, created, u64::MAX, |StoredPayload { content_type, bytes }| {
            (bytes.map(<[u8]>::to_vec), String::from_utf8_lossy(content_type).into_owned())
        })
    }

    fn with_payload<T>(
        &self,
        queue: &str,
        created: u64,
        revision: u64,
        mut read: impl FnMut(StoredPayload<'_>) -> T,
    ) -> Result<Option<T>, Error> {
        let mut result = None;
        self.store.scan(&Bounds::payloads(queue, created, revision), false, &mut |_, value| {
            result = Some(StoredPayload::parse(value).map(&mut read));
            false
        })?;
        result.transpose()
    }

    pub fn log(&self, attempt: &Attempt) -> Result<Result<Log, Omission>, Error> {
        let Attempt { queue, fence, log_omission, .. } = attempt;
        match self.store.get(&Key::log(queue.as_bytes(), fence.to_be_bytes()))? {
            Some(value) => Log::from_bytes(queue, *fence, &value).map(Ok),
            None => Ok(Err(log_omission.unwrap_or(Omission::NotRecorded))),
        }
    }
}
