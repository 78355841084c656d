//! Keeps a large purge from filling the history.
//!
//! Writing a row costs far more than purging a package, and a million rows would evict the failures that operators look for. So
//! when a queue loses very many packages that never ran within one minute, only the first ones get their own rows. The next one's
//! row stands for the rest, and is rewritten as their number grows.

use std::collections::BTreeMap;

use wharf_base::types::{Cause, QueueName, Wall, limits};
use wharf_machine::Change;
use wharf_storage::history::{Failure, Finished, Row};

const WINDOW_MS: u64 = 60_000;

#[derive(Default)]
pub struct Purges {
    recent: BTreeMap<QueueName, Purge>,
    /// The last summaries of purges that are no longer recent.
    unwritten: Vec<Row>,
}

struct Purge {
    began: Wall,
    packages: u64,
    /// The row that stands for the rest, and the value of `packages` when it was last written.
    summary: Option<Finished>,
    written: u64,
}

impl Purges {
    /// Counts a purged package. Returns true if it is part of a summary, and so gets no row of its own.
    pub fn summarize(&mut self, change: &Change<'_>, row: impl FnOnce() -> Finished) -> bool {
        let is_recent = |purge: &Purge| change.time.0.abs_diff(purge.began.0) < WINDOW_MS;
        if !self.recent.get(change.queue()).is_some_and(is_recent) {
            self.unwritten.extend(self.recent.values_mut().filter_map(Purge::take_row));
            self.recent.retain(|_, purge| is_recent(purge));
        }
        let purge = self.recent.entry(change.queue().clone());
        let purge = purge.or_insert(Purge { began: change.time, packages: 0, summary: None, written: 0 });
        purge.packages += 1;
        let is_summarized = purge.packages > limits::HISTORY_PURGED_ROWS;
        if is_summarized {
            purge.summary.get_or_insert_with(row);
        }
        is_summarized
    }

    /// Returns the summaries that have changed.
    pub fn take_rows(&mut self) -> impl Iterator<Item = Row> {
        self.unwritten.drain(..).chain(self.recent.values_mut().filter_map(Purge::take_row))
    }
}

impl Purge {
    fn take_row(&mut self) -> Option<Row> {
        let summary = self.summary.as_ref().filter(|_| self.written < self.packages)?;
        self.written = self.packages;
        let count = self.packages - limits::HISTORY_PURGED_ROWS;
        let failure = Failure {
            cause: Cause::Released as u32,
            message: format!("this record stands for {count} purged packages that never ran"),
            code: "PURGED".to_owned(),
            time_ms: summary.finish_ms,
            worker: String::new(),
        };
        Some(Row::Finished(Box::new(Finished { failure: Some(failure), ..summary.clone() })))
    }
}
