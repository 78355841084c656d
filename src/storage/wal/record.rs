//! Encodes and decodes the log's records.
//!
//! ```text
//! crc32c u32 | length u32 | flush u64 | type u8 | flags u8 | 0 u16 | payload, zeros up to 8 bytes
//! ```
//!
//! Integers are little endian. The checksum is seeded with the segment's number and the log's incarnation, and covers the rest of
//! the header and the payload. So a record from another segment or an older log, or with a corrupt length, fails it. All records
//! of one write share a flush number, and a flag marks the last one. An all-zero header means that nothing was written.
//!
//! Flush numbers start from a secret. So a client's payload, which can remain after the end of the log in a recycled segment,
//! cannot pass for a record.

use bytes::Bytes;
use wharf_base::types::mutant::{self, Mutant};
use wharf_base::types::pages::Pages;

use crate::disk::PAGE_BYTES;
use crate::log::{Entry, Kind, LogId, Vote};

pub const HEADER_BYTES: usize = 20;
/// Records begin at multiples of this.
pub const ALIGN: usize = 8;
/// The format version that this release writes.
pub const FORMAT: u32 = 1;
/// There is one Raft group so far.
pub const SHARD: u32 = 0;

const LAST_OF_FLUSH: u8 = 1;
const ENTRY_HEAD_BYTES: usize = 16;

/// A record's type. The numbers are stored on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Type {
    State = 1,
    Blank = 2,
    Normal = 3,
    Membership = 4,
    Vote = 5,
    Committed = 6,
    Truncate = 7,
    Purge = 8,
    /// Ends a flush whose tail was torn and dropped.
    Close = 9,
}

impl Type {
    fn of(number: u8) -> Option<Self> {
        use Type::*;
        [State, Blank, Normal, Membership, Vote, Committed, Truncate, Purge, Close]
            .into_iter()
            .find(|known| *known as u8 == number)
    }

    fn of_kind(kind: Kind) -> Self {
        match kind {
            Kind::Blank => Type::Blank,
            Kind::Normal => Type::Normal,
            Kind::Membership => Type::Membership,
        }
    }
}

/// The first record of each segment. It summarizes all earlier records, so that earlier segments can be deleted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct State {
    pub incarnation: u64,
    pub vote: Option<Vote>,
    pub committed: Option<LogId>,
    pub purged: Option<LogId>,
    /// The last entry before this segment.
    pub last: Option<LogId>,
    /// The size with which the file was created, to detect truncation. 0 in logs from before this field existed.
    pub size_bytes: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Body<'a> {
    State(State),
    /// A state record in an unknown format version.
    NewerState(u32),
    Entry {
        id: LogId,
        kind: Kind,
        payload: &'a [u8],
    },
    Vote(Vote),
    Committed(Option<LogId>),
    Truncate(Option<LogId>),
    Purge(LogId),
    Close,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Found<'a> {
    pub flush: u64,
    pub last_of_flush: bool,
    /// Its size in the file, including padding.
    pub size: usize,
    pub body: Body<'a>,
}

/// The size on disk of a record with a payload of this length.
pub fn size_of(payload: usize) -> usize {
    (HEADER_BYTES + payload).next_multiple_of(ALIGN)
}

/// The size on disk that the record at the start of `bytes` claims to have.
pub fn claimed_size(bytes: &[u8]) -> Option<usize> {
    Some(size_of(u32_at(bytes.get(..HEADER_BYTES)?, 4) as usize))
}

pub fn size_of_entry(entry: &Entry) -> usize {
    size_of(ENTRY_HEAD_BYTES + entry.payload.len())
}

/// The maximum size of any record other than an entry.
pub const MAX_SMALL_BYTES: usize = 160;

/// The checksum's initial value, which binds records to one segment of one log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Seed(u32);

impl Seed {
    pub fn new(segment: u64, incarnation: u64) -> Self {
        Self(crc32c::crc32c_append(crc32c::crc32c(&segment.to_le_bytes()), &incarnation.to_le_bytes()))
    }
}

/// Builds the bytes of one flush. The buffer is reused from flush to flush.
pub struct Encoder {
    bytes: Pages,
    /// The length of the buffer's prefix that earlier flushes wrote to the same page.
    before: usize,
    seed: Seed,
    flush: u64,
    /// The last record's range. Its checksum is computed once it is known whether the record ends the flush.
    open: Option<(usize, usize)>,
}

impl Encoder {
    pub fn new(seed: Seed, flush: u64) -> Self {
        Self::in_page(seed, flush, &[])
    }

    /// Continues in a page that already starts with `before`.
    pub fn in_page(seed: Seed, flush: u64, before: &[u8]) -> Self {
        let mut bytes = Pages::default();
        bytes.extend_from_slice(before);
        Self { bytes, before: before.len(), seed, flush, open: None }
    }

    /// Clears the buffer for a new segment.
    pub fn restart(&mut self, seed: Seed, flush: u64) {
        self.bytes.resize(0);
        (self.before, self.seed, self.flush, self.open) = (0, seed, flush, None);
    }

    /// Starts the next flush after one of `len` bytes, keeping its last partial page.
    pub fn next_flush(&mut self, len: usize, flush: u64, keep_bytes: usize) {
        let end = self.before + len;
        let page = end - end % PAGE_BYTES;
        self.bytes.copy_within(page..end, 0);
        self.bytes.resize(end - page);
        self.bytes.shrink_to(keep_bytes);
        (self.before, self.flush, self.open) = (end - page, flush, None);
    }

    pub fn len(&self) -> usize {
        self.bytes.len() - self.before
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub fn entry(&mut self, entry: &Entry) {
        self.record(Type::of_kind(entry.kind), |bytes| {
            put_id(bytes, entry.id);
            bytes.extend_from_slice(&entry.payload);
        });
    }

    pub fn state(&mut self, state: &State) {
        self.record(Type::State, |bytes| {
            bytes.extend_from_slice(&FORMAT.to_le_bytes());
            bytes.extend_from_slice(&SHARD.to_le_bytes());
            bytes.extend_from_slice(&state.incarnation.to_le_bytes());
            put_option(bytes, state.vote, put_vote);
            put_option(bytes, state.committed, put_id);
            put_option(bytes, state.purged, put_id);
            put_option(bytes, state.last, put_id);
            bytes.extend_from_slice(&state.size_bytes.to_le_bytes());
        });
    }

    pub fn vote(&mut self, vote: Vote) {
        self.record(Type::Vote, |bytes| put_vote(bytes, vote));
    }

    pub fn committed(&mut self, committed: Option<LogId>) {
        self.record(Type::Committed, |bytes| put_option(bytes, committed, put_id));
    }

    pub fn truncate(&mut self, last: Option<LogId>) {
        self.record(Type::Truncate, |bytes| put_option(bytes, last, put_id));
    }

    pub fn purge(&mut self, upto: LogId) {
        self.record(Type::Purge, |bytes| put_id(bytes, upto));
    }

    pub fn close(&mut self) {
        self.record(Type::Close, |_| {});
    }

    /// Marks the end of the flush, and returns its bytes.
    pub fn finish(&mut self) -> &[u8] {
        self.seal(LAST_OF_FLUSH);
        &self.bytes
    }

    /// Like [`Self::finish`] for a flush at `offset`, but returns whole pages and their file offset. The first page starts with
    /// the bytes of earlier flushes, and the last is padded with zeros, up to `capacity` at most. The disk writes whole pages
    /// anyway, and this avoids reading a page in order to change part of it.
    pub fn finish_pages(&mut self, offset: u64, capacity: u64) -> (&[u8], u64) {
        self.seal(LAST_OF_FLUSH);
        let begin = offset - self.before as u64;
        let end = (begin + self.bytes.len() as u64).next_multiple_of(PAGE_BYTES as u64).min(capacity);
        self.bytes.resize((end - begin) as usize);
        (&self.bytes, begin)
    }

    fn record(&mut self, kind: Type, payload: impl FnOnce(&mut Pages)) {
        self.seal(0);
        let start = self.bytes.len();
        self.bytes.extend_from_slice(&[0; 8]);
        self.bytes.extend_from_slice(&self.flush.to_le_bytes());
        self.bytes.extend_from_slice(&[kind as u8, 0, 0, 0]);
        payload(&mut self.bytes);
        let end = self.bytes.len();
        let length = (end - start - HEADER_BYTES) as u32;
        self.bytes[start + 4..start + 8].copy_from_slice(&length.to_le_bytes());
        self.bytes.resize(end.next_multiple_of(ALIGN));
        self.open = Some((start, end));
    }

    fn seal(&mut self, flags: u8) {
        if let Some((start, end)) = self.open.take() {
            self.bytes[start + 17] = flags;
            let crc = crc32c::crc32c_append(self.seed.0, &self.bytes[start + 4..end]);
            self.bytes[start..start + 4].copy_from_slice(&crc.to_le_bytes());
        }
    }
}

/// Reads the record at the start of `bytes`. The error describes the corruption.
pub fn read(bytes: &[u8], seed: Seed) -> Result<Found<'_>, &'static str> {
    decode(bytes, Some(seed))
}

pub fn read_unchecked(bytes: &[u8]) -> Option<Found<'_>> {
    decode(bytes, None).ok()
}

fn decode(bytes: &[u8], seed: Option<Seed>) -> Result<Found<'_>, &'static str> {
    let header = bytes.get(..HEADER_BYTES).ok_or("the file ends inside a record")?;
    let length = u32_at(header, 4) as usize;
    let kind = Type::of(header[16]).ok_or("no record begins here")?;
    if header[17] & !LAST_OF_FLUSH != 0 || header[18] != 0 || header[19] != 0 {
        return Err("no record begins here");
    }
    let end = HEADER_BYTES + length;
    let checked = bytes.get(4..end).ok_or("the record is longer than its file")?;
    if seed.is_some_and(|seed| crc32c::crc32c_append(seed.0, checked) != u32_at(header, 0))
        && !mutant::is(Mutant::BelieveAnyRecord)
    {
        return Err("the record fails its checksum");
    }
    let body = body(kind, &bytes[HEADER_BYTES..end]).ok_or("the record has a valid checksum but cannot be decoded")?;
    Ok(Found { flush: u64_at(header, 8), last_of_flush: header[17] == LAST_OF_FLUSH, size: size_of(length), body })
}

/// Reads the entry at the start of `bytes`, without copying its payload.
pub fn read_entry(bytes: &Bytes, seed: Seed) -> Result<Entry, &'static str> {
    match read(bytes, seed)?.body {
        Body::Entry { id, kind, payload } => Ok(Entry { id, kind, payload: bytes.slice_ref(payload) }),
        _ => Err("the record is not a log entry"),
    }
}

/// Whether the record header at the start of `bytes` is all zeros.
pub fn is_blank(bytes: &[u8]) -> bool {
    all_zero(&bytes[..bytes.len().min(HEADER_BYTES)])
}

pub fn all_zero(bytes: &[u8]) -> bool {
    bytes.chunks(ZEROS.len()).all(|chunk| chunk == &ZEROS[..chunk.len()])
}

static ZEROS: [u8; 4096] = [0; 4096];

/// Finds the first valid record at or after `from` whose flush is later than `after`, and returns its offset and flush. Such a
/// record proves that a bad record before it had been synced. Lengths cannot be trusted here, so every aligned offset is tried.
pub fn later_flush(bytes: &[u8], from: usize, seed: Seed, after: u64) -> Option<(usize, u64)> {
    // The segment cannot hold more flushes than this, so other numbers need no checksum test.
    let later = after + 1..=after + 1 + (bytes.len() / size_of(0)) as u64;
    let offsets = (from.next_multiple_of(ALIGN)..=bytes.len().checked_sub(HEADER_BYTES)?).step_by(ALIGN);
    let mut claims = offsets.map(|at| (at, u64_at(bytes, at + 8)));
    claims.find(|(at, flush)| later.contains(flush) && read(&bytes[*at..], seed).is_ok())
}

/// Derives a new log's first flush number from its secret.
pub fn first_flush(secret: u64) -> u64 {
    SECRET_FLUSHES + secret % (1 << 63)
}

/// Whether this flush belongs to a log that was created with a secret. Older logs started at 1.
pub fn is_secret(flush: u64) -> bool {
    flush >= SECRET_FLUSHES
}

/// A log that started at 1 never reaches this number.
const SECRET_FLUSHES: u64 = 1 << 56;

fn body(kind: Type, payload: &[u8]) -> Option<Body<'_>> {
    let mut rest = payload;
    let body = match kind {
        Type::Blank | Type::Normal | Type::Membership => {
            let id = take_id(&mut rest)?;
            let kind = match kind {
                Type::Normal => Kind::Normal,
                Type::Membership => Kind::Membership,
                _ => Kind::Blank,
            };
            return Some(Body::Entry { id, kind, payload: rest });
        }
        Type::State => {
            let (format, _shard) = (take_u32(&mut rest)?, take_u32(&mut rest)?);
            if format != FORMAT {
                return Some(Body::NewerState(format));
            }
            Body::State(State {
                incarnation: take_u64(&mut rest)?,
                vote: take_option(&mut rest, take_vote)?,
                committed: take_option(&mut rest, take_id)?,
                purged: take_option(&mut rest, take_id)?,
                last: take_option(&mut rest, take_id)?,
                // Older logs do not have this field.
                size_bytes: if rest.is_empty() { 0 } else { take_u64(&mut rest)? },
            })
        }
        Type::Vote => Body::Vote(take_vote(&mut rest)?),
        Type::Committed => Body::Committed(take_option(&mut rest, take_id)?),
        Type::Truncate => Body::Truncate(take_option(&mut rest, take_id)?),
        Type::Purge => Body::Purge(take_id(&mut rest)?),
        Type::Close => Body::Close,
    };
    rest.is_empty().then_some(body)
}

fn put_id(bytes: &mut Pages, id: LogId) {
    bytes.extend_from_slice(&id.term.to_le_bytes());
    bytes.extend_from_slice(&id.index.to_le_bytes());
}

fn put_vote(bytes: &mut Pages, vote: Vote) {
    bytes.extend_from_slice(&vote.term.to_le_bytes());
    bytes.extend_from_slice(&vote.node.to_le_bytes());
    bytes.extend_from_slice(&[vote.committed.into()]);
}

fn put_option<T>(bytes: &mut Pages, value: Option<T>, put: impl FnOnce(&mut Pages, T)) {
    bytes.extend_from_slice(&[value.is_some().into()]);
    if let Some(value) = value {
        put(bytes, value);
    }
}

fn take_u8(rest: &mut &[u8]) -> Option<u8> {
    let (first, tail) = rest.split_first()?;
    *rest = tail;
    Some(*first)
}

fn take_u32(rest: &mut &[u8]) -> Option<u32> {
    let (first, tail) = rest.split_first_chunk()?;
    *rest = tail;
    Some(u32::from_le_bytes(*first))
}

fn take_u64(rest: &mut &[u8]) -> Option<u64> {
    let (first, tail) = rest.split_first_chunk()?;
    *rest = tail;
    Some(u64::from_le_bytes(*first))
}

fn take_id(rest: &mut &[u8]) -> Option<LogId> {
    Some(LogId { term: take_u64(rest)?, index: take_u64(rest)? })
}

fn take_vote(rest: &mut &[u8]) -> Option<Vote> {
    Some(Vote { term: take_u64(rest)?, node: take_u64(rest)?, committed: take_u8(rest)? == 1 })
}

/// Returns `None` if the bytes are invalid, and `Some(None)` for an absent value.
fn take_option<T>(rest: &mut &[u8], take: impl FnOnce(&mut &[u8]) -> Option<T>) -> Option<Option<T>> {
    match take_u8(rest)? {
        0 => Some(None),
        _ => take(rest).map(Some),
    }
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"))
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"))
}
