//! How messages are written and read: as ever, but for requests that hold more than anybody may send, and those that hold
//! much (`read`).
//!
//! An empty package takes two bytes of a message and hundreds once it is read. So a request of a few megabytes would become
//! gigabytes before anybody sees how many there are in it: they are counted first, without reading them.

use std::any::TypeId;
use std::marker::PhantomData;

use bytes::{Buf, BufMut, Bytes};
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use prost::{DecodeError, Message};
use tonic::Status;
use tonic::codec::{DecodeBuf, Decoder, EncodeBuf, Encoder};

use super::{read, v1};
use crate::types::limits;

/// What a request is refused with that holds more; `api::request::oversize` gives it its reason.
pub const TOO_MANY: &str = "the message has too many items";
/// The same for one that is longer than any may be, in the words of tonic.
pub const TOO_LONG: &str = "decoded message length too large";
/// How the error for an undecodable message begins, in the words of prost.
pub const MALFORMED: &str = "failed to decode Protobuf message";

/// What generated clients and services speak (`build.rs`).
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
    type Encoder = Fitting<T>;
    type Decoder = Counting<U>;

    fn encoder(&mut self) -> Self::Encoder {
        Fitting(PhantomData)
    }

    fn decoder(&mut self) -> Self::Decoder {
        Counting(PhantomData)
    }
}

/// Makes room for a message before it is written: a buffer that grew with it would copy it again and again.
#[derive(Default)]
pub struct Fitting<T>(PhantomData<fn(T)>);

impl<T: Message> Encoder for Fitting<T> {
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

/// Counts what may be much, and reads it then.
pub struct Counting<U>(PhantomData<fn() -> U>);

impl<U: Message + Default + 'static> Decoder for Counting<U> {
    type Item = U;
    type Error = Status;

    fn decode(&mut self, message: &mut DecodeBuf<'_>) -> Result<Option<U>, Status> {
        counted(message.copy_to_bytes(message.remaining())).map(Some)
    }
}

/// Reads a whole message, unless it holds too many.
pub fn counted<U: Message + Default + 'static>(whole: Bytes) -> Result<U, Status> {
    let mut room = limits::MAX_ITEMS_A_MESSAGE;
    // Each takes two bytes or more: an ordinary message is too short for so many.
    if whole.len() > 2 * room
        && let Some(shape) = Shape::of::<U>()
    {
        shape.count(&whole, &mut room)?;
    }
    super::filter::refuse_unknown_fields::<U>(&whole)?;
    read::message(&whole).map_or_else(|| U::decode(whole).map_err(malformed), Ok)
}

/// The fields of a message that hold what is counted, by number, each with what it may hold in turn.
struct Shape(&'static [(u32, Shape)]);

const ITEM: Shape = Shape(&[]);
const ITEMS: Shape = Shape(&[(1, ITEM)]);
/// With its children.
const COMPLETION: Shape = Shape(&[(6, ITEM)]);

static SUBMIT: Shape = ITEMS;
static SUBMIT_STREAM: Shape = Shape(&[(2, ITEM)]);
static COMPLETE: Shape = Shape(&[(1, COMPLETION)]);
static TOPOLOGY: Shape = Shape(&[(1, Shape(&[(1, ITEM), (2, ITEM), (3, ITEM)]))]);
/// A Hello with what is held, and settlements.
static WORK: Shape =
    Shape(&[(2, Shape(&[(9, ITEM)])), (3, Shape(&[(1, COMPLETION)])), (4, ITEMS), (5, ITEMS), (6, ITEMS)]);

impl Shape {
    /// That of a request which may hold many.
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

    /// Takes what a message holds from the room that there is.
    fn count(&self, mut message: &[u8], room: &mut usize) -> Result<(), Status> {
        while !message.is_empty() {
            let (number, wire_type) = decode_key(&mut message).map_err(malformed)?;
            let field = self.0.iter().find(|(known, _)| *known == number && wire_type == WireType::LengthDelimited);
            let Some((_, shape)) = field else {
                skip_field(wire_type, number, &mut message, DecodeContext::default()).map_err(malformed)?;
                continue;
            };
            *room = room.checked_sub(1).ok_or_else(|| Status::out_of_range(TOO_MANY))?;
            let len = decode_varint(&mut message).map_err(malformed)?;
            // One that ends behind its message would be read all the same, and only then refused.
            let Some((inner, rest)) = message.split_at_checked(usize::try_from(len).unwrap_or(usize::MAX)) else {
                return Err(Status::internal(format!("{MALFORMED}: a field is longer than its message")));
            };
            if !shape.0.is_empty() {
                shape.count(inner, room)?;
            }
            message = rest;
        }
        Ok(())
    }
}

/// As it is told where messages are read.
pub fn malformed(error: DecodeError) -> Status {
    Status::internal(error.to_string())
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;
    use crate::proto::v1::work_request::Request;

    const MOST: usize = limits::MAX_ITEMS_A_MESSAGE;

    fn count<U: Message + 'static>(request: &U) -> Result<usize, Code> {
        let mut room = MOST;
        let shape = Shape::of::<U>().expect("it may hold many");
        shape.count(&request.encode_to_vec(), &mut room).map_err(|status| status.code())?;
        Ok(MOST - room)
    }

    #[test]
    fn all_that_may_be_many_is_counted() {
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
        let topology =
            Some(v1::Topology { queues, routes, alerts: vec![v1::Alert::default(); 7], schedules: Vec::new() });
        assert_eq!(count(&v1::ApplyTopologyRequest { topology, prune: true, ..Default::default() }), Ok(22));
    }

    #[test]
    fn more_than_are_read_are_refused() {
        let submit = |count| v1::SubmitRequest { packages: vec![v1::NewPackage::default(); count], atomic: false };
        assert_eq!(count(&submit(MOST)), Ok(MOST));
        assert_eq!(count(&submit(MOST + 1)), Err(Code::OutOfRange));
    }

    /// A message that claims to be shorter than what it holds hides nothing.
    #[test]
    fn what_ends_behind_its_message_is_refused() {
        // `done` of one byte, which is the key of a completion; its length and its children follow.
        for bytes in [&[0x1A, 1, 0x0A, 4, 0x32, 0, 0x32, 0][..], &[0x1A, 2, 0x0A, 4, 0x32, 0, 0x32, 0]] {
            assert_eq!(WORK.count(bytes, &mut 9).map_err(|status| status.code()), Err(Code::Internal), "{bytes:?}");
        }
    }
}
