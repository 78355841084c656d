//! `WorkerService`. This file serves the `Work` stream, and `lease` and `settle` have the unary RPCs.
//!
//! A reader task turns a worker's requests into commands. Their outcomes and the state machine's effects are queued in
//! the stream's outbox, which the writer drains into few messages.
//!
//! The first request must be the only `Hello`. Every completion, failure, extension and release gets one outcome,
//! unless the stream ends first. The stream is not read while `MAX_SETTLES_PER_STREAM` requests have outcomes
//! that the client has not received, and dispatch disconnects a client that stops reading.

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
use wharf_base::proto::v1::work_request::Request as WorkerRequest;
use wharf_base::proto::v1::work_response::Response as WorkerResponse;
use wharf_base::types::limits;
use wharf_base::types::permission::Action;
use wharf_machine::command::{Command, Op, OpenSession};
use wharf_machine::effect::{Delivery, Verdict, VerdictKind};
use wharf_machine::{Outcome, Reject, Reply};

use self::presence::Presence;
use self::reader::Reader;
use super::declarations::{Application, Reconciler};
use super::package::submit::reindex;
use crate::api::admission::validate::{At, Problems};
use crate::api::convert::{self, deliver, responses};
use crate::api::errors::{self, Refusal};
use crate::api::local::refusals::Refusals;
use crate::api::request::coalesce::Inbound;
use crate::api::request::forward::Route;
use crate::api::request::oversize::unreadable;
use crate::api::request::{Api, BoxStream, Call, Check, Core, Method, Rule};
use crate::auth::Remote;
use crate::dispatch::{self, Attachment, End, Message, Settled, Stream, Taken};
use crate::raft::handle::{Handle, Lane, ProposeError, Sink};

const WORK: &str = "/wharf.v1.WorkerService/Work";
/// The responder token of a `Heard` command. Settlements count from 1.
pub(crate) const HEARD: u64 = 0;
const PERMITS: u32 = limits::MAX_SETTLES_PER_STREAM as u32;

pub const METHODS: &[Method] = &[
    Method::unary::<v1::LeasePackagesRequest>(),
    Method::unary::<v1::CompletePackageRequest>(),
    Method::unary::<v1::FailPackageRequest>(),
    Method::unary::<v1::ExtendPackageRequest>(),
    Method::unary::<v1::ReleasePackageRequest>(),
    Method::custom(WORK, |call| call.bidirectional(Api::work)),
];

impl Api {
    async fn work(
        self,
        request: Request<Streaming<v1::WorkRequest>>,
    ) -> Result<Response<BoxStream<v1::WorkResponse>>, Status> {
        let call = Call::of(&request, self.mode)?;
        Check { core: &self.core, call: &call }.some(Action::Work).map_err(Refusal::from)?;
        let remote = request.extensions().get::<Remote>().filter(|_| !call.forwarded);
        let link = remote.map(|remote| remote.link.clone());
        let requests = Presence::new(Incoming::requests(request)?, link);
        let stream = match self.route_stream(&call).await {
            Ok(Route::Local) => {
                // Send the response headers before reading the Hello, because some clients wait for them.
                let (opened, opening) = oneshot::channel();
                tokio::spawn(serve(self.core.clone(), call.clone(), requests, opened));
                let writer: BoxStream<v1::WorkResponse> = Box::pin(Writer::Opening(opening));
                Ok(writer)
            }
            Ok(Route::Leader(target)) => self.forward_stream(target, &call, requests, WORK).await,
            Err(refusal) => Err(refusal.into()),
        };
        self.streamed(&call, stream)
    }
}

/// The state of a stream after its Hello, shared by its reader, its writer and the proposer.
pub(crate) struct LiveStream {
    refusals: Arc<Refusals>,
    pub(crate) stream: Arc<Stream>,
    raft: Handle,
    dispatch: dispatch::Handle,
    /// The next message, while it waits for payloads from disk.
    loading: Mutex<Option<BoxFuture<'static, Vec<Delivery>>>>,
    /// An extension found its lease lost. If another client released it, its credit is withheld, and the worker does not know.
    needs_credit: AtomicBool,
    /// The reader's error, which the writer returns.
    refusal: Mutex<Option<Status>>,
    /// Settlements whose commands have not been applied yet, by token.
    waiting: Mutex<BTreeMap<u64, (PendingOutcomes, OwnedSemaphorePermit)>>,
}

impl LiveStream {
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

/// The outcomes that one command will produce.
#[derive(Default)]
struct PendingOutcomes {
    settled: Settled,
    /// The index of each settlement in its request.
    indexes: Vec<usize>,
    /// How many further requests were coalesced with the first.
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
    opened: oneshot::Sender<Result<Arc<LiveStream>, Status>>,
) {
    let check = Check { core: &core, call: &call };
    let Greeting { hello, max_silence, application } = match read_hello(&mut inbound, check).await {
        Ok(hello) => hello,
        Err(refusal) => {
            // This fails only if the client is gone.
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
    let live = Arc::new(LiveStream {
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
    let reconciler = application.map(|application| Reconciler::new(core.clone(), &call, application));
    if let Err(refusal) = work(check, &live, &attachment, hello, reconciler, &mut inbound).await {
        *live.refusal.lock() = Some(refusal.into());
        live.stream.end(End::Refused);
    }
    // This has no effect if the stream has already ended.
    live.stream.end(End::Clean);
}

/// A valid Hello.
struct Greeting {
    hello: OpenSession,
    max_silence: Duration,
    application: Option<Application>,
}

/// Reads the Hello, which must arrive first and in time.
async fn read_hello(inbound: &mut impl Requests, check: Check<'_>) -> Result<Greeting, Refusal> {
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
        Some(WorkerRequest::Hello(mut hello)) => {
            hello.check(check)?;
            let (max_silence, owner) = (presence::max_silence(&hello), check.call.grant().owner().to_owned());
            let application =
                hello.application.take().map(|sent| Application::checked(check.core, *sent)).transpose()?;
            hello.labels.extend(application.iter().flat_map(Application::session_labels));
            Ok(Greeting { hello: OpenSession { owner, ..open_session(hello, received)? }, max_silence, application })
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
    problems.items("hello.held", hello.held.len(), limits::MAX_LEASES_PER_HELLO, false);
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
    live: &Arc<LiveStream>,
    attachment: &Attachment,
    hello: OpenSession,
    reconciler: Option<Reconciler>,
    inbound: &mut Inbound<v1::WorkRequest, impl Requests>,
) -> Result<(), Refusal> {
    let (core, stream) = (check.core, attachment.stream());
    stream.received(hello.received_fence);
    let credit = if hello.max_in_flight == 0 { limits::DEFAULT_MAX_IN_FLIGHT } else { hello.max_in_flight };
    let runs_batches = hello.runs_batches;
    stream.runs_batches.store(runs_batches, std::sync::atomic::Ordering::Relaxed);
    let session = hello.session.clone();
    let notices = match &reconciler {
        Some(reconciler) => Box::pin(reconciler.admit(&session)).await?,
        None => Vec::new(),
    };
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
    if let Some(reconciler) = reconciler {
        tokio::spawn(reconciler.run(session, stream.clone(), notices));
    }
    let mut reader = Reader::new(check, live, credit, runs_batches);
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
                let others = inbound.coalesce_with(&request, reader.max_coalesced());
                reader.take(request, others).await?;
            }
            Ok(None) => break,
            // If the connection broke, dropping the attachment reports it.
            Err(status) => return unreadable(&status).map_or(Ok(()), Err),
        }
    }
    // The client has closed its side, but may still be waiting for outcomes.
    let answered = reader.permits.acquire_many(PERMITS);
    tokio::select! {
        _ = timeout_at(Instant::now() + wait, answered) => {}
        () = stream.ended() => {}
    }
    Ok(())
}

/// Receives the results of settlements and `Heard` commands.
impl Sink for LiveStream {
    fn answer(&self, token: u64, result: Result<Outcome, ProposeError>) {
        if token == HEARD {
            if result.is_err() {
                // The command may not have been applied, so the next request repeats it.
                self.stream.mind_signs_of_life();
            }
            return;
        }
        let Some((PendingOutcomes { mut settled, indexes, is_extension, .. }, permit)) =
            self.waiting.lock().remove(&token)
        else {
            return;
        };
        let refusal = match result {
            Ok(Outcome { revision, result }) => {
                self.stream.reached(revision);
                match result.map(|reply| convert::responses::take_states(reply, &mut settled)) {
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
                            let reject = reindex(result.err()?, indexes[nth]);
                            Some((nth, Arc::new(dispatch::Refusal::Reject(reject))))
                        });
                        settled.refused = refused.collect();
                        None
                    }
                    // `SetCredit` and `Drain` have no outcomes.
                    Ok(_) => None,
                    Err(reject) => Some(dispatch::Refusal::Reject(reject)),
                }
            }
            // There is no outcome in which to report this error.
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
        self.stream.settled(settled, Some(permit));
        self.stream.outbox.pay();
    }
}

/// The response stream. It is dropped when the client disconnects.
pub(crate) enum Writer {
    Opening(oneshot::Receiver<Result<Arc<LiveStream>, Status>>),
    Open(Arc<LiveStream>),
    Closed,
}

impl futures::Stream for Writer {
    type Item = Result<v1::WorkResponse, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if let Writer::Opening(opening) = &mut *self {
            match ready!(Pin::new(opening).poll(cx)) {
                Ok(Ok(live)) => *self = Writer::Open(live),
                refused => {
                    *self = Writer::Closed;
                    // The reader drops the channel without a result only when the runtime shuts down.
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
        let response = match taken {
            Taken::Message(message) => {
                if let Message::Deliver(deliveries) = &message {
                    live.stream.sent(deliveries);
                }
                Ok(to_response(message, &live.dispatch))
            }
            Taken::Settled(settled) => Ok(WorkerResponse::Settled(responses::outcomes(settled, |fence, refusal| {
                live.refusals.note(fence, refusal)
            }))),
            Taken::End(end) => {
                *self = Writer::Closed;
                match end {
                    End::Clean => return Poll::Ready(None),
                    End::Goaway { leader, reason } => {
                        Ok(WorkerResponse::Goaway(v1::Goaway { leader, reason: reason.to_owned() }))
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
        Poll::Ready(Some(response.map(|response| v1::WorkResponse { revision, response: Some(response) })))
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        match self {
            Writer::Open(live) => live.stream.end(End::Clean),
            Writer::Opening(opening) => {
                // The reader may just have opened the stream.
                opening.close();
                if let Ok(Ok(live)) = opening.try_recv() {
                    live.stream.end(End::Clean);
                }
            }
            Writer::Closed => {}
        }
    }
}

fn to_response(message: Message, dispatch: &dispatch::Handle) -> WorkerResponse {
    match message {
        Message::Welcome { session, epoch, term, verdicts, session_grace_ms } => WorkerResponse::Welcome(v1::Welcome {
            session: session.to_string(),
            epoch: epoch.0,
            term,
            verdicts: verdicts.into_iter().map(verdict).collect(),
            session_grace: Some(convert::duration(session_grace_ms)),
        }),
        Message::Deliver(deliveries) => WorkerResponse::Deliver(deliver::encoded(&deliveries)),
        Message::Recall { count } => WorkerResponse::Recall(v1::Recall { count }),
        Message::Revoke { leases, reason } => WorkerResponse::Revoke(v1::Revoke {
            held: leases.iter().map(convert::held).collect(),
            reason: reason.to_owned(),
        }),
        Message::EndOfWork { queue } => WorkerResponse::EndOfWork(v1::EndOfWork { queue: queue.as_str().to_owned() }),
        Message::Notices(notices) => WorkerResponse::Notices(v1::Notices { notices }),
        Message::Pong => WorkerResponse::Pong(v1::Pong { workers: dispatch.streams() as u32 }),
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
    let state = verdict.state.map_or(0, |state| state as i32);
    v1::Verdict { queue: verdict.queue, id: verdict.id, fence: verdict.fence.0, kind: kind as i32, outcome, state }
}
