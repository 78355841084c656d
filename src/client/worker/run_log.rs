//! Collects the lines of one run of a handler, which the worker reports with the run's outcome.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use wharf_base::proto::v1::RunReport;
use wharf_base::types::limits::RUN_LOG_BYTES;

/// The log of one run of a handler; see [`Delivery::log`](super::Delivery::log). Clones write to the same log, and writes never fail.
#[derive(Clone, Debug, Default)]
pub struct RunLog(Option<Arc<Mutex<Tail>>>);

#[derive(Debug, Default)]
struct Tail {
    text: Vec<u8>,
    /// The length of the line at the end of `text` that has not ended yet.
    open_bytes: usize,
    dropped_bytes: u64,
}

/// How much remains of each end of a line that is too long. That leaves space for the lines around it.
const KEPT_BYTES: usize = RUN_LOG_BYTES / 4;
const CUT: &[u8] = "…".as_bytes();

impl Tail {
    /// Appends a line, or a part of one. A line that does not fit loses its middle, because its start names the event.
    fn push(&mut self, part: &[u8]) {
        self.text.extend_from_slice(part);
        self.open_bytes += part.len();
        if self.open_bytes > RUN_LOG_BYTES {
            let char_start = |at: usize| (at - 3..=at).rfind(|at| self.text[*at] & 0xc0 != 0x80).unwrap_or(at);
            let end = self.text.len();
            let middle = char_start(end - self.open_bytes + KEPT_BYTES)..char_start(end - KEPT_BYTES);
            let removed = middle.len() - CUT.len();
            self.text.splice(middle, CUT.iter().copied());
            (self.open_bytes, self.dropped_bytes) = (self.open_bytes - removed, self.dropped_bytes + removed as u64);
        }
        if part.ends_with(b"\n") {
            self.open_bytes = 0;
        }
        if self.text.len() > 2 * RUN_LOG_BYTES {
            self.trim();
        }
    }

    /// Drops whole lines from the front.
    fn trim(&mut self) {
        let excess = self.text.len().saturating_sub(RUN_LOG_BYTES);
        if excess == 0 {
            return;
        }
        let start = (excess..self.text.len()).find(|at| self.text[at - 1] == b'\n').unwrap_or(excess);
        self.text.drain(..start);
        self.dropped_bytes += start as u64;
    }
}

impl RunLog {
    pub(super) fn new(captures: bool) -> Self {
        Self(captures.then(Arc::default))
    }

    /// Whether the lines are kept, because the queue has `history_details`.
    pub fn is_captured(&self) -> bool {
        self.0.is_some()
    }

    /// Takes the lines so far.
    pub(super) fn report(&self, took: Duration) -> RunReport {
        let mut tail = self.0.as_ref().map(|tail| std::mem::take(&mut *tail.lock()));
        tail.iter_mut().for_each(Tail::trim);
        RunReport {
            duration_micros: (took.as_micros() as u64).max(1),
            dropped_log_bytes: tail.as_ref().map_or(0, |tail| tail.dropped_bytes),
            log: tail.map(|tail| tail.text.into()),
        }
    }
}

impl io::Write for RunLog {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if let Some(tail) = &self.0 {
            let mut tail = tail.lock();
            let lines = bytes.split_inclusive(|byte| *byte == b'\n');
            lines.flat_map(|line| line.chunks(RUN_LOG_BYTES)).for_each(|part| tail.push(part));
        }
        Ok(bytes.len())
    }

    /// Writes the text at once, so that the lines of concurrent tasks do not mix.
    fn write_fmt(&mut self, text: std::fmt::Arguments<'_>) -> io::Result<()> {
        if self.is_captured() { self.write_all(text.to_string().as_bytes()) } else { Ok(()) }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    fn reported(text: &str) -> (String, usize) {
        let mut log = RunLog::new(true);
        write!(log, "{text}").unwrap();
        let report = log.report(Duration::ZERO);
        (String::from_utf8(report.log.unwrap().into()).unwrap(), report.dropped_log_bytes as usize)
    }

    #[test]
    fn a_log_keeps_its_last_whole_lines_and_both_ends_of_a_long_one() {
        assert_eq!(reported(""), (String::new(), 0));
        let line = format!("{}\n", "x".repeat(99));
        assert_eq!(
            reported(&line.repeat(1000)),
            (line.repeat(RUN_LOG_BYTES / 100), 100 * (1000 - RUN_LOG_BYTES / 100))
        );
        let long = format!("first\nERROR {} end\nlast\n", "€".repeat(RUN_LOG_BYTES * 2));
        let (kept, dropped) = reported(&long);
        assert!(kept.starts_with("first\nERROR €") && kept.contains("€…€") && kept.ends_with("€ end\nlast\n"));
        assert_eq!(kept.len() + dropped, long.len());
        assert_eq!(RunLog::new(false).report(Duration::ZERO), RunReport { duration_micros: 1, ..Default::default() });
    }
}
