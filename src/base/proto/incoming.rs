//! The messages of a stream that carries much, read where they arrived. tonic makes and takes the call; but it would copy each frame
//! of HTTP/2 into a buffer of its own, so the body goes past it (`direct`), and is taken apart here ([gRPC over HTTP/2],
//! "Length-Prefixed-Message").
//!
//! Invariants: messages, refusals and the end are those that tonic would give. Nothing follows an error. What waits for the rest of its
//! message is copied, unless its sender is trusted ([`Read::IN_PIECES`]): a few bytes could pin a buffer many times their size.
//!
//! [gRPC over HTTP/2]: https://github.com/grpc/grpc/blob/master/doc/PROTOCOL-HTTP2.md

use std::collections::VecDeque;
use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures::{FutureExt, Stream, StreamExt, stream};
use http::{Extensions, StatusCode};
use http_body_util::StreamBody;
use hyper::body::{Body as _, Frame};
use tonic::body::Body;
use tonic::codec::Codec as _;
use tonic::{Request, Response, Status, Streaming};

use super::codec::{self, Codec};
use super::direct::Aside;
use super::outgoing::{LARGE_BYTES, PREFIX_BYTES};

/// What such a stream brings.
pub trait Read: Sized + Send + 'static {
    /// Large pieces stay where they arrived, also when the message has several.
    const IN_PIECES: bool = false;

    /// Reads a whole message.
    fn read(message: Pieces) -> Result<Self, Status>;
}

/// See the module.
pub struct Incoming<T> {
    body: Body,
    /// Of the response, if these are answers.
    status: Option<StatusCode>,
    most_bytes: usize,
    arrived: Arrived,
    /// The length of the message under way. None: its prefix is.
    len: Option<usize>,
    is_over: bool,
    messages: PhantomData<fn() -> T>,
}

impl<T: Read> Incoming<T> {
    /// The requests of a call that a [`Direct`](super::direct::Direct) service has taken.
    pub fn requests<U>(request: Request<Streaming<U>>) -> Result<Self, Status> {
        Self::among(request.extensions())
    }

    /// The answers of a call, whose body was put [`Aside`].
    pub fn answers(response: Response<Streaming<()>>) -> Result<Response<Self>, Status> {
        let answers = Self::among(response.extensions())?;
        Ok(response.map(|_| answers))
    }

    fn among(extensions: &Extensions) -> Result<Self, Status> {
        let aside = extensions
            .get::<Aside>()
            .ok_or_else(|| Status::internal("internal error: the request stream is missing"))?;
        Ok(Self::new(aside.take_body(), aside.status, aside.most_bytes))
    }

    /// `status`: of the response, if these are answers.
    pub fn new(body: Body, status: Option<StatusCode>, most_bytes: usize) -> Self {
        Self { body, status, most_bytes, arrived: Arrived::default(), len: None, is_over: false, messages: PhantomData }
    }

    /// Bytes received of a message that is not complete yet.
    pub fn partial_bytes(&self) -> usize {
        self.arrived.begun
    }

    /// Waits for the next. None: the other side has said all. Cancel safe.
    pub async fn message(&mut self) -> Result<Option<T>, Status> {
        self.next().await.transpose()
    }

    fn poll_message(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<T, Status>>> {
        loop {
            if self.len.is_none() {
                self.len = self.arrived.take(PREFIX_BYTES, false).map(|prefix| self.length(prefix)).transpose()?;
            }
            if let Some(message) = self.len.and_then(|len| self.arrived.take(len, T::IN_PIECES)) {
                self.len = None;
                return Poll::Ready(Some(T::read(message)));
            }
            match ready!(Pin::new(&mut self.body).poll_frame(context)) {
                Some(Ok(frame)) if frame.is_data() => self.arrived.frame = frame.into_data().unwrap_or_default(),
                last => return Poll::Ready(self.verdict(last).map(Err)),
            }
        }
    }

    fn length(&self, mut prefix: Pieces) -> Result<usize, Status> {
        let (flag, len, most) = (prefix.get_u8(), prefix.get_u32() as usize, self.most_bytes);
        if flag != 0 {
            let from = self.status.map_or_else(String::new, |status| format!(" (HTTP status {status})"));
            return Err(Status::internal(format!("received a compressed or non-gRPC message{from}")));
        }
        if len > most {
            return Err(Status::out_of_range(format!("{}: {len} bytes, the limit is {most}", codec::TOO_LONG)));
        }
        Ok(len)
    }

    /// What it means that the body ends so. Of trailers and errors, tonic knows.
    fn verdict(&self, last: Option<Result<Frame<Bytes>, Status>>) -> Option<Status> {
        if last.is_none() && self.arrived.begun > 0 {
            return Some(Status::internal("the stream ended in the middle of a message"));
        }
        let (nothing, end) = (Codec::<(), ()>::default().decoder(), StreamBody::new(stream::iter(last)));
        let mut end = match self.status {
            Some(status) => Streaming::new_response(nothing, end, status, None, None),
            None => Streaming::new_request(nothing, end, None, None),
        };
        end.next().now_or_never()??.err()
    }
}

impl<T: Read> Stream for Incoming<T> {
    type Item = Result<T, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let next = if self.is_over { None } else { ready!(self.poll_message(context)) };
        self.is_over = !matches!(next, Some(Ok(_)));
        Poll::Ready(next)
    }
}

/// Bytes that are not read yet.
#[derive(Default)]
struct Arrived {
    /// So many of what is wanted next came with earlier frames: those that are `kept`, then those that are `copied`.
    begun: usize,
    kept: VecDeque<Bytes>,
    copied: BytesMut,
    /// What is left of the last frame.
    frame: Bytes,
}

impl Arrived {
    /// The next so many. None: the frame is used up; ask for as many again with the next.
    fn take(&mut self, len: usize, in_pieces: bool) -> Option<Pieces> {
        let lacking = len - self.begun;
        let piece = self.frame.split_to(lacking.min(self.frame.len()));
        if piece.len() == len {
            return Some(Pieces { first: piece, others: VecDeque::new(), len });
        }
        self.begun += piece.len();
        if in_pieces && piece.len() >= LARGE_BYTES {
            self.keep_copied();
            self.kept.push_back(piece);
        } else if !piece.is_empty() {
            self.copied.reserve(if in_pieces { piece.len() } else { lacking });
            self.copied.put_slice(&piece);
        }
        if self.begun < len {
            return None;
        }
        self.keep_copied();
        self.begun = 0;
        Some(Pieces { first: self.kept.pop_front()?, others: std::mem::take(&mut self.kept), len })
    }

    fn keep_copied(&mut self) {
        if !self.copied.is_empty() {
            self.kept.push_back(std::mem::take(&mut self.copied).freeze());
        }
    }
}

/// The bytes of a message. What is taken of them and lies within one piece is not copied.
pub struct Pieces {
    /// Empty only at the end.
    first: Bytes,
    others: VecDeque<Bytes>,
    len: usize,
}

impl Pieces {
    /// All of them as one.
    pub fn whole(mut self) -> Bytes {
        if self.others.is_empty() { self.first } else { self.copy_to_bytes(self.len) }
    }
}

impl Buf for Pieces {
    fn remaining(&self) -> usize {
        self.len
    }

    fn chunk(&self) -> &[u8] {
        &self.first
    }

    fn advance(&mut self, mut count: usize) {
        self.len -= count;
        while count >= self.first.len()
            && let Some(next) = self.others.pop_front()
        {
            count -= std::mem::replace(&mut self.first, next).len();
        }
        self.first.advance(count);
    }

    fn copy_to_bytes(&mut self, len: usize) -> Bytes {
        if len <= self.first.len() {
            let taken = self.first.slice(..len);
            self.advance(len);
            return taken;
        }
        let mut joined = BytesMut::with_capacity(len);
        joined.put(self.take(len));
        joined.freeze()
    }
}

#[cfg(test)]
mod tests {
    use http::HeaderMap;
    use prost::Message;
    use tonic::Code;

    use super::*;
    use crate::proto::v1::Completion;

    const MOST: usize = 4 * LARGE_BYTES;

    #[derive(Debug, PartialEq)]
    struct Heard<const IN_PIECES: bool>(Completion);

    impl<const PIECES: bool> Read for Heard<PIECES> {
        const IN_PIECES: bool = PIECES;

        fn read(message: Pieces) -> Result<Self, Status> {
            Completion::decode(message).map(Self).map_err(codec::malformed)
        }
    }

    /// How a body ends.
    #[derive(Clone, Copy, Debug)]
    enum End {
        Silently,
        Trailers(Option<Code>),
        Error(Code),
    }

    fn body(frames: &[Bytes], end: End) -> Body {
        let trailers = |code: Option<Code>| {
            let mut trailers = HeaderMap::new();
            code.inspect(|code| Status::new(*code, "said").add_header(&mut trailers).expect("it is text"));
            Frame::trailers(trailers)
        };
        let end = match end {
            End::Silently => None,
            End::Trailers(code) => Some(Ok(trailers(code))),
            End::Error(code) => Some(Err(Status::new(code, "broke"))),
        };
        let frames: Vec<_> = frames.iter().cloned().map(Frame::data).map(Ok).chain(end).collect();
        Body::new(StreamBody::new(stream::iter(frames)))
    }

    /// Messages with results of these sizes, each behind its prefix.
    fn sent(sizes: &[usize]) -> Bytes {
        let mut sent = BytesMut::new();
        for size in sizes {
            let result = (0..*size).map(|place| (place + size) as u8).collect();
            let message = Completion { fence: *size as u64, result, ..Default::default() };
            sent.put_u8(0);
            sent.put_u32(message.encoded_len() as u32);
            message.encode_raw(&mut sent);
        }
        sent.freeze()
    }

    fn cut(bytes: &Bytes, places: &[usize]) -> Vec<Bytes> {
        let (begins, ends) = ([&0].into_iter().chain(places), places.iter().copied().chain([bytes.len()]));
        begins.zip(ends).map(|(begin, end)| bytes.slice(*begin..end)).collect()
    }

    /// Up to the end or the first error.
    fn all<T>(mut stream: impl Stream<Item = Result<T, Status>> + Unpin) -> (Vec<T>, Option<Code>) {
        let mut messages = Vec::new();
        loop {
            match stream.next().now_or_never().expect("all has arrived") {
                Some(Ok(message)) => messages.push(message),
                end => return (messages, end.and_then(Result::err).map(|status| status.code())),
            }
        }
    }

    fn heard<const IN_PIECES: bool>(body: Body, status: Option<StatusCode>) -> (Vec<Completion>, Option<Code>) {
        let mut incoming = Incoming::<Heard<IN_PIECES>>::new(body, status, MOST);
        let heard = all((&mut incoming).map(|heard| heard.map(|heard| heard.0)));
        assert!(matches!(incoming.next().now_or_never(), Some(None)), "nothing follows");
        heard
    }

    fn agree(frames: &[Bytes], end: End, status: Option<StatusCode>) {
        let decoder = Codec::<(), Completion>::default().decoder();
        let known = all(match status {
            Some(status) => Streaming::new_response(decoder, body(frames, end), status, None, Some(MOST)),
            None => Streaming::new_request(decoder, body(frames, end), None, Some(MOST)),
        });
        for heard in [heard::<false>(body(frames, end), status), heard::<true>(body(frames, end), status)] {
            let sizes: Vec<_> = frames.iter().map(Bytes::len).collect();
            assert!(heard == known, "{sizes:?}, {end:?}, {status:?}: {:?} is not {:?}", heard.1, known.1);
        }
    }

    #[test]
    fn wherever_frames_end_the_messages_are_those_of_tonic() {
        let small = sent(&[0, 1, 0, 9]);
        for (one, other) in (0..=small.len()).flat_map(|one| (one..=small.len()).map(move |other| (one, other))) {
            agree(&cut(&small, &[one, other]), End::Silently, None);
        }
        let large = sent(&[3, 3 * LARGE_BYTES, 0, LARGE_BYTES, 7]);
        let places = [0, 14, 17, 19, 25, 30, LARGE_BYTES, LARGE_BYTES + 30, 3 * LARGE_BYTES, 3 * LARGE_BYTES + 40];
        for chosen in 0..1 << places.len() {
            let places: Vec<_> =
                (0..places.len()).filter(|nth| chosen >> nth & 1 == 1).map(|nth| places[nth]).collect();
            agree(&cut(&large, &places), End::Silently, None);
        }
    }

    #[test]
    fn so_are_ends_and_refusals() {
        let good = sent(&[1, 2]);
        let then = |bytes: &[u8]| Bytes::from([&good, bytes, &good].concat());
        let mut bodies: Vec<_> = (0..=good.len()).map(|len| good.slice(..len)).collect();
        bodies.extend([then(&[1, 0, 0, 0, 0]), then(b"<html>"), then(&[0, 0, 0, 0, 1, 0xff])]);
        bodies.extend([MOST, MOST + 1].map(|len| then(&[&[0], &(len as u32).to_be_bytes()[..]].concat())));
        let codes = [Code::Ok, Code::Cancelled, Code::Unavailable];
        let ends = codes.into_iter().flat_map(|code| [End::Trailers(Some(code)), End::Error(code)]);
        for end in ends.chain([End::Silently, End::Trailers(None)]) {
            for status in [None, Some(StatusCode::OK), Some(StatusCode::BAD_GATEWAY)] {
                bodies.iter().for_each(|bytes| agree(std::slice::from_ref(bytes), end, status));
            }
        }
    }

    #[test]
    fn a_message_stays_in_its_frame_and_a_piece_of_one_only_if_its_sender_is_trusted() {
        let sent = sent(&[LARGE_BYTES]);
        let stays = |(heard, _): (Vec<Completion>, _)| sent.as_ptr_range().contains(&heard[0].result.as_ptr());
        let frames = |at| body(&cut(&sent, &[at]), End::Silently);
        assert!(stays(heard::<false>(frames(PREFIX_BYTES), None)));
        assert!(stays(heard::<true>(frames(sent.len() - LARGE_BYTES), None)));
        assert!(!stays(heard::<false>(frames(sent.len() - LARGE_BYTES), None)));
    }
}
