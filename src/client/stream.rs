//! Streams that carry much: what is said was written already, and what is heard is read no further than it is looked at. They are
//! opened as the generated clients open theirs.

use std::marker::PhantomData;

use bytes::{Buf, Bytes};
use http::uri::PathAndQuery;
use prost::DecodeError;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::client::Grpc;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::transport::Channel;
use tonic::{Request, Response, Status, Streaming};

use crate::proto::write::Written;
use crate::types::limits;

/// What comes over such a stream.
pub(super) trait Read: Sized + Send + Sync + 'static {
    /// Reads a whole message.
    fn read(message: Bytes) -> Result<Self, DecodeError>;
}

/// Where messages of at most `batch` packages wait for the network. Small ones leave together only if many have room.
pub(super) fn queue(batch: usize) -> (mpsc::Sender<Written>, mpsc::Receiver<Written>) {
    mpsc::channel(limits::CLIENT_STREAM_QUEUE.max(limits::MAX_JOINED_PACKAGES / batch))
}

/// Calls a method of which both sides are streams.
pub(super) async fn open<H: Read>(
    channel: Channel,
    method: &'static str,
    said: mpsc::Receiver<Written>,
) -> Result<Response<Streaming<H>>, Status> {
    let mut service = Grpc::new(channel)
        .max_decoding_message_size(limits::MAX_CLIENT_MESSAGE_BYTES)
        .max_encoding_message_size(limits::MAX_CLIENT_MESSAGE_BYTES);
    service.ready().await.map_err(|error| Status::unknown(format!("the service is not ready: {error}")))?;
    let said = Request::new(ReceiverStream::new(said));
    service.streaming(said, PathAndQuery::from_static(method), Wire::<H>(PhantomData)).await
}

struct Wire<H>(PhantomData<fn() -> H>);

impl<H: Read> Codec for Wire<H> {
    type Encode = Written;
    type Decode = H;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self(PhantomData)
    }

    fn decoder(&mut self) -> Self {
        Self(PhantomData)
    }
}

impl<H> Encoder for Wire<H> {
    type Item = Written;
    type Error = Status;

    fn encode(&mut self, message: Written, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.reserve(message.size_bytes());
        message.put(buffer);
        Ok(())
    }
}

impl<H: Read> Decoder for Wire<H> {
    type Item = H;
    type Error = Status;

    fn decode(&mut self, message: &mut DecodeBuf<'_>) -> Result<Option<H>, Status> {
        let whole = message.copy_to_bytes(message.remaining());
        H::read(whole).map(Some).map_err(|error| Status::internal(error.to_string()))
    }
}
