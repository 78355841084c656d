//! What a submitter says and hears. A package is written once, where it is handed in, and waits for its answer as a piece of a
//! message: the parts that it was made of would have to be fetched from far away by then. Of an answer no more is read than it
//! tells.

use std::ops::Range;

use bytes::Bytes;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use prost::{DecodeError, Message};
use tonic::Status;
use wharf_base::env::Env;
use wharf_base::proto::codec;
use wharf_base::proto::incoming::{Pieces, Read};
use wharf_base::proto::read::{utf8, varint};
use wharf_base::proto::v1::SubmitResult;
use wharf_base::proto::write::{self, Written};
use wharf_base::types::limits;

use crate::error::malformed;
use crate::packages::submitted;
use crate::{Error, NewPackage, Taken, ids};

pub const METHOD: &str = "/wharf.v1.PackageService/SubmitStream";

/// Fields of `SubmitStreamRequest`, `NewPackage`, `SubmitStreamResponse` and `SubmitResult`.
const SEQ: u32 = 1;
const PACKAGES: u32 = 2;
const PAYLOAD: u32 = 4;
const RESULTS: u32 = 2;
const QUEUE: u32 = 1;
const ID: u32 = 2;

/// A `SubmitStreamRequest`, written with room for so many bytes.
pub fn request<'a>(seq: u64, packages: impl Iterator<Item = &'a Kept>, room: usize) -> Written {
    let mut request = Written::with_capacity(room);
    write::number(SEQ, seq, request.fields());
    packages.for_each(|package| request.message(PACKAGES, &package.0));
    request
}

/// A package as it is sent, kept for another try.
pub struct Kept(Written);

impl Kept {
    /// Takes the package apart. One without an id gets a new one.
    pub fn new(package: &mut NewPackage, env: &Env) -> Self {
        let (queue, own_id) = (std::mem::take(&mut package.queue), std::mem::take(&mut package.id));
        let payload = std::mem::take(&mut package.payload);
        let mut minted = [0; ids::BYTES];
        let id: &str = if own_id.is_empty() { ids::mint_in(&mut minted, env) } else { &own_id };
        let rest = if has_options(package) { package.encoded_len() } else { 0 };
        let names = write::bytes_len(queue.as_bytes()) + write::bytes_len(id.as_bytes());
        let mut written = Written::with_capacity(names + rest + write::payload_room(&payload));
        let fields = written.fields();
        write::bytes(QUEUE, queue.as_bytes(), fields);
        write::bytes(ID, id.as_bytes(), fields);
        if rest > 0 {
            package.encode_raw(fields);
        }
        // Fields may stand in any order.
        written.payload(PAYLOAD, &payload);
        Self(written)
    }

    /// In a message, but for what stands before it.
    pub fn size_bytes(&self) -> usize {
        self.0.size_bytes()
    }
}

/// Whether a package says more than its names and its payload: few do, and to measure what it says takes longer.
fn has_options(package: &NewPackage) -> bool {
    let NewPackage {
        queue: _,
        id: _,
        payload: _,
        kind,
        content_type,
        labels,
        priority,
        group_key,
        schedule,
        expiry,
        max_attempts,
        reply_to,
        forward_to,
        unique_key,
        debounce,
        batch,
        detached,
        continuation,
        after,
    } = package;
    let texts = [kind, content_type, group_key, reply_to, forward_to, unique_key, batch];
    texts.iter().any(|text| !text.is_empty())
        || !labels.is_empty()
        || priority.is_some()
        || max_attempts.is_some()
        || schedule.is_some()
        || expiry.is_some()
        || debounce.is_some()
        || *detached
        || *continuation
        || !after.is_empty()
}

/// A `SubmitStreamResponse`.
pub struct Answer {
    pub seq: u64,
    message: Bytes,
    /// Where each result stands, with its length before it.
    results: Vec<Range<usize>>,
}

impl Answer {
    /// For [`became`].
    pub fn results(&self) -> impl ExactSizeIterator<Item = &[u8]> {
        self.results.iter().map(move |place| &self.message[place.clone()])
    }

    fn of(message: Bytes) -> Result<Self, DecodeError> {
        let (mut seq, mut results) = (0, Vec::new());
        let mut left = &message[..];
        while !left.is_empty() {
            let (field, wire_type) = decode_key(&mut left)?;
            if (field, wire_type) == (SEQ, WireType::Varint) {
                seq = decode_varint(&mut left)?;
                continue;
            }
            let begin = message.len() - left.len();
            skip_field(wire_type, field, &mut left, DecodeContext::default())?;
            if (field, wire_type) == (RESULTS, WireType::LengthDelimited) {
                let end = message.len() - left.len();
                if results.is_empty() {
                    // The others are about as long.
                    results.reserve(limits::MAX_PACKAGES_A_SUBMIT.min(message.len() / (end - begin)));
                }
                results.push(begin..end);
            }
        }
        Ok(Self { seq, message, results })
    }
}

impl Read for Answer {
    fn read(message: Pieces) -> Result<Self, Status> {
        Self::of(message.whole()).map_err(codec::malformed)
    }
}

/// What became of a package, by its result.
pub fn became(result: &[u8]) -> Result<Taken<'_>, Error> {
    if let Some(taken) = taken(result) {
        return Ok(taken);
    }
    let result = SubmitResult::decode_length_delimited(result);
    result.map_err(|_| malformed("a result cannot be decoded")).and_then(submitted).map(Taken::from)
}

/// Nearly always a result holds the package's names, and nothing else.
fn taken(mut result: &[u8]) -> Option<Taken<'_>> {
    varint(&mut result)?;
    let (queue, id) = (next_text(&mut result, QUEUE)?, next_text(&mut result, ID)?);
    result.is_empty().then(|| Taken { queue: queue.into(), id: id.into(), duplicate: false })
}

/// The text that comes next, if it is that of this field; then it is passed.
fn next_text<'a>(message: &mut &'a [u8], field: u32) -> Option<&'a str> {
    let key = varint(message)?;
    let len = usize::try_from(varint(message)?).ok()?;
    let (text, rest) = message.split_at_checked(len).filter(|_| key == u64::from(field << 3 | 2))?;
    *message = rest;
    utf8(text)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use wharf_base::proto::v1::{SubmitStreamRequest, SubmitStreamResponse};

    use super::super::Submitted;
    use super::*;

    #[test]
    fn a_node_reads_what_it_knows_also_when_it_is_sent_again() {
        let packages = [
            NewPackage::new("jobs", "x").with_label("size", "small"),
            NewPackage::new("mails", vec![7; 300]).with_priority(3),
            NewPackage::new("films", vec![7; 300_000]).with_kind("long"),
            NewPackage::new("jobs", "").with_priority(0).with_max_attempts(0).with_label("", ""),
            NewPackage::new("jobs", "x")
                .with_delay(Duration::ZERO)
                .with_ttl(Duration::from_millis(1))
                .with_reply_to("a"),
            NewPackage::new("jobs", "x").with_content_type("a/b"),
            NewPackage::new("jobs", "x").with_forward_to("a"),
            NewPackage::new("jobs", "x").with_max_attempts(0),
            NewPackage::new("jobs", "x").with_delay(Duration::ZERO),
            NewPackage::new("jobs", "x").with_ttl(Duration::ZERO),
            NewPackage { group_key: "a".into(), ..Default::default() },
            NewPackage::default(),
        ];
        let packages: Vec<_> = packages.into_iter().map(|package| package.with_id("a")).collect();
        let kept: Vec<_> = packages.iter().cloned().map(|mut package| Kept::new(&mut package, &Env::real())).collect();
        let known = SubmitStreamRequest { seq: 9, packages, atomic: false };
        for _ in 0..2 {
            let written = request(9, kept.iter(), 0).to_vec();
            assert_eq!(written.len(), known.encoded_len());
            assert!(SubmitStreamRequest::decode(&*written) == Ok(known.clone()));
        }
    }

    #[test]
    fn a_package_without_an_id_is_sent_with_a_new_one() {
        let kept = [(); 2].map(|()| Kept::new(&mut NewPackage::new("jobs", "x"), &Env::real()));
        let request = SubmitStreamRequest::decode(&*request(1, kept.iter(), 0).to_vec()).expect("a node can read it");
        let [one, other] = &request.packages[..] else { panic!("two were sent: {request:?}") };
        assert!(one.id.len() == ids::BYTES && one.id != other.id, "{request:?}");
    }

    #[test]
    fn a_result_is_what_it_was_told_to_be() {
        let result = |queue: &str, id: &str| SubmitResult { queue: queue.into(), id: id.into(), ..Default::default() };
        let long = "x".repeat(200);
        let error = Some(tonic_types::pb::Status { code: 5, message: "no such queue".into(), details: Vec::new() });
        let results = vec![
            result("jobs", &long),
            result("team/jobs", &long),
            result("jobs", "x"),
            result("jobs", ""),
            SubmitResult { duplicate: true, ..result("jobs", &long) },
            SubmitResult { error, ..result("jobs", &long) },
        ];
        let mut response = SubmitStreamResponse::from(results.clone());
        (response.seq, response.revision) = (300, 9);
        let answer = Answer::of(response.encode_to_vec().into()).expect("it is well formed");
        assert_eq!((answer.seq, answer.results().len()), (300, results.len()));
        for (read, result) in answer.results().zip(results) {
            let (read, known) = (became(read).map(Submitted::from), submitted(result));
            assert_eq!(read.map_err(|error| error.code()), known.map_err(|error| error.code()));
        }
        // A queue's name that is no text, and one that is longer than its result.
        for broken in [&[4, 0x0A, 2, 0xFF, 0xFF][..], &[4, 0x0A, 9, b'a', b'b']] {
            assert!(became(broken).is_err_and(|error| error.is_unknown()), "{broken:?}");
        }
    }
}
