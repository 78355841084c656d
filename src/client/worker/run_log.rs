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
    dropped_bytes: u64,
}

impl Tail {
    /// Drops whole lines from the front. Of a last line that is too long, it keeps the end.
    fn trim(&mut self) {
        let excess = self.text.len().saturating_sub(RUN_LOG_BYTES);
        if excess == 0 {
            return;
        }
        let starts = || excess..self.text.len();
        let line = starts().find(|at| self.text[at - 1] == b'\n');
        let start = line.or_else(|| starts().find(|at| self.text[*at] & 0xc0 != 0x80)).unwrap_or(excess);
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
            for part in bytes.chunks(RUN_LOG_BYTES) {
                tail.text.extend_from_slice(part);
                if tail.text.len() > 2 * RUN_LOG_BYTES {
                    tail.trim();
                }
            }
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
    fn a_log_keeps_its_last_whole_lines_or_the_end_of_a_long_one() {
        assert_eq!(reported(""), (String::new(), 0));
        let line = format!("{}\n", "x".repeat(99));
        assert_eq!(
            reported(&line.repeat(1000)),
            (line.repeat(RUN_LOG_BYTES / 100), 100 * (1000 - RUN_LOG_BYTES / 100))
        );
        let long = format!("first\n{}\n", "€".repeat(RUN_LOG_BYTES * 2));
        let kept = format!("{}\n", "€".repeat((RUN_LOG_BYTES - 1) / 3));
        assert_eq!(reported(&long), (kept.clone(), long.len() - kept.len()));
        assert_eq!(RunLog::new(false).report(Duration::ZERO), RunReport { duration_micros: 1, ..Default::default() });
    }
}
