//! Encodes a submitter's requests and decodes its responses.
//!
//! A package is encoded once, in the caller's task, while its fields are still in the CPU cache. It stays encoded until
//! it is confirmed. Successful results are decoded without allocating.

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
use crate::{Error, NewPackage, SubmittedRef, ids};

pub const METHOD: &str = "/wharf.v1.PackageService/SubmitStream";

/// Field numbers of `SubmitStreamRequest`, `NewPackage`, `SubmitStreamResponse` and `SubmitResult`.
const SEQ: u32 = 1;
const PACKAGES: u32 = 2;
const PAYLOAD: u32 = 4;
const RESULTS: u32 = 2;
const QUEUE: u32 = 1;
const ID: u32 = 2;

/// Encodes a `SubmitStreamRequest` into a buffer of the given initial capacity.
pub fn request<'a>(seq: u64, packages: impl Iterator<Item = &'a EncodedPackage>, capacity: usize) -> Written {
    let mut request = Written::with_capacity(capacity);
    write::number(SEQ, seq, request.fields());
    packages.for_each(|package| request.message(PACKAGES, &package.0));
    request
}

/// An encoded `NewPackage`, kept for retries.
pub struct EncodedPackage(Written);

impl EncodedPackage {
    /// Encodes the package, moving some fields out of it. Generates an id if it has none.
    pub fn new(package: &mut NewPackage, env: &Env) -> Self {
        let (queue, own_id) = (std::mem::take(&mut package.queue), std::mem::take(&mut package.id));
        let payload = std::mem::take(&mut package.payload);
        let mut minted = [0; ids::BYTES];
        let id: &str = if own_id.is_empty() { ids::mint_in(&mut minted, env) } else { &own_id };
        let rest = if has_options(package) { package.encoded_len() } else { 0 };
        let names = write::bytes_len(queue.as_bytes()) + write::bytes_len(id.as_bytes());
        let mut written = Written::with_capacity(names + rest + write::payload_capacity(&payload));
        let fields = written.fields();
        write::bytes(QUEUE, queue.as_bytes(), fields);
        write::bytes(ID, id.as_bytes(), fields);
        if rest > 0 {
            package.encode_raw(fields);
        }
        // Protobuf allows fields in any order.
        written.payload(PAYLOAD, &payload);
        Self(written)
    }

    /// The encoded size, without the field's tag and length.
    pub fn size_bytes(&self) -> usize {
        self.0.size_bytes()
    }
}

/// Whether a field besides the queue, id and payload is set. That is rare, and this is faster than `encoded_len`.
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
    /// The position of each result in `message`, including its length prefix.
    results: Vec<Range<usize>>,
}

impl Answer {
    /// The encoded results, for [`outcome`].
    pub fn results(&self) -> impl ExactSizeIterator<Item = &[u8]> {
        self.results.iter().map(move |range| &self.message[range.clone()])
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
                    // Assume that the other results have a similar size.
                    results.reserve(limits::MAX_PACKAGES_PER_SUBMIT.min(message.len() / (end - begin)));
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

/// Decodes the outcome of one package.
pub fn outcome(result: &[u8]) -> Result<SubmittedRef<'_>, Error> {
    if let Some(accepted) = accepted(result) {
        return Ok(accepted);
    }
    let result = SubmitResult::decode_length_delimited(result);
    result.map_err(|_| malformed("a result cannot be decoded")).and_then(submitted).map(SubmittedRef::from)
}

/// The fast path for a result that has only a queue and an id.
fn accepted(mut result: &[u8]) -> Option<SubmittedRef<'_>> {
    varint(&mut result)?;
    let (queue, id) = (next_text(&mut result, QUEUE)?, next_text(&mut result, ID)?);
    result.is_empty().then(|| SubmittedRef { queue: queue.into(), id: id.into(), duplicate: false })
}

/// Consumes the next field if it is the string field `field`.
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
    fn requests_decode_with_prost_also_when_resent() {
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
        let kept: Vec<_> =
            packages.iter().cloned().map(|mut package| EncodedPackage::new(&mut package, &Env::real())).collect();
        let expected = SubmitStreamRequest { seq: 9, packages, atomic: false };
        for _ in 0..2 {
            let written = request(9, kept.iter(), 0).to_vec();
            assert_eq!(written.len(), expected.encoded_len());
            assert!(SubmitStreamRequest::decode(&*written) == Ok(expected.clone()));
        }
    }

    #[test]
    fn a_missing_id_is_generated() {
        let kept = [(); 2].map(|()| EncodedPackage::new(&mut NewPackage::new("jobs", "x"), &Env::real()));
        let request = SubmitStreamRequest::decode(&*request(1, kept.iter(), 0).to_vec()).expect("it decodes");
        let [one, other] = &request.packages[..] else { panic!("two were sent: {request:?}") };
        assert!(one.id.len() == ids::BYTES && one.id != other.id, "{request:?}");
    }

    #[test]
    fn results_decode_as_with_prost() {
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
            let (read, expected) = (outcome(read).map(Submitted::from), submitted(result));
            assert_eq!(read.map_err(|error| error.code()), expected.map_err(|error| error.code()));
        }
        // A queue name that is not UTF-8, and one that extends past the end of its result.
        for broken in [&[4, 0x0A, 2, 0xFF, 0xFF][..], &[4, 0x0A, 9, b'a', b'b']] {
            assert!(outcome(broken).is_err_and(|error| error.is_unknown()), "{broken:?}");
        }
    }
}
