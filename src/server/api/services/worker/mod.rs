//! WorkerService: a session's stream (single calls are in `lease` and `settle`). A reader task turns requests into commands; the answers and the
//! machine's effects meet in the stream's outbox; the writer takes all that waits in few messages.
//!
//! Invariants: the first request is the Hello, and there is no second. Every completion, failure,
//! extension and release is answered by one outcome, unless the stream ends first. At most
//! `MAX_SETTLES_IN_FLIGHT_A_STREAM` requests have answers that the client has not taken; past that the
//! stream is not read, and a client that takes nothing is cut off by dispatch.

pub(crate) mod capacity;
mod lease;
mod presence;
mod reader;
pub(super) mod settle;
mod subscription;

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use futures::TryStreamExt;
use futures::future::{BoxFuture, OptionFuture};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::time::{Duration, Instant, sleep_until, timeout_at};
use tonic::{Request, Response, Status, Streaming};
use wharf_base::proto::incoming::Incoming;
use wharf_base::proto::v1;
use wharf_base::proto::v1::work_request::Request as Asked;
use wharf_base::proto::v1::work_response::Response as Told;
use wharf_base::proto::v1::worker_service_server::WorkerService;
use wharf_base::types::limits;
use wharf_base::types::permission::Action;
use wharf_machine::command::{Command, Op, OpenSession};
use wharf_machine::effect::{Delivery, Verdict, VerdictKind};
use wharf_machine::version::QUEUE_KINDS;
use wharf_machine::{Outcome, Reject, Reply};

use self::presence::Presence;
use self::reader::Reader;
use super::package::submit::placed;
use crate::api::admission::validate::{At, Problems};
use crate::api::convert::{self, deliver, responses};
use crate::api::errors::{self, Refusal};
use crate::api::local::refusals::Refusals;
use crate::api::request::coalesce::Inbound;
use crate::api::request::forward::Route;
use crate::api::request::oversize::unreadable;
use crate::api::request::{Api, BoxStream, Call, Check, Core, Rule, unary_service};
use crate::auth::Remote;
use crate::dispatch::{self, Attachment, End, Message, Settled, Stream, Taken};
use crate::raft::handle::{Handle, Lane, ProposeError, Sink};

pub const WORK: &str = "/wharf.v1.WorkerService/Work";
/// The token of a sign of life; settlements count from 1.
pub(crate) const HEARD: u64 = 0;
const PLACES: u32 = limits::MAX_SETTLES_IN_FLIGHT_A_STREAM as u32;

unary_service! {
    WorkerService {
        async fn lease_packages(LeasePackagesRequest) -> LeasePackagesResponse;
        async fn complete_package(CompletePackageRequest) -> CompletePackageResponse;
        async fn fail_package(FailPackageRequest) -> FailPackageResponse;
        async fn extend_package(ExtendPackageRequest) -> ExtendPackageResponse;
        async fn release_package(ReleasePackageRequest) -> ReleasePackageResponse;
        custom {
            type WorkStream = BoxStream<v1::WorkResponse>;

            async fn work(
                &self,
                request: Request<Streaming<v1::WorkRequest>>,
            ) -> Result<Response<Self::WorkStream>, Status> {
                let call = Call::of(&request, self.mode)?;
                Check { core: &self.core, call: &call }.some(Action::Work).map_err(Refusal::from)?;
                let remote = request.extensions().get::<Remote>().filter(|_| !call.forwarded);
                let link = remote.map(|remote| remote.link.clone());
                let requests = Presence::new(Incoming::requests(request)?, link);
                let stream = match self.place(&call).await {
                    Ok(Route::Here) => {
                        // The answer begins before the Hello is read: some clients wait for that.
                        let (opened, opening) = oneshot::channel();
                        tokio::spawn(serve(self.core.clone(), call.clone(), requests, opened));
                        let writer: Self::WorkStream = Box::pin(Writer::Opening(opening));
                        Ok(writer)
                    }
                    Ok(Route::There(way)) => self.hop_stream(way, &call, requests, WORK).await,
                    Err(refusal) => Err(refusal.into()),
                };
                self.streamed(&call, stream)
            }
        }
    }
}

/// A stream that said Hello, as reader, writer and proposer share it.
pub(crate) struct Live {
    refusals: Arc<Refusals>,
    pub(crate) stream: Arc<Stream>,
    raft: Handle,
    dispatch: dispatch::Handle,
    /// The next message, while it waits for payloads from disk.
    loading: Mutex<Option<BoxFuture<'static, Vec<Delivery>>>>,
    /// An extension found its lease lost. If another client released it, its credit is withheld, and the worker does not know.
    needs_credit: AtomicBool,
    /// Why the reader gave up, for the writer to say.
    refusal: Mutex<Option<Status>>,
    /// Settlements that wait for the machine, by token.
    waiting: Mutex<BTreeMap<u64, (Owed, OwnedSemaphorePermit)>>,
}

impl Live {
    /// Takes from the outbox, with the payloads of deliveries in memory.
    fn poll_take(&self, cx: &mut Context<'_>) -> Poll<Taken> {
        let mut loading = self.loading.lock();
        loop {
            if let Some(future) = &mut *loading {
                let deliveries = ready!(future.as_mut().poll(cx));
                *loading = None;
                if !deliveries.is_empty() {
                    return Poll::Ready(Taken::Message(Message::Deliver(deliveries)));
                }
            }
            match ready!(self.stream.outbox.poll_take(cx)) {
                Taken::Message(Message::Deliver(deliveries)) if Handle::needs_loading(&deliveries) => {
                    let raft = self.raft.clone();
                    *loading = Some(Box::pin(async move { raft.load_deliveries(deliveries).await }));
                }
                taken => return Poll::Ready(taken),
            }
        }
    }
}

/// The answers to come of one command.
#[derive(Default)]
struct Owed {
    settled: Settled,
    /// Where each settlement stood in its request.
    indexes: Vec<usize>,
    /// So many requests joined the first.
    joined: u32,
    is_extension: bool,
}

/// A worker's requests.
pub(crate) trait Requests: futures::Stream<Item = Result<v1::WorkRequest, Status>> + Unpin {}

impl<S: futures::Stream<Item = Result<v1::WorkRequest, Status>> + Unpin> Requests for S {}

pub(crate) async fn serve(
    core: Arc<Core>,
    call: Call,
    mut inbound: impl Requests,
    opened: oneshot::Sender<Result<Arc<Live>, Status>>,
) {
    let check = Check { core: &core, call: &call };
    let (hello, max_silence) = match first(&mut inbound, check).await {
        Ok(hello) => hello,
        Err(refusal) => {
            // The client may be gone; then nobody waits for the reason.
            let _ = opened.send(Err(refusal.into()));
            return;
        }
    };
    let attachment = match core.dispatch.attach(&hello.session) {
        Ok(attachment) => attachment,
        Err(dispatch::NotLeading { leader }) => {
            let _ = opened.send(Err(Refusal::from(ProposeError::NotLeader { leader }).into()));
            return;
        }
    };
    attachment.stream().allow_silence(max_silence);
    let live = Arc::new(Live {
        refusals: Arc::clone(&core.refusals),
        stream: attachment.stream().clone(),
        raft: core.raft.clone(),
        dispatch: core.dispatch.clone(),
        loading: Mutex::default(),
        needs_credit: AtomicBool::new(false),
        refusal: Mutex::default(),
        waiting: Mutex::default(),
    });
    if opened.send(Ok(live.clone())).is_err() {
        return;
    }
    let mut inbound = Inbound::new(inbound);
    if let Err(refusal) = work(check, &live, &attachment, hello, &mut inbound).await {
        *live.refusal.lock() = Some(refusal.into());
        live.stream.end(End::Refused);
    }
    // Whatever the reason, the reader is done; an end that came before stays.
    live.stream.end(End::Clean);
}

/// The Hello, which must come first and soon, and how long its worker may be silent.
async fn first(inbound: &mut impl Requests, check: Check<'_>) -> Result<(OpenSession, Duration), Refusal> {
    let until = Instant::now() + Duration::from_millis(limits::WORKER_SILENCE_MS);
    let request = match timeout_at(until, inbound.try_next()).await {
        Err(_) => return Err(Refusal::Silent),
        Ok(Ok(Some(request))) => request,
        Ok(ended) => {
            let refusal = ended.err().as_ref().and_then(unreadable);
            return Err(
                refusal.unwrap_or_else(|| bad("hello", "must be the first request, but the stream ended without one"))
            );
        }
    };
    let received = request.received_fence;
    match request.request {
        Some(Asked::Hello(hello)) => {
            hello.check(check)?;
            if !hello.subscriptions.is_empty()
                && !check.core.raft.has_version(QUEUE_KINDS)
                && !check.core.reaches_version(QUEUE_KINDS, check.call).await
            {
                check.core.require_version(QUEUE_KINDS)?;
            }
            let (max_silence, owner) = (presence::max_silence(&hello), check.call.grant().owner().to_owned());
            Ok((OpenSession { owner, ..open_session(hello, received)? }, max_silence))
        }
        _ => Err(bad("hello", "must be the first request of the stream")),
    }
}

fn bad(field: &str, problem: &str) -> Refusal {
    Refusal::BadFields(vec![(field.to_owned(), problem.to_owned())])
}

fn open_session(hello: v1::Hello, received_fence: u64) -> Result<OpenSession, Refusal> {
    let mut problems = Problems::default();
    let at = At::In("hello");
    problems.items("hello.held", hello.held.len(), limits::MAX_HELD_IN_A_HELLO, false);
    if hello.max_in_flight > limits::MAX_IN_FLIGHT_CEILING {
        problems.bad(at, "max_in_flight", format_args!("must be at most {}", limits::MAX_IN_FLIGHT_CEILING));
    }
    if hello.concurrency > limits::MAX_IN_FLIGHT_CEILING {
        problems.bad(at, "concurrency", format_args!("must be at most {}", limits::MAX_IN_FLIGHT_CEILING));
    }
    let max_silence_ms = hello.max_silence.map_or(0, |silence| problems.duration_ms(at, "max_silence", &silence));
    if max_silence_ms > limits::MAX_WORKER_SILENCE_MS {
        problems.bad(at, "max_silence", format_args!("must be at most {} s", limits::MAX_WORKER_SILENCE_MS / 1000));
    }
    let hello = subscription::checked(hello, at, &mut problems);
    problems.check()?;
    Ok(OpenSession { received_fence, ..hello })
}

/// Opens the session and reads until the client or the stream ends.
async fn work(
    check: Check<'_>,
    live: &Arc<Live>,
    attachment: &Attachment,
    hello: OpenSession,
    inbound: &mut Inbound<v1::WorkRequest, impl Requests>,
) -> Result<(), Refusal> {
    let (core, stream) = (check.core, attachment.stream());
    stream.received(hello.received_fence);
    let credit = if hello.max_in_flight == 0 { limits::DEFAULT_MAX_IN_FLIGHT } else { hello.max_in_flight };
    let op = Op::OpenSession(OpenSession { attach: stream.attach, ..hello });
    let wait = Duration::from_millis(limits::COMMIT_DEADLINE_MS);
    let opened = core.raft.propose(Lane::Settle, Command { op: Some(op) }, wait).await?;
    stream.reached(opened.revision);
    opened.result?;
    // The effect that binds the stream comes from the same apply.
    let unbound = ProposeError::Unknown { why: "the session was opened, but its Welcome was lost" };
    if timeout_at(Instant::now() + wait, stream.bound()).await.map_err(|_| unbound)?.is_none() {
        return Ok(());
    }
    let mut reader = Reader::new(check, live, credit);
    loop {
        stream.reading();
        let next = tokio::select! {
            biased;
            () = stream.ended() => return Ok(()),
            Some(()) = OptionFuture::from(reader.credit_due().map(sleep_until)) => {
                reader.send_credit().await?;
                continue;
            }
            next = inbound.next() => next,
        };
        check.call.grant().check()?;
        stream.heard();
        match next {
            Ok(Some(request)) => {
                let others = inbound.joining(&request, reader.room());
                reader.take(request, others).await?;
            }
            Ok(None) => break,
            // If the connection broke, dropping the attachment reports it.
            Err(status) => return unreadable(&status).map_or(Ok(()), Err),
        }
    }
    // The client has said all: it may still want to hear the answers.
    let answered = reader.places.acquire_many(PLACES);
    tokio::select! {
        _ = timeout_at(Instant::now() + wait, answered) => {}
        () = stream.ended() => {}
    }
    Ok(())
}

/// Answers of settlements and signs of life.
impl Sink for Live {
    fn answer(&self, token: u64, result: Result<Outcome, ProposeError>) {
        if token == HEARD {
            if result.is_err() {
                // It may not have reached the state: the next request says it again.
                self.stream.mind_signs_of_life();
            }
            return;
        }
        let Some((Owed { mut settled, indexes, is_extension, .. }, place)) = self.waiting.lock().remove(&token) else {
            return;
        };
        let refusal = match result {
            Ok(Outcome { revision, result }) => {
                self.stream.reached(revision);
                match result {
                    Ok(Reply::Settled(each)) => {
                        let is_lost = |result: &Result<(), Reject>| {
                            matches!(
                                result,
                                Err(Reject::LeaseLost { .. }
                                    | Reject::AlreadyFinished { .. }
                                    | Reject::PackageNotFound { .. })
                            )
                        };
                        if is_extension && each.iter().any(is_lost) {
                            self.needs_credit.store(true, Ordering::Relaxed);
                        }
                        let refused = (0..settled.count).zip(each).filter_map(|(nth, result)| {
                            let reject = placed(result.err()?, indexes[nth]);
                            Some((nth, Arc::new(dispatch::Refusal::Reject(reject))))
                        });
                        settled.refused = refused.collect();
                        None
                    }
                    // Credit and drain have no outcomes to tell.
                    Ok(_) => None,
                    Err(reject) => Some(dispatch::Refusal::Reject(reject)),
                }
            }
            // No outcome could tell the worker of that.
            Err(_) if settled.count == 0 => {
                let reason = "SetCredit or Drain may not have been applied; reconnect";
                self.stream.end(End::Goaway { leader: String::new(), reason });
                None
            }
            Err(error) => Some(dispatch::Refusal::Propose(error)),
        };
        if let Some(refusal) = refusal {
            settled.refuse(refusal);
        }
        self.stream.settled(settled, Some(place));
        self.stream.outbox.pay();
    }
}

/// What the client reads. Dropping it says that the client is gone.
pub(crate) enum Writer {
    Opening(oneshot::Receiver<Result<Arc<Live>, Status>>),
    Open(Arc<Live>),
    Over,
}

impl futures::Stream for Writer {
    type Item = Result<v1::WorkResponse, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if let Writer::Opening(opening) = &mut *self {
            match ready!(Pin::new(opening).poll(cx)) {
                Ok(Ok(live)) => *self = Writer::Open(live),
                refused => {
                    *self = Writer::Over;
                    // Without a word from the reader its runtime is going down.
                    let status = match refused {
                        Ok(refused) => refused.err(),
                        Err(_) => Some(Refusal::from(ProposeError::ShuttingDown).into()),
                    };
                    return Poll::Ready(status.map(Err));
                }
            }
        }
        let Writer::Open(live) = &*self else { return Poll::Ready(None) };
        let live = live.clone();
        let taken = ready!(live.poll_take(cx));
        let told = match taken {
            Taken::Message(message) => {
                if let Message::Deliver(deliveries) = &message {
                    live.stream.sent(deliveries);
                }
                Ok(told(message, &live.dispatch))
            }
            Taken::Settled(settled) => {
                Ok(Told::Settled(responses::outcomes(settled, |fence, refusal| live.refusals.note(fence, refusal))))
            }
            Taken::End(end) => {
                *self = Writer::Over;
                match end {
                    End::Clean => return Poll::Ready(None),
                    End::Goaway { leader, reason } => {
                        Ok(Told::Goaway(v1::Goaway { leader, reason: reason.to_owned() }))
                    }
                    End::Lagging => Err(Refusal::Lagging.into()),
                    End::Silent => Err(Refusal::Silent.into()),
                    End::Refused => match live.refusal.lock().take() {
                        Some(status) => Err(status),
                        None => return Poll::Ready(None),
                    },
                }
            }
        };
        let revision = live.stream.revision();
        Poll::Ready(Some(told.map(|told| v1::WorkResponse { revision, response: Some(told) })))
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        match self {
            Writer::Open(live) => live.stream.end(End::Clean),
            Writer::Opening(opening) => {
                // The reader may have gone on just now.
                opening.close();
                if let Ok(Ok(live)) = opening.try_recv() {
                    live.stream.end(End::Clean);
                }
            }
            Writer::Over => {}
        }
    }
}

fn told(message: Message, dispatch: &dispatch::Handle) -> Told {
    match message {
        Message::Welcome { session, epoch, term, verdicts, session_grace_ms } => Told::Welcome(v1::Welcome {
            session: session.to_string(),
            epoch: epoch.0,
            term,
            verdicts: verdicts.into_iter().map(verdict).collect(),
            session_grace: Some(convert::duration(session_grace_ms)),
        }),
        Message::Deliver(deliveries) => Told::Deliver(deliver::encoded(&deliveries)),
        Message::Recall { count } => Told::Recall(v1::Recall { count }),
        Message::Revoke { leases, reason } => {
            Told::Revoke(v1::Revoke { held: leases.iter().map(convert::held).collect(), reason: reason.to_owned() })
        }
        Message::EndOfWork { queue } => Told::EndOfWork(v1::EndOfWork { queue: queue.as_str().to_owned() }),
        Message::Pong => Told::Pong(v1::Pong { workers: dispatch.streams() as u32 }),
    }
}

fn verdict(verdict: Verdict) -> v1::Verdict {
    let (kind, outcome) = match verdict.kind {
        VerdictKind::Keep => (v1::verdict::Kind::Keep, None),
        VerdictKind::Gone => (v1::verdict::Kind::Gone, None),
        VerdictKind::Settled(result) => {
            (v1::verdict::Kind::Settled, result.err().map(|reject| errors::message(reject.into())))
        }
    };
    v1::Verdict { queue: verdict.queue, id: verdict.id, fence: verdict.fence.0, kind: kind as i32, outcome }
}
