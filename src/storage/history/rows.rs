//! History's rows and their keys. Rows are JSON, apart from payloads and logs (`details`). Fields are only ever added, so old rows stay readable.
//!
//! ```text
//! p queue\0 len(id) id create_revision fence   a finished package
//! a queue\0 len(id) id create_revision fence   an attempt (an ended lease)
//! l queue\0 fence                              the log of an attempt, which is deleted with it
//! d queue\0 create_revision !revision          a payload; the latest comes first
//! t queue\0 finish_time revision               index by finish time -> a `p` key
//! h queue\0 tier time number key               the order in which a queue's rows are deleted (`entry`)
//! x from_revision                              a gap
//! m name                                       a counter
//! ```

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use wharf_base::types::Wall;

use super::details::{Log, Omission, Payload, StoredPayload};
use super::{Cursor, Error};

/// Keeps the index entry of a payload apart from that of a package that finished at the same revision.
pub const PAYLOAD_BIT: u64 = 1 << 63;

/// A package as it was when it finished.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Finished {
    pub queue: String,
    pub id: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub kind: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub content_type: String,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub group_key: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub unique_key: String,
    pub priority: u32,
    pub max_attempts: u32,
    pub attempts: u32,
    /// The API's `State` number.
    pub state: u32,
    pub fence: u64,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub worker: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub not_before_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expire_ms: Option<u64>,
    pub create_ms: u64,
    pub finish_ms: u64,
    pub create_revision: u64,
    pub revision: u64,
    #[serde(skip_serializing_if = "Vec::is_empty", serialize_with = "to_base64", deserialize_with = "from_base64")]
    pub result: Vec<u8>,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub result_content_type: String,
    /// The result was too large to be kept here.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub result_left_out: bool,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub moved_to: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failure: Option<Failure>,
    /// None in the rows of release 0.5.0 and earlier.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub options: Option<Options>,
}

/// The rest of what a package was submitted with.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Options {
    /// Its own limit, as against that of its queue.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_attempts: Option<u32>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub unique_per_kind: bool,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub reply_to: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub forward_to: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub batch: String,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_inputs: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_delayed: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Failure {
    /// The API's `Cause` number.
    pub cause: u32,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub message: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub code: String,
    pub time_ms: u64,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub worker: String,
}

/// An ended lease of a package.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Attempt {
    pub queue: String,
    pub id: String,
    pub create_revision: u64,
    pub fence: u64,
    pub worker: String,
    pub session: String,
    /// `None` if this node did not record the start of the lease.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub begin_ms: Option<u64>,
    pub end_ms: u64,
    /// The package's state afterwards, as the API's `State` number.
    pub state: u32,
    /// The API's `Cause` number, or 0 for a completion or a cancellation.
    pub cause: u32,
    /// The number that its handler saw.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub number: Option<u32>,
    /// Whether it counted against `max_attempts`.
    pub charged: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failure: Option<Failure>,
    /// The handler's duration, if the worker reported it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub run_micros: Option<u64>,
    /// Why it has no log, although its queue had `history_details`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub log_omission: Option<Omission>,
}

/// An inclusive range of revisions that were not recorded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Gap {
    pub from: u64,
    pub to: u64,
    /// When it was noticed.
    pub time_ms: u64,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Row {
    Finished(Box<Finished>),
    Attempt(Box<Attempt>),
    Payload(Box<Payload>),
    Log(Box<Log>),
    Gap(Gap),
}

impl Row {
    pub fn key(&self) -> Vec<u8> {
        match self {
            Row::Finished(row) => Key::finished(&row.queue, &row.id, row.create_revision, row.fence),
            Row::Attempt(row) => Key::row(b'a', &row.queue, &row.id, row.create_revision, row.fence),
            Row::Payload(row) => Key::payload(&row.queue, row.create_revision, row.revision),
            Row::Log(row) => Key::log(row.queue.as_bytes(), row.fence.to_be_bytes()),
            Row::Gap(gap) => [&b"x"[..], &gap.from.to_be_bytes()].concat(),
        }
    }

    /// A payload's time is not in its key or value, and reads as 0.
    pub(super) fn parse(key: &[u8], value: &[u8]) -> Result<Self, Error> {
        let queue = || String::from_utf8_lossy(Key::queue(key)).into_owned();
        let last = Key::last_number(key).unwrap_or(0);
        Ok(match key.first() {
            Some(b'p') => Row::Finished(Box::new(parse(value)?)),
            Some(b'a') => Row::Attempt(Box::new(parse(value)?)),
            Some(b'l') => Row::Log(Box::new(Log::from_bytes(&queue(), last, value)?)),
            Some(b'd') => {
                let StoredPayload { content_type, bytes } = StoredPayload::parse(value)?;
                Row::Payload(Box::new(Payload {
                    queue: queue(),
                    create_revision: Key::create_revision_of(key).unwrap_or(0),
                    revision: !last,
                    time_ms: 0,
                    content_type: String::from_utf8_lossy(content_type).into_owned(),
                    bytes: bytes.map(<[u8]>::to_vec),
                }))
            }
            _ => Row::Gap(parse(value)?),
        })
    }

    pub fn to_bytes(&self) -> Vec<u8> {
        let bytes = match self {
            Row::Finished(row) => serde_json::to_vec(row),
            Row::Attempt(row) => serde_json::to_vec(row),
            Row::Payload(row) => return row.to_bytes(),
            Row::Log(row) => return row.to_bytes(),
            Row::Gap(row) => serde_json::to_vec(row),
        };
        bytes.expect("rows are plain data with text as keys")
    }
}

fn parse<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Error> {
    serde_json::from_slice(bytes).map_err(|error| Error::Damaged(format!("an unreadable row: {error}")))
}

impl Finished {
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, Error> {
        parse(bytes)
    }

    pub fn place(&self) -> Cursor {
        Cursor { finish: Wall(self.finish_ms), revision: self.revision }
    }
}

impl Attempt {
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, Error> {
        parse(bytes)
    }
}

impl Gap {
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, Error> {
        parse(bytes)
    }
}

pub struct Key;

impl Key {
    pub fn meta(name: impl AsRef<[u8]>) -> Vec<u8> {
        [b"m", name.as_ref()].concat()
    }

    pub fn finished(queue: &str, id: &str, create_revision: u64, fence: u64) -> Vec<u8> {
        Self::row(b'p', queue, id, create_revision, fence)
    }

    fn row(kind: u8, queue: &str, id: &str, create_revision: u64, fence: u64) -> Vec<u8> {
        let mut key = Self::package(kind, queue, id);
        key.extend(create_revision.to_be_bytes());
        key.extend(fence.to_be_bytes());
        key
    }

    fn package(kind: u8, queue: &str, id: &str) -> Vec<u8> {
        // The length prefix keeps one id's keys from matching a longer id that starts with it.
        [&[kind][..], queue.as_bytes(), &[0], &(id.len() as u32).to_be_bytes(), id.as_bytes()].concat()
    }

    fn payload(queue: &str, create_revision: u64, revision: u64) -> Vec<u8> {
        [b"d", queue.as_bytes(), &[0], &create_revision.to_be_bytes(), &(!revision).to_be_bytes()].concat()
    }

    pub fn log(queue: &[u8], fence: [u8; 8]) -> Vec<u8> {
        [b"l", queue, &[0], &fence].concat()
    }

    /// The key of the log that belongs to a row, if that is an attempt.
    pub fn log_of(row: &[u8]) -> Option<Vec<u8>> {
        (row.first() == Some(&b'a')).then(|| Some(Self::log(Self::queue(row), *row.last_chunk()?)))?
    }

    /// A row's queue. It is empty for a gap.
    pub fn queue(row: &[u8]) -> &[u8] {
        let name = row.split_first().filter(|(kind, _)| **kind != b'x').map_or(&[][..], |(_, rest)| rest);
        name.split(|byte| *byte == 0).next().unwrap_or_default()
    }

    /// Parses the `create_revision` in the key of a finished package, an attempt or a payload.
    pub fn create_revision_of(row: &[u8]) -> Option<u64> {
        let (rest, _fence) = row.split_last_chunk::<8>()?;
        Some(u64::from_be_bytes(*rest.last_chunk()?))
    }

    pub fn is_finished(key: &[u8]) -> bool {
        key.first() == Some(&b'p')
    }

    pub fn is_payload(key: &[u8]) -> bool {
        key.first() == Some(&b'd')
    }

    pub fn is_log(key: &[u8]) -> bool {
        key.first() == Some(&b'l')
    }

    /// Whether it is the key of a [`Row`], and not of an index or a counter.
    pub fn is_row(key: &[u8]) -> bool {
        matches!(key.first(), Some(b'p' | b'a' | b'l' | b'd' | b'x'))
    }

    /// The fence in the key of an attempt or a log.
    pub fn last_number(row: &[u8]) -> Option<u64> {
        Some(u64::from_be_bytes(*row.last_chunk()?))
    }

    pub fn time(queue: &[u8], cursor: Cursor) -> Vec<u8> {
        [b"t", queue, &[0], &cursor.finish.0.to_be_bytes(), &cursor.revision.to_be_bytes()].concat()
    }

    /// The prefix of a queue's `h` keys.
    pub fn order(queue: &[u8]) -> Vec<u8> {
        [b"h", queue, &[0]].concat()
    }

    /// Parses the time and revision at the end of an index key.
    pub fn cursor_of(index: &[u8]) -> Option<Cursor> {
        let (rest, revision) = index.split_last_chunk::<8>()?;
        let (_, finish) = rest.split_last_chunk::<8>()?;
        Some(Cursor { finish: Wall(u64::from_be_bytes(*finish)), revision: u64::from_be_bytes(*revision) })
    }
}

/// A half-open range of keys.
#[derive(Clone, Debug)]
pub struct Bounds {
    pub from: Vec<u8>,
    pub to: Vec<u8>,
}

impl Bounds {
    pub fn prefix(prefix: Vec<u8>) -> Self {
        let mut to = prefix.clone();
        // Prefixes start with a letter, so there is always a successor.
        while let Some(last) = to.pop() {
            if last < u8::MAX {
                to.push(last + 1);
                break;
            }
        }
        Self { from: prefix, to }
    }

    /// The smallest key after this one.
    pub fn successor(key: &[u8]) -> Vec<u8> {
        [key, &[0]].concat()
    }

    /// Where `Source::scan_kinds` begins.
    pub fn first_of(kinds: &[u8]) -> Vec<u8> {
        kinds[..1].to_vec()
    }

    pub fn everything() -> Self {
        Self { from: Vec::new(), to: vec![u8::MAX] }
    }

    /// The payloads that a package had up to a revision, latest first.
    pub fn payloads(queue: &str, create_revision: u64, revision: u64) -> Self {
        Self { from: Key::payload(queue, create_revision, revision), to: Key::payload(queue, create_revision, 0) }
    }

    pub fn gaps() -> Self {
        Self::prefix(b"x".to_vec())
    }

    /// The finished packages with this id that were created up to a revision.
    pub fn package(queue: &str, id: &str, create_revision: u64) -> Self {
        Self { from: Key::package(b'p', queue, id), to: Key::finished(queue, id, create_revision, u64::MAX) }
    }

    /// Leases of a package up to the one with this fence.
    pub fn attempts(queue: &str, id: &str, create_revision: u64, fence: u64) -> Self {
        let key = |fence| Key::row(b'a', queue, id, create_revision, fence);
        let mut to = key(fence);
        to.push(0);
        Self { from: key(0), to }
    }

    /// The packages that finished at or after `since`, and before `before`.
    pub fn by_time(queue: &str, since: Wall, before: Cursor) -> Self {
        let from = Key::time(queue.as_bytes(), Cursor { finish: since, revision: 0 });
        let to = Key::time(queue.as_bytes(), before);
        // An inverted range becomes an empty one.
        if from <= to { Self { from, to } } else { Self { from: to.clone(), to } }
    }
}

fn to_base64<S: Serializer>(bytes: &[u8], to: S) -> Result<S::Ok, S::Error> {
    to.serialize_str(&STANDARD.encode(bytes))
}

fn from_base64<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<u8>, D::Error> {
    let text = String::deserialize(from)?;
    STANDARD.decode(text).map_err(serde::de::Error::custom)
}
