//! Fast protobuf encoding for high-volume messages, with the same output as prost, which writes varints byte by byte.
//! The `*_len` functions give sizes for the length prefix of a nested message, and assume field numbers below 16.

use bytes::{BufMut, Bytes};
use prost::Message;
use prost::encoding::encoded_len_varint;

/// Payloads up to this size are copied. Larger ones are shared until the message is sent.
pub const COPIED_BYTES: usize = 4 << 10;

/// An encoded message, which can refer to large payloads without copying them.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Written {
    copied: Vec<u8>,
    /// The large payloads, each with its offset in `copied`.
    shared: Vec<(usize, Bytes)>,
}

impl Written {
    #[inline]
    pub fn with_capacity(bytes: usize) -> Self {
        Self { copied: Vec::with_capacity(bytes), shared: Vec::new() }
    }

    /// Encodes a message with prost.
    pub fn of(message: &impl Message) -> Self {
        Self { copied: message.encode_to_vec(), shared: Vec::new() }
    }

    /// The buffer to which further fields are appended.
    #[inline]
    pub fn fields(&mut self) -> &mut Vec<u8> {
        &mut self.copied
    }

    /// Appends a `bytes` field, unless it is empty.
    #[inline]
    pub fn payload(&mut self, tag: u32, payload: &Bytes) {
        if payload.len() <= COPIED_BYTES {
            return bytes(tag, payload, &mut self.copied);
        }
        head(tag, payload.len(), &mut self.copied);
        self.share(payload.clone());
    }

    /// Appends raw bytes without copying them.
    pub fn share(&mut self, bytes: Bytes) {
        self.shared.push((self.copied.len(), bytes));
    }

    /// Appends a nested message.
    pub fn message(&mut self, tag: u32, message: &Self) {
        head(tag, message.size_bytes(), &mut self.copied);
        let before = self.copied.len();
        self.copied.reserve(message.copied.len());
        copy(&message.copied, &mut self.copied);
        self.shared.extend(message.shared.iter().map(|(place, bytes)| (before + place, bytes.clone())));
    }

    #[inline]
    pub fn size_bytes(&self) -> usize {
        self.copied.len() + self.shared.iter().map(|(_, bytes)| bytes.len()).sum::<usize>()
    }

    pub fn put(&self, to: &mut impl BufMut) {
        let mut from = 0;
        for (place, bytes) in &self.shared {
            to.put_slice(&self.copied[from..*place]);
            to.put_slice(bytes);
            from = *place;
        }
        copy(&self.copied[from..], to);
    }

    /// Returns the encoded message as a sequence of buffers, without copying.
    pub fn into_pieces(self) -> Vec<Bytes> {
        let (copied, mut from) = (Bytes::from(self.copied), 0);
        let mut pieces = Vec::with_capacity(2 * self.shared.len() + 1);
        for (place, bytes) in self.shared {
            pieces.extend([copied.slice(from..place), bytes]);
            from = place;
        }
        pieces.push(copied.slice(from..));
        pieces
    }

    pub fn to_vec(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.put(&mut bytes);
        bytes
    }
}

impl From<Vec<u8>> for Written {
    fn from(copied: Vec<u8>) -> Self {
        Self { copied, shared: Vec::new() }
    }
}

/// Copies in chunks that are too small for glibc to use `rep movsb`. On AMD Zen 3, that is ten times slower if the
/// destination's page offset is slightly above the source's, as it is for a message after its header.
fn copy(bytes: &[u8], to: &mut impl BufMut) {
    bytes.chunks(2 << 10).for_each(|piece| to.put_slice(piece));
}

/// Writes the tag and length of a length-delimited field.
#[inline(always)]
pub fn head(tag: u32, len: usize, to: &mut Vec<u8>) {
    keyed(tag << 3 | 2, len as u64, to);
}

/// Writes a string or `bytes` field, unless it is empty.
#[inline(always)]
pub fn bytes(tag: u32, value: &[u8], to: &mut Vec<u8>) {
    if !value.is_empty() {
        head(tag, value.len(), to);
        to.extend_from_slice(value);
    }
}

/// The size that [`bytes`] writes.
#[inline]
pub fn bytes_len(value: &[u8]) -> usize {
    if value.is_empty() { 0 } else { message_len(value.len()) }
}

/// The size of a nested message of length `len`, including its [`head`].
#[inline]
pub fn message_len(len: usize) -> usize {
    1 + encoded_len_varint(len as u64) + len
}

/// The buffer capacity that [`Written::payload`] needs.
#[inline]
pub fn payload_capacity(payload: &[u8]) -> usize {
    if payload.len() <= COPIED_BYTES { bytes_len(payload) } else { bytes_len(payload) - payload.len() }
}

/// Writes a varint field, unless it is 0.
#[inline(always)]
pub fn number(tag: u32, value: u64, to: &mut Vec<u8>) {
    if value != 0 {
        keyed(tag << 3, value, to);
    }
}

/// The size that [`number`] writes.
#[inline]
pub fn number_len(value: u64) -> usize {
    if value == 0 { 0 } else { 1 + encoded_len_varint(value) }
}

/// Writes a `Timestamp` or a `Duration`, which have the same encoding.
pub fn time(tag: u32, seconds: i64, nanos: i32, to: &mut Vec<u8>) {
    let (seconds, nanos) = (seconds as u64, nanos as u64);
    head(tag, number_len(seconds) + number_len(nanos), to);
    number(1, seconds, to);
    number(2, nanos, to);
}

/// Writes a key and a varint. The fast paths cover one-byte keys with values of up to two bytes, such as package
/// lengths.
#[inline(always)]
fn keyed(key: u32, value: u64, to: &mut Vec<u8>) {
    if key < 0x80 && value < 0x80 {
        to.extend_from_slice(&[key as u8, value as u8]);
    } else if key < 0x80 && value < 0x4000 {
        to.extend_from_slice(&[key as u8, value as u8 | 0x80, (value >> 7) as u8]);
    } else {
        long_keyed(key, value, to);
    }
}

/// Kept out of line, so that [`keyed`] is small enough to inline everywhere.
#[inline(never)]
fn long_keyed(key: u32, value: u64, to: &mut Vec<u8>) {
    varint(key.into(), to);
    varint(value, to);
}

/// Writes a varint without a key.
#[inline]
pub fn varint(mut value: u64, to: &mut Vec<u8>) {
    while value >= 0x80 {
        to.push(value as u8 | 0x80);
        value >>= 7;
    }
    to.push(value as u8);
}

#[cfg(test)]
mod tests {
    use prost::encoding::{message, string, uint64};
    use prost_types::Duration;

    use super::*;
    use crate::proto::v1::work_request::Request;
    use crate::proto::v1::{Completion, Done, WorkRequest};

    #[test]
    fn each_field_encodes_as_with_prost() {
        for shift in 0..64 {
            for value in [(1 << shift) - 1, 1 << shift, u64::MAX << shift] {
                let (mut written, mut expected) = (Vec::new(), Vec::new());
                number(15, value, &mut written);
                assert_eq!(written.len(), number_len(value));
                if value != 0 {
                    uint64::encode(15, &value, &mut expected);
                }
                let span = Duration { seconds: value as i64, nanos: value as i32 };
                time(3000, span.seconds, span.nanos, &mut written);
                message::encode(3000, &span, &mut expected);
                assert_eq!(written, expected, "{value}");
            }
        }
        for len in [1, 127, 128, 16_383, 16_384] {
            let (mut written, mut expected, text) = (Vec::new(), Vec::new(), "x".repeat(len));
            bytes(2, text.as_bytes(), &mut written);
            string::encode(2, &text, &mut expected);
            assert_eq!((written.len(), &written), (bytes_len(text.as_bytes()), &expected));
        }
    }

    /// Uses results on both sides of `COPIED_BYTES`, each followed by another field.
    #[test]
    fn shared_payloads_are_sent_at_their_offsets() {
        let results = [0, 1, COPIED_BYTES, COPIED_BYTES + 1, 70_000].map(|size| Bytes::from(vec![7; size]));
        let mut done = Written::default();
        for result in &results {
            let mut alone = Written::default();
            alone.payload(4, result);
            assert_eq!(alone.fields().len(), payload_capacity(result));
            head(1, bytes_len(result) + bytes_len(b"a/b"), done.fields());
            done.payload(4, result);
            bytes(5, b"a/b", done.fields());
        }
        let mut request = Written::default();
        number(1, 300, request.fields());
        request.message(3, &done);

        let completion = |result| Completion { result, result_content_type: "a/b".into(), ..Default::default() };
        let done = Done { completions: results.map(completion).into() };
        let expected = WorkRequest { received_fence: 300, request: Some(Request::Done(done)) };
        for written in [request, Written::of(&expected)] {
            assert_eq!(written.size_bytes(), expected.encoded_len());
            assert!(written.to_vec() == expected.encode_to_vec());
        }
    }
}
