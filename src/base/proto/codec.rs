//! The protobuf codec of the generated gRPC code. It adds a limit on items per request.
//!
//! An empty package takes two bytes on the wire and hundreds in memory, so a request of a few megabytes could decode to
//! gigabytes. Its items are therefore counted before it is decoded.

use std::any::TypeId;
use std::marker::PhantomData;

use bytes::{Buf, BufMut, Bytes};
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use prost::{DecodeError, Message};
use tonic::Status;
use tonic::codec::{DecodeBuf, Decoder, EncodeBuf, Encoder};

use super::v1;
use crate::types::limits;

/// The error for a request with too many items. `api::request::oversize` adds the reason.
pub const TOO_MANY: &str = "the message has too many items";
/// How tonic's error for an oversized message begins.
pub const TOO_LONG: &str = "decoded message length too large";
/// How prost's error for an undecodable message begins.
pub const MALFORMED: &str = "failed to decode Protobuf message";

/// The codec that `build.rs` selects for generated clients and services.
pub struct Codec<T, U>(PhantomData<fn(T) -> U>);

impl<T, U> Default for Codec<T, U> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<T, U> tonic::codec::Codec for Codec<T, U>
where
    T: Message + Send + 'static,
    U: Message + Default + Send + 'static,
{
    type Encode = T;
    type Decode = U;
    type Encoder = ReservingEncoder<T>;
    type Decoder = BoundedDecoder<U>;

    fn encoder(&mut self) -> Self::Encoder {
        ReservingEncoder(PhantomData)
    }

    fn decoder(&mut self) -> Self::Decoder {
        BoundedDecoder(PhantomData)
    }
}

/// Reserves a message's full size before encoding it, so that the buffer is not copied as it grows.
#[derive(Default)]
pub struct ReservingEncoder<T>(PhantomData<fn(T)>);

impl<T: Message> Encoder for ReservingEncoder<T> {
    type Item = T;
    type Error = Status;

    fn encode(&mut self, message: T, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.reserve(message.encoded_len());
        message.encode_raw(buffer);
        Ok(())
    }
}

/// Passes encoded messages through, so that one compiled call path serves every RPC.
#[derive(Clone, Copy)]
pub struct Raw;

impl tonic::codec::Codec for Raw {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put_slice(&message);
        Ok(())
    }
}

impl Decoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, message: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(message.copy_to_bytes(message.remaining())))
    }
}

/// Decodes with [`decode_bounded`].
pub struct BoundedDecoder<U>(PhantomData<fn() -> U>);

impl<U: Message + Default + 'static> Decoder for BoundedDecoder<U> {
    type Item = U;
    type Error = Status;

    fn decode(&mut self, message: &mut DecodeBuf<'_>) -> Result<Option<U>, Status> {
        decode_bounded(message.copy_to_bytes(message.remaining())).map(Some)
    }
}

/// Decodes a message, unless it has more than `MAX_ITEMS_PER_MESSAGE` items.
pub fn decode_bounded<U: Message + Default + 'static>(whole: Bytes) -> Result<U, Status> {
    let mut budget = limits::MAX_ITEMS_PER_MESSAGE;
    // Each item takes at least two bytes, so shorter messages need no count.
    if whole.len() > 2 * budget
        && let Some(shape) = Shape::of::<U>()
    {
        shape.count(&whole, &mut budget)?;
    }
    super::filter::refuse_unknown_fields::<U>(&whole)?;
    U::decode(whole).map_err(malformed)
}

/// The numbers of a message's fields that count as items, each with the shape of its own contents.
struct Shape(&'static [(u32, Shape)]);

const ITEM: Shape = Shape(&[]);
const ITEMS: Shape = Shape(&[(1, ITEM)]);
/// A completion and its children.
const COMPLETION: Shape = Shape(&[(6, ITEM)]);

static SUBMIT: Shape = ITEMS;
static SUBMIT_STREAM: Shape = Shape(&[(2, ITEM)]);
static COMPLETE: Shape = Shape(&[(1, COMPLETION)]);
static TOPOLOGY: Shape = Shape(&[(1, Shape(&[(1, ITEM), (2, ITEM), (3, ITEM), (4, ITEM)]))]);
/// The leases in a Hello, and each kind of settlement.
static WORK: Shape =
    Shape(&[(2, Shape(&[(9, ITEM)])), (3, Shape(&[(1, COMPLETION)])), (4, ITEMS), (5, ITEMS), (6, ITEMS)]);

impl Shape {
    /// Returns the shape of `U`, if it is a request with repeated items.
    fn of<U: 'static>() -> Option<&'static Self> {
        let known = [
            (TypeId::of::<v1::SubmitRequest>(), &SUBMIT),
            (TypeId::of::<v1::SubmitStreamRequest>(), &SUBMIT_STREAM),
            (TypeId::of::<v1::WorkRequest>(), &WORK),
            (TypeId::of::<v1::CompletePackageRequest>(), &COMPLETE),
            (TypeId::of::<v1::ApplyTopologyRequest>(), &TOPOLOGY),
            (TypeId::of::<v1::RecordStepsRequest>(), &SUBMIT),
            (TypeId::of::<v1::SuspendPackageRequest>(), &SUBMIT_STREAM),
        ];
        known.into_iter().find(|(id, _)| *id == TypeId::of::<U>()).map(|(_, shape)| shape)
    }

    /// Subtracts the message's items from `budget`, and fails if that runs out.
    fn count(&self, mut message: &[u8], budget: &mut usize) -> Result<(), Status> {
        while !message.is_empty() {
            let (number, wire_type) = decode_key(&mut message).map_err(malformed)?;
            let field = self.0.iter().find(|(known, _)| *known == number && wire_type == WireType::LengthDelimited);
            let Some((_, shape)) = field else {
                skip_field(wire_type, number, &mut message, DecodeContext::default()).map_err(malformed)?;
                continue;
            };
            *budget = budget.checked_sub(1).ok_or_else(|| Status::out_of_range(TOO_MANY))?;
            let len = decode_varint(&mut message).map_err(malformed)?;
            // prost would decode a field that overruns its message before rejecting it.
            let Some((inner, rest)) = message.split_at_checked(usize::try_from(len).unwrap_or(usize::MAX)) else {
                return Err(Status::internal(format!("{MALFORMED}: a field is longer than its message")));
            };
            if !shape.0.is_empty() {
                shape.count(inner, budget)?;
            }
            message = rest;
        }
        Ok(())
    }
}

/// Converts a decoding error to the status that tonic would return.
pub fn malformed(error: DecodeError) -> Status {
    Status::internal(error.to_string())
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;
    use crate::proto::v1::work_request::Request;

    const MAX: usize = limits::MAX_ITEMS_PER_MESSAGE;

    fn count<U: Message + 'static>(request: &U) -> Result<usize, Code> {
        let mut budget = MAX;
        let shape = Shape::of::<U>().expect("it has repeated items");
        shape.count(&request.encode_to_vec(), &mut budget).map_err(|status| status.code())?;
        Ok(MAX - budget)
    }

    #[test]
    fn every_repeated_item_is_counted() {
        let packages = || vec![v1::NewPackage { id: "a".into(), ..Default::default() }; 7];
        let held = || vec![v1::Held::default(); 7];
        assert_eq!(count(&v1::SubmitRequest { packages: packages(), atomic: true }), Ok(7));
        assert_eq!(count(&v1::SubmitStreamRequest { seq: 1, packages: packages(), atomic: true }), Ok(7));

        let completion = v1::Completion { id: "a".into(), fence: 1, children: packages(), ..Default::default() };
        assert_eq!(count(&v1::CompletePackageRequest { completion: Some(completion.clone()) }), Ok(8));
        let (failed, extensions) = (vec![v1::Failed::default(); 7], vec![v1::Extension::default(); 7]);
        for (request, items) in [
            (Request::Hello(v1::Hello { worker: "w".into(), held: held(), ..Default::default() }), 8),
            (Request::Done(v1::Done { completions: vec![completion; 2] }), 17),
            (Request::Fail(v1::Fail { failed }), 8),
            (Request::Extend(v1::Extend { extensions }), 8),
            (Request::Release(v1::Release { held: held() }), 8),
        ] {
            assert_eq!(count(&v1::WorkRequest { received_fence: 1, request: Some(request) }), Ok(items));
        }

        let (queues, routes) = (vec![v1::DeclaredQueue::default(); 7], vec![v1::Route::default(); 7]);
        let (alerts, schedules) = (vec![v1::Alert::default(); 7], vec![v1::Schedule::default(); 7]);
        let topology = Some(v1::Topology { queues, routes, alerts, schedules });
        assert_eq!(count(&v1::ApplyTopologyRequest { topology, prune: true, ..Default::default() }), Ok(29));
    }

    #[test]
    fn too_many_items_are_rejected() {
        let submit = |count| v1::SubmitRequest { packages: vec![v1::NewPackage::default(); count], atomic: false };
        assert_eq!(count(&submit(MAX)), Ok(MAX));
        assert_eq!(count(&submit(MAX + 1)), Err(Code::OutOfRange));
    }

    /// A message cannot hide items by understating its length.
    #[test]
    fn a_field_that_overruns_its_message_is_rejected() {
        // A `done` of one byte, the key of a completion. The completion's length and children follow outside it.
        for bytes in [&[0x1A, 1, 0x0A, 4, 0x32, 0, 0x32, 0][..], &[0x1A, 2, 0x0A, 4, 0x32, 0, 0x32, 0]] {
            assert_eq!(WORK.count(bytes, &mut 9).map_err(|status| status.code()), Err(Code::Internal), "{bytes:?}");
        }
    }
}
