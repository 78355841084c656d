//! Sends the requests of a high-volume bidirectional stream. tonic makes the call, but would copy each request into its
//! own buffer, so requests are framed here ([gRPC over HTTP/2], "Length-Prefixed-Message"). Responses are read as
//! [`Incoming`].
//!
//! A large buffer is sent uncopied in its own frame, so that the receiver need not copy it either.
//!
//! Invariants: the bytes are the same as with tonic. Messages that are ready together are sent together, and none is
//! delayed.
//!
//! [gRPC over HTTP/2]: https://github.com/grpc/grpc/blob/master/doc/PROTOCOL-HTTP2.md

use std::collections::VecDeque;
use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::{BufMut, Bytes, BytesMut};
use futures::stream::{self, Fuse, Stream, StreamExt};
use http::uri::PathAndQuery;
use http_body_util::StreamBody;
use hyper::body::Frame;
use tonic::body::Body;
use tonic::client::Grpc;
use tonic::{Request, Response, Status, transport};
use tower::{Service, ServiceExt};

use super::codec::Codec;
use super::direct::DetachedBody;
use super::incoming::{Incoming, Read};
use super::write::Written;

/// A frame of this size justifies a separate write to the socket.
pub const LARGE_BYTES: usize = 32 << 10;
/// The gRPC message prefix: a compression flag and a 32-bit length.
pub(super) const PREFIX_BYTES: usize = 5;

/// Calls a bidirectional streaming RPC. `max_bytes` limits each response; the server limits the requests.
pub async fn call<A: Read>(
    channel: impl Service<http::Request<Body>, Response = http::Response<Body>, Error = transport::Error>,
    method: &'static str,
    requests: impl Stream<Item = Written> + Send + Unpin + 'static,
    max_bytes: usize,
) -> Result<Response<Incoming<A>>, Status> {
    let frames = Frames::new(requests).map(|data| Ok::<_, Infallible>(Frame::data(data)));
    let mut body = Some(Body::new(StreamBody::new(frames)));
    let channel = channel.map_request(move |head: http::Request<Body>| head.map(|_| body.take().unwrap_or_default()));
    let mut service = Grpc::new(channel.map_response(move |mut response: http::Response<Body>| {
        DetachedBody::new(Some(response.status()), response.body_mut(), max_bytes).put(response.extensions_mut());
        response
    }));
    service.ready().await.map_err(|error| Status::unknown(format!("the service is not ready: {error}")))?;
    let (nothing, path) = (Request::new(stream::empty::<()>()), PathAndQuery::from_static(method));
    Incoming::answers(service.streaming(nothing, path, Codec::default()).await?)
}

/// Turns messages into the contents of HTTP/2 data frames.
struct Frames<S> {
    messages: Fuse<S>,
    /// Finished frames: those of at most one large message, and the bytes copied before it.
    ready: VecDeque<Bytes>,
    /// Copied bytes that follow those frames.
    copied: BytesMut,
}

impl<S: Stream<Item = Written>> Frames<S> {
    fn new(messages: S) -> Self {
        Self { messages: messages.fuse(), ready: VecDeque::new(), copied: BytesMut::with_capacity(LARGE_BYTES / 4) }
    }

    fn add(&mut self, message: Written) {
        let size = message.size_bytes();
        let is_large = size >= LARGE_BYTES;
        self.copied.reserve(PREFIX_BYTES + if is_large { 0 } else { size });
        self.copied.put_u8(0);
        // The receiver rejects a message of that size anyway.
        self.copied.put_u32(u32::try_from(size).unwrap_or(u32::MAX));
        if !is_large {
            return message.put(&mut self.copied);
        }
        for piece in message.into_pieces() {
            if piece.len() < LARGE_BYTES {
                self.copied.put_slice(&piece);
            } else {
                let before = self.take_copied();
                self.ready.extend(before.into_iter().chain([piece]));
            }
        }
    }

    fn take_copied(&mut self) -> Option<Bytes> {
        (!self.copied.is_empty()).then(|| self.copied.split().freeze())
    }
}

impl<S: Stream<Item = Written> + Unpin> Stream for Frames<S> {
    type Item = Bytes;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Bytes>> {
        while self.ready.is_empty() && self.copied.len() < LARGE_BYTES {
            match self.messages.poll_next_unpin(context) {
                Poll::Ready(Some(message)) => self.add(message),
                Poll::Pending if self.copied.is_empty() => return Poll::Pending,
                Poll::Pending | Poll::Ready(None) => break,
            }
        }
        Poll::Ready(self.ready.pop_front().or_else(|| self.take_copied()))
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use http_body_util::BodyExt;
    use prost::Message;
    use tonic::codec::EncodeBody;

    use super::*;
    use crate::proto::codec::ReservingEncoder;
    use crate::proto::v1::Completion;

    fn completion(result: &Bytes) -> Completion {
        Completion { result: result.clone(), result_content_type: "a/b".into(), ..Default::default() }
    }

    /// The same message as [`completion`], with a field after the payload that may be shared.
    fn written(result: &Bytes) -> Written {
        let mut written = Written::default();
        written.payload(4, result);
        Completion { result: Bytes::new(), ..completion(result) }.encode_raw(written.fields());
        written
    }

    /// The frames that are sent while the stream stays open.
    fn frames(results: &[Bytes]) -> Vec<Bytes> {
        let mut frames = Frames::new(stream::iter(results.iter().map(written)).chain(stream::pending()));
        std::iter::from_fn(|| frames.next().now_or_never().map(|frame| frame.expect("it is open"))).collect()
    }

    fn results<const N: usize>(sizes: [usize; N]) -> [Bytes; N] {
        sizes.map(|size| (0..size).map(|place| (place + size) as u8).collect())
    }

    #[tokio::test]
    async fn the_bytes_match_tonic() {
        let results = results([0, 1, 5_000, LARGE_BYTES - 1, LARGE_BYTES, 3 << 20, 7, 30_000, 30_000, LARGE_BYTES, 1]);
        let expected: Vec<_> = results.iter().map(completion).map(Ok).collect();
        let expected = EncodeBody::new_client(ReservingEncoder::default(), stream::iter(expected), None, None);
        let expected = expected.collect().await.expect("all is written").to_bytes();
        let ended: Vec<_> = Frames::new(stream::iter(results.iter().map(written))).collect().await;
        assert!(ended.concat() == expected && frames(&results).concat() == expected);
    }

    #[test]
    fn small_messages_share_a_frame_and_large_ones_are_not_copied() {
        let results = results([10, 20, LARGE_BYTES, 30]);
        let [before, large, behind] = &frames(&results)[..] else { panic!("three frames") };
        assert!(before.len() < 100 && behind.len() < 100);
        assert!(std::ptr::eq::<[u8]>(&**large, &*results[2]));
    }

    #[test]
    fn a_frame_stops_growing_once_it_is_full() {
        let frames = frames(&results([1_000; 100]));
        assert_eq!(frames.len(), 4);
        assert!(frames.iter().all(|frame| frame.len() < LARGE_BYTES + 1_020));
    }
}
