//! Records and loads histories: what clients, workers and the test itself did and observed, as JSON lines. The format is
//! described in `tests/testkit/histories.md`.
//!
//! Several processes may append to one file, so each line is a single write. Times are microseconds since the Unix epoch, and two
//! processes on one machine can differ by about a millisecond. Checkers therefore rely on the order of lines only within one
//! `who`, or across much larger gaps.

mod event;
pub mod scheduling;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{File, OpenOptions};
use std::io::{self, BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub use event::{Answer, Crossing, Event, Fault, Incident, Key, Settlement, Verdict};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use wharf_base::env::{Clock, Env};

/// One line of a history.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Record {
    /// Microseconds since the Unix epoch.
    pub at_us: u64,
    /// The client, worker or test that observed the event.
    pub who: String,
    #[serde(flatten)]
    pub event: Event,
}

impl Record {
    /// The earliest time that this record can describe. For a read, that is when the request was sent.
    pub fn earliest_us(&self) -> u64 {
        match self.event {
            Event::Read { asked_us, .. } | Event::Got { asked_us, .. } | Event::Declared { asked_us, .. }
                if asked_us > 0 =>
            {
                asked_us
            }
            _ => self.at_us,
        }
    }
}

/// Appends to a history. Cheap to clone.
#[derive(Clone)]
pub struct Recorder {
    who: Arc<str>,
    file: Arc<Mutex<File>>,
    path: Arc<Path>,
    /// All recording processes use the same clock, so that a delivery is never timed before its submit.
    clock: Arc<dyn Clock>,
}

impl Recorder {
    /// Opens `path` for appending, and attributes the records to `who`.
    pub fn open(path: &Path, who: &str, env: &Env) -> io::Result<Self> {
        let file = OpenOptions::new().create(true).append(true).open(path)?;
        let clock = Arc::clone(&env.clock);
        Ok(Self { who: who.into(), file: Arc::new(Mutex::new(file)), path: path.into(), clock })
    }

    /// A recorder for the same file with another `who`.
    pub fn named(&self, who: &str) -> Self {
        Self { who: who.into(), ..self.clone() }
    }

    pub fn who(&self) -> &str {
        &self.who
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The current time on the clock of [`Record::at_us`].
    pub fn now_us(&self) -> u64 {
        self.clock.micros()
    }

    /// Writes one line. Panics if that fails, because a history with a gap would be checked wrongly.
    pub fn record(&self, event: Event) {
        let mut file = self.file.lock();
        let record = Record { at_us: self.now_us(), who: self.who.to_string(), event };
        let mut line = serde_json::to_vec(&record).expect("records have only string keys");
        line.push(b'\n');
        file.write_all(&line).expect("the history can be written");
    }

    pub fn fault(&self, target: &str, fault: Fault) {
        self.record(Event::Fault { target: target.to_owned(), fault });
    }
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot read the history {path}: {error}")]
    Io { path: PathBuf, error: io::Error },
    #[error("{path}:{line}: {problem}")]
    Malformed { path: PathBuf, line: usize, problem: String },
}

/// A complete history in memory, sorted by time.
#[derive(Clone, Debug, Default)]
pub struct History {
    records: Vec<Record>,
}

impl History {
    /// Reads a file. Ignores an incomplete last line, which a killed writer can leave.
    pub fn load(path: &Path) -> Result<Self, Error> {
        let io = |error| Error::Io { path: path.to_owned(), error };
        let mut reader = BufReader::new(File::open(path).map_err(io)?);
        let mut records = Vec::new();
        let mut text = String::new();
        for line in 1.. {
            text.clear();
            if reader.read_line(&mut text).map_err(io)? == 0 || !text.ends_with('\n') {
                break;
            }
            let record = serde_json::from_str(&text).map_err(|error| Error::Malformed {
                path: path.to_owned(),
                line,
                problem: error.to_string(),
            })?;
            records.push(record);
        }
        Ok(Self::new(records))
    }

    /// Sorts by time. Records with equal times keep their order.
    pub fn new(mut records: Vec<Record>) -> Self {
        records.sort_by_key(|record| record.at_us);
        Self { records }
    }

    /// In order of time.
    pub fn records(&self) -> &[Record] {
        &self.records
    }

    /// The records about each package, in order of time.
    pub fn packages(&self) -> BTreeMap<&Key, Vec<&Record>> {
        let mut packages: BTreeMap<&Key, Vec<&Record>> = BTreeMap::new();
        for record in &self.records {
            if let Some(key) = record.event.key() {
                packages.entry(key).or_default().push(record);
            }
        }
        packages
    }

    /// The faults injected into `target`, with their times.
    pub fn faults<'a>(&'a self, target: &'a str) -> impl Iterator<Item = (u64, Fault)> + 'a {
        self.records.iter().filter_map(move |record| match &record.event {
            Event::Fault { target: hit, fault } if hit == target => Some((record.at_us, *fault)),
            _ => None,
        })
    }

    /// Packages that the cluster confirmed.
    pub fn confirmed(&self) -> BTreeSet<&Key> {
        let confirmed = |record: &'_ Record| matches!(record.event, Event::Submitted { answer, .. } if matches!(answer, Answer::Ok | Answer::Duplicate));
        self.records.iter().filter(|record| confirmed(record)).filter_map(|record| record.event.key()).collect()
    }

    /// The length and start of each gap between consecutive confirmations, in microseconds.
    pub fn confirm_gaps(&self) -> Vec<(u64, u64)> {
        let is_confirm =
            |event: &Event| matches!(event, Event::Submitted { answer: Answer::Ok | Answer::Duplicate, .. });
        let confirms: Vec<u64> =
            self.records.iter().filter(|record| is_confirm(&record.event)).map(|record| record.at_us).collect();
        confirms.windows(2).map(|pair| (pair[1] - pair[0], pair[0])).collect()
    }

    /// The deliveries of each package, in order of fences.
    pub fn deliveries(&self) -> BTreeMap<&Key, BTreeMap<u64, Vec<Delivery<'_>>>> {
        let mut deliveries: BTreeMap<&Key, BTreeMap<u64, Vec<Delivery<'_>>>> = BTreeMap::new();
        for record in &self.records {
            if let Event::Delivered { key, fence, attempt, session, runs_out_us } = &record.event {
                let delivery = Delivery {
                    at_us: record.at_us,
                    worker: &record.who,
                    session,
                    attempt: *attempt,
                    runs_out_us: *runs_out_us,
                };
                deliveries.entry(key).or_default().entry(*fence).or_default().push(delivery);
            }
        }
        deliveries
    }
}

/// One delivery of a package to a worker.
#[derive(Clone, Copy, Debug)]
pub struct Delivery<'a> {
    pub at_us: u64,
    pub worker: &'a str,
    pub session: &'a str,
    pub attempt: u32,
    /// As in [`Event::Delivered`].
    pub runs_out_us: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_are_read_back_in_order() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("history.jsonl");
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        let _in = runtime.enter();
        let client = Recorder::open(&path, "client", &Env::real()).unwrap();
        let worker = Recorder::open(&path, "worker", &Env::real()).unwrap();
        let key = Key::new("q", "1");
        client.record(Event::submit(key.clone()));
        client.record(Event::Submitted { key: key.clone(), answer: Answer::Ok, reason: String::new() });
        worker.record(Event::Delivered { key: key.clone(), fence: 7, attempt: 1, session: "s".into(), runs_out_us: 0 });
        client.fault("worker", Fault::Killed);
        let history = History::load(&path).unwrap();
        assert_eq!(history.records().len(), 4);
        assert_eq!(history.confirmed(), BTreeSet::from([&key]));
        assert_eq!(history.deliveries()[&key][&7][0].worker, "worker");
        assert_eq!(history.faults("worker").map(|(_, fault)| fault).collect::<Vec<_>>(), [Fault::Killed]);
    }

    #[test]
    fn a_torn_last_line_is_ignored_and_garbage_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("history.jsonl");
        let line = r#"{"at_us":5,"who":"c","event":"submit","queue":"q","id":"1"}"#;
        std::fs::write(&path, format!("{line}\n{}", &line[..20])).unwrap();
        assert_eq!(History::load(&path).unwrap().records().len(), 1);
        std::fs::write(&path, "rubbish\n").unwrap();
        assert!(matches!(History::load(&path), Err(Error::Malformed { line: 1, .. })));
    }

    /// The variant names of `T`, parsed from serde's error for the unknown variant `other`.
    fn names<T: serde::de::DeserializeOwned>(other: &str) -> Vec<String> {
        let Err(error) = serde_json::from_str::<T>(other) else { panic!("{other} is a known variant") };
        let error = error.to_string();
        error.split('`').skip(3).step_by(2).map(str::to_owned).collect()
    }

    #[test]
    fn the_documented_examples_cover_every_event_and_round_trip() {
        let page = include_str!("histories.md");
        let mut shown = BTreeSet::new();
        for line in page.lines().filter(|line| line.starts_with('{')) {
            let value: serde_json::Value = serde_json::from_str(line).unwrap();
            let record: Record =
                serde_json::from_value(value.clone()).unwrap_or_else(|error| panic!("{error}: {line}"));
            assert_eq!(serde_json::to_value(&record).unwrap(), value, "the example does not round-trip");
            shown.insert(value["event"].as_str().unwrap().to_owned());
        }
        let events = names::<Event>(r#"{"event":"?"}"#);
        assert_eq!(shown, events.iter().cloned().collect(), "every event needs an example");
        assert!(events.len() > 10);
        let words = [names::<Answer>(r#""?""#), names::<Settlement>(r#""?""#), names::<Verdict>(r#""?""#)];
        let others = [names::<Fault>(r#""?""#), names::<Incident>(r#""?""#), events];
        for word in words.into_iter().chain(others).flatten() {
            assert!(page.contains(&format!("`{word}`")), "tests/testkit/histories.md does not mention {word}");
        }
    }

    #[test]
    fn gaps_are_measured_between_consecutive_confirmations() {
        let confirm = |at_us| Record {
            at_us,
            who: "c".into(),
            event: Event::Submitted {
                key: Key::new("q", at_us.to_string()),
                answer: Answer::Ok,
                reason: String::new(),
            },
        };
        let history = History::new([10, 30, 20, 90].map(confirm).to_vec());
        assert_eq!(history.confirm_gaps(), [(10, 10), (10, 20), (60, 30)]);
    }
}
