//! Calls whose requests are a stream that carries much. tonic makes the call; but it would copy each request into a buffer of its own,
//! so those are framed here ([gRPC over HTTP/2], "Length-Prefixed-Message"). The answers are [`Incoming`].
//!
//! A large piece leaves as it is, in a frame of its own: so the other end can leave it where it arrives.
//!
//! Invariants: the bytes are those that tonic would send. Messages that wait together leave together, and nothing is waited for.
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
use super::direct::Aside;
use super::incoming::{Incoming, Read};
use super::write::Written;

/// A frame of this size is worth a write of its own to the socket.
pub const LARGE_BYTES: usize = 32 << 10;
/// Whether it is compressed, and its length.
pub(super) const PREFIX_BYTES: usize = 5;

/// Calls a method of which both sides are streams. No answer may be longer than `most_bytes`; of requests the other end is the judge.
pub async fn call<A: Read>(
    channel: impl Service<http::Request<Body>, Response = http::Response<Body>, Error = transport::Error>,
    method: &'static str,
    requests: impl Stream<Item = Written> + Send + Unpin + 'static,
    most_bytes: usize,
) -> Result<Response<Incoming<A>>, Status> {
    let frames = Frames::new(requests).map(|data| Ok::<_, Infallible>(Frame::data(data)));
    let mut body = Some(Body::new(StreamBody::new(frames)));
    let channel = channel.map_request(move |head: http::Request<Body>| head.map(|_| body.take().unwrap_or_default()));
    let mut service = Grpc::new(channel.map_response(move |mut response: http::Response<Body>| {
        Aside::new(Some(response.status()), response.body_mut(), most_bytes).put(response.extensions_mut());
        response
    }));
    service.ready().await.map_err(|error| Status::unknown(format!("the service is not ready: {error}")))?;
    let (nothing, path) = (Request::new(stream::empty::<()>()), PathAndQuery::from_static(method));
    Incoming::answers(service.streaming(nothing, path, Codec::default()).await?)
}

/// What the frames of HTTP/2 are to hold.
struct Frames<S> {
    messages: Fuse<S>,
    /// Of one message at the most, with what was copied before it.
    ready: VecDeque<Bytes>,
    /// What follows them.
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
        // Nobody takes one that long.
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
    use crate::proto::codec::Fitting;
    use crate::proto::v1::Completion;

    fn completion(result: &Bytes) -> Completion {
        Completion { result: result.clone(), result_content_type: "a/b".into(), ..Default::default() }
    }

    /// The same, with something behind what may be shared.
    fn written(result: &Bytes) -> Written {
        let mut written = Written::default();
        written.payload(4, result);
        Completion { result: Bytes::new(), ..completion(result) }.encode_raw(written.fields());
        written
    }

    /// What leaves while the stream stays open.
    fn frames(results: &[Bytes]) -> Vec<Bytes> {
        let mut frames = Frames::new(stream::iter(results.iter().map(written)).chain(stream::pending()));
        std::iter::from_fn(|| frames.next().now_or_never().map(|frame| frame.expect("it is open"))).collect()
    }

    fn results<const N: usize>(sizes: [usize; N]) -> [Bytes; N] {
        sizes.map(|size| (0..size).map(|place| (place + size) as u8).collect())
    }

    #[tokio::test]
    async fn the_bytes_are_those_of_tonic() {
        let results = results([0, 1, 5_000, LARGE_BYTES - 1, LARGE_BYTES, 3 << 20, 7, 30_000, 30_000, LARGE_BYTES, 1]);
        let known: Vec<_> = results.iter().map(completion).map(Ok).collect();
        let known = EncodeBody::new_client(Fitting::default(), stream::iter(known), None, None);
        let known = known.collect().await.expect("all is written").to_bytes();
        let ended: Vec<_> = Frames::new(stream::iter(results.iter().map(written))).collect().await;
        assert!(ended.concat() == known && frames(&results).concat() == known);
    }

    #[test]
    fn small_ones_leave_together_and_a_large_one_as_it_is() {
        let results = results([10, 20, LARGE_BYTES, 30]);
        let [before, large, behind] = &frames(&results)[..] else { panic!("three frames") };
        assert!(before.len() < 100 && behind.len() < 100);
        assert!(std::ptr::eq::<[u8]>(&**large, &*results[2]));
    }

    #[test]
    fn no_more_is_taken_than_fills_a_frame() {
        let frames = frames(&results([1_000; 100]));
        assert_eq!(frames.len(), 4);
        assert!(frames.iter().all(|frame| frame.len() < LARGE_BYTES + 1_020));
    }
}
