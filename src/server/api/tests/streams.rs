//! Flow control and coalescing on streams: a client that does not read its responses is paused or disconnected.

use std::convert::Infallible;
use std::sync::atomic::{AtomicUsize, Ordering};

use axum::body::Body;
use bytes::{BufMut, BytesMut};
use futures::{Stream, StreamExt};
use tokio::sync::oneshot;
use wharf_base::proto::incoming::{Incoming, Read};
use wharf_base::types::limits;

use super::*;
use crate::api::errors::reason;
use crate::api::request::coalesce::SMALL_REQUEST_ITEMS;
use crate::api::request::context::Call;
use crate::api::services::package::{submit, watch};
use crate::api::services::worker::{HEARD, LiveStream, Writer, serve};
use crate::dispatch::Message;
use crate::raft::changes::Bounds;
use crate::raft::handle::{ProposeError, Sink};

/// A request stream, and a counter of the messages that were read from it.
fn counted<T>(messages: impl Stream<Item = T> + Send + 'static) -> (Incoming<T>, Arc<AtomicUsize>)
where
    T: prost::Message,
    T: Read,
{
    let read = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&read);
    let frames = messages.map(move |message| {
        count.fetch_add(1, Ordering::SeqCst);
        let mut frame = BytesMut::new();
        frame.put_u8(0);
        frame.put_u32(message.encoded_len() as u32);
        message.encode(&mut frame).expect("BytesMut grows");
        Ok::<_, Infallible>(frame.freeze())
    });
    (Incoming::new(tonic::body::Body::new(Body::from_stream(frames)), None, usize::MAX), read)
}

/// Encodes and decodes a response as a client would, because its list may be pre-encoded.
fn received<T: prost::Message + Default>(response: &T) -> T {
    T::decode(&response.encode_to_vec()[..]).expect("a valid message")
}

/// Returns the counter once all earlier commands have been applied.
async fn settled(node: &mut Node, read: &AtomicUsize) -> usize {
    node.create("barrier", v1::QueueSettings::default()).await.unwrap();
    read.load(Ordering::SeqCst)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_submit_stream_pauses_until_its_responses_are_read() {
    const PER_REQUEST: usize = limits::MAX_PACKAGES_PER_SUBMIT;
    // Each package takes a permit, however they are batched.
    const LIMIT: usize = limits::MAX_SUBMITS_PER_STREAM / PER_REQUEST;
    const ALL: usize = LIMIT + 5;
    let mut node = with_queue().await;
    let requests = (0..ALL as u64).map(|seq| {
        let packages = (0..PER_REQUEST).map(|n| package("jobs", &format!("p{seq}-{n}"))).collect();
        v1::SubmitStreamRequest { seq, packages, atomic: false }
    });
    let (inbound, read) = counted(futures::stream::iter(requests));
    let mut responses = submit::serve(node.api.core.clone(), Call::unrestricted(), inbound);
    // One more request is read, and waits for its permits.
    eventually("the in-flight limit", async || read.load(Ordering::SeqCst) == LIMIT + 1).await;
    assert_eq!(settled(&mut node, &read).await, LIMIT + 1, "reading stops while no response is taken");
    let mut seqs = vec![responses.next().await.unwrap().unwrap().seq];
    eventually("the next", async || read.load(Ordering::SeqCst) == LIMIT + 2).await;
    while let Some(response) = timeout(WAIT, responses.next()).await.unwrap() {
        let response = received(&response.unwrap());
        assert_eq!(response.results.len(), PER_REQUEST);
        assert!(response.results.iter().all(|result| result.error.is_none() && !result.duplicate));
        seqs.push(response.seq);
    }
    seqs.sort_unstable();
    assert!(seqs.into_iter().eq(0..ALL as u64));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn coalesced_submits_share_a_command_and_get_separate_responses() {
    let mut node = single().await;
    node.create("jobs", v1::QueueSettings { max_payload: Some(99), ..Default::default() }).await.unwrap();
    let job = |id| package("jobs", id);
    let large = || v1::NewPackage { payload: vec![0; 100].into(), ..job("large") };
    let all = [
        vec![job("a"), job("b")],
        vec![],
        vec![package("no queue", "c"), large(), job("a")],
        vec![job("d")],
        vec![job("e"), large()],
        vec![job("e")],
    ];
    let requests = (0..).zip(all).map(|(seq, packages)| v1::SubmitStreamRequest { seq, packages, atomic: seq == 4 });
    let responses =
        submit::serve(node.api.core.clone(), Call::unrestricted(), counted(futures::stream::iter(requests)).0);
    let mut responses: Vec<_> =
        timeout(WAIT, responses.map(|response| received(&response.unwrap())).collect()).await.unwrap();
    responses.sort_by_key(|response| response.seq);
    let word = |result: &v1::SubmitResult| match (&result.error, result.duplicate) {
        (Some(_), _) => format!("!{}", result.id),
        (None, true) => format!("={}", result.id),
        (None, false) => format!("+{}", result.id),
    };
    let got: Vec<String> = responses.iter().map(|response| response.results.iter().map(word).collect()).collect();
    assert_eq!(got, ["+a+b", "!", "!c!large=a", "+d", "!e!large", "+e"]);
    let why = &responses[2].results[1].error.as_ref().unwrap().message;
    assert!(why.contains("packages[1].payload"), "{why}");
    assert_eq!(responses[0].revision, responses[3].revision, "they were one command");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn coalesced_completions_are_refused_with_their_own_index() {
    let mut node = single().await;
    node.create("jobs", v1::QueueSettings { max_result: Some(1), ..Default::default() }).await.unwrap();
    node.submit(["a", "b", "c"].map(|id| package("jobs", id)).to_vec()).await.unwrap();
    let mut holder = node.worker(v1::Hello { max_in_flight: 3, ..hello("holder", "jobs") }).await;
    let done = |(delivery, result): (v1::Delivery, &'static str)| {
        let (id, fence) = (delivery.package.unwrap().id, delivery.fence);
        let completion =
            v1::Completion { queue: "jobs".into(), id, fence, result: result.into(), ..Default::default() };
        WorkerRequest::Done(v1::Done { completions: vec![completion] })
    };
    // The fence authorizes a completion, whichever session sends it.
    let requests = holder.delivered().await.into_iter().zip(["", "too long", ""]).map(done);
    let (live, _) =
        opened(&node, [WorkerRequest::Hello(hello("s", "jobs"))].into_iter().chain(requests).collect()).await;
    let mut writer = Writer::Open(live);
    let outcomes = loop {
        let response = timeout(WAIT, writer.next()).await.unwrap().unwrap().unwrap();
        if let Some(WorkerResponse::Settled(settled)) = received(&response).response {
            break settled.outcomes;
        }
    };
    let got: Vec<_> = outcomes.iter().map(|outcome| (&*outcome.id, outcome.status.is_none())).collect();
    assert_eq!(got, [("a", true), ("b", false), ("c", true)]);
    let why = &outcomes[1].status.as_ref().unwrap().message;
    assert!(why.contains("completions[0].result"), "{why}");
}

/// The state machine, field validation and a schema each name the position of the package that they reject.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn errors_in_a_large_request_name_the_right_index() {
    const MANY: usize = SMALL_REQUEST_ITEMS + 8;
    let mut node = single().await;
    let small = v1::QueueSettings { max_payload: Some(2), max_result: Some(2), ..Default::default() };
    node.create("jobs", small).await.unwrap();
    let refused = async |node: &Node, round: usize, change: fn(&mut v1::NewPackage)| {
        let new = |nth| v1::NewPackage { payload: "{}".into(), ..package("jobs", &format!("{round}-{nth}")) };
        let mut packages: Vec<_> = (0..MANY).map(new).collect();
        change(&mut packages[35]);
        let request = counted(futures::stream::iter([v1::SubmitStreamRequest { seq: 7, packages, atomic: false }]));
        let mut responses = submit::serve(node.api.core.clone(), Call::unrestricted(), request.0);
        let response = received(&timeout(WAIT, responses.next()).await.unwrap().unwrap().unwrap());
        assert_eq!((response.seq, response.results.len()), (7, MANY));
        only_refusal(response.results.into_iter().map(|result| result.error))
    };
    assert!(refused(&node, 0, |new| new.payload = "too long".into()).await.contains("packages[35].payload"));
    assert!(refused(&node, 1, |new| new.id = "a\nb".into()).await.contains("packages[35].id"));

    let mut holder = node.worker(v1::Hello { max_in_flight: 2 * MANY as u32, ..hello("holder", "jobs") }).await;
    let done = |delivery: v1::Delivery| v1::Completion {
        queue: "jobs".into(),
        id: delivery.package.unwrap().id,
        fence: delivery.fence,
        ..Default::default()
    };
    let mut plain: Vec<_> = holder.delivered().await.into_iter().map(done).collect();
    let mut other = plain.split_off(MANY - 1);
    (plain[35].result, other[35].id) = ("too long".into(), String::new());
    for (completions, field) in [(plain, "completions[35].result"), (other, "completions[35].id")] {
        let (live, _) = opened(
            &node,
            vec![WorkerRequest::Hello(hello(field, "jobs")), WorkerRequest::Done(v1::Done { completions })],
        )
        .await;
        let (mut writer, mut outcomes) = (Writer::Open(live), Vec::new());
        while outcomes.len() < MANY - 1 {
            let response = timeout(WAIT, writer.next()).await.unwrap().unwrap().unwrap();
            if let Some(WorkerResponse::Settled(settled)) = received(&response).response {
                outcomes.extend(settled.outcomes);
            }
        }
        assert!(only_refusal(outcomes.into_iter().map(|outcome| outcome.status)).contains(field));
    }

    let strict = v1::QueueSettings { payload_schema: Some(r#"{"type": "array"}"#.into()), ..Default::default() };
    node.create("strict", strict).await.unwrap();
    assert!(refused(&node, 2, |new| new.queue = "strict".into()).await.contains("packages[35].payload"));
}

#[track_caller]
fn only_refusal(each: impl Iterator<Item = Option<tonic_types::pb::Status>>) -> String {
    let [only] = each.flatten().collect::<Vec<_>>().try_into().expect("one is refused");
    only.message
}

/// Opens a worker stream that stays connected, and whose responses the test reads directly.
async fn opened(node: &Node, requests: Vec<WorkerRequest>) -> (Arc<LiveStream>, Arc<AtomicUsize>) {
    let requests = requests.into_iter().map(|ask| v1::WorkRequest { received_fence: 0, request: Some(ask) });
    let (inbound, read) = counted(futures::stream::iter(requests).chain(futures::stream::pending()));
    let (opened, live) = oneshot::channel();
    tokio::spawn(serve(node.api.core.clone(), Call::unrestricted(), inbound, opened));
    let Ok(Ok(live)) = live.await else { panic!("the Hello is valid") };
    (live, read)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_worker_stream_pauses_until_its_responses_are_read() {
    const LIMIT: usize = limits::MAX_SETTLES_PER_STREAM;
    const ALL: usize = LIMIT + 50;
    let mut node = with_queue().await;
    let release = |n: usize| {
        let held = vec![v1::Held { queue: "jobs".into(), id: format!("p{n}"), fence: 1 }];
        WorkerRequest::Release(v1::Release { held })
    };
    let requests = [WorkerRequest::Hello(hello("s", "jobs"))].into_iter().chain((0..ALL).map(release)).collect();
    let (live, read) = opened(&node, requests).await;
    // The Hello, the requests in flight, and one that waits for a permit.
    eventually("the in-flight limit", async || read.load(Ordering::SeqCst) == LIMIT + 2).await;
    assert_eq!(settled(&mut node, &read).await, LIMIT + 2, "reading stops while no response is taken");
    let mut writer = Writer::Open(live);
    let mut outcomes = Vec::new();
    while outcomes.len() < ALL {
        let response = timeout(WAIT, writer.next()).await.unwrap().unwrap().unwrap();
        if let Some(WorkerResponse::Settled(settled)) = received(&response).response {
            outcomes.extend(settled.outcomes.into_iter().map(|outcome| outcome.id));
        }
    }
    assert_eq!(read.load(Ordering::SeqCst), ALL + 1);
    assert!(outcomes.into_iter().eq((0..ALL).map(|n| format!("p{n}"))), "each once, in order");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_worker_that_stops_reading_is_disconnected() {
    let node = with_queue().await;
    let (live, _) = opened(&node, vec![WorkerRequest::Hello(hello("s", "jobs"))]).await;
    assert!(live.stream.bound().await.is_some());
    // The Welcome takes the first slot.
    (1..limits::MAX_STREAM_QUEUE).for_each(|_| live.stream.push(Message::Recall { count: 1 }));
    assert!(!live.stream.outbox.ended());
    live.stream.push(Message::Recall { count: 1 });
    let status = timeout(WAIT, Writer::Open(live).next()).await.unwrap().unwrap().unwrap_err();
    assert_eq!(reason(&status).as_deref(), Some("READER_TOO_SLOW"), "{status:?}");
    eventually("the stream ends", async || node.dispatch.streams() == 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_heard_command_is_repeated_if_its_outcome_is_unknown() {
    let node = with_queue().await;
    let (live, _) = opened(&node, vec![WorkerRequest::Hello(hello("s", "jobs"))]).await;
    live.stream.mind_signs_of_life();
    assert!(live.stream.sign_of_life_matters());
    assert!(!live.stream.sign_of_life_matters(), "the command is in flight");
    for error in [ProposeError::Unknown { why: "no answer in time" }, ProposeError::Overloaded] {
        live.answer(HEARD, Err(error));
        assert!(live.stream.sign_of_life_matters(), "the next request repeats it");
        assert!(!live.stream.sign_of_life_matters());
    }
    let outcome = wharf_machine::Outcome { revision: Default::default(), result: Ok(wharf_machine::Reply::Done) };
    live.answer(HEARD, Ok(outcome));
    assert!(!live.stream.sign_of_life_matters(), "it was applied");
}

/// For example, a delayed Hello that arrives long after its worker has disconnected.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_session_whose_client_leaves_before_its_welcome_gets_no_grace() {
    let mut node = with_queue().await;
    let grace = Some(prost_types::Duration { seconds: 600, nanos: 0 });
    let settings = v1::ClusterSettings { session_grace: grace, ..Default::default() };
    node.cluster.set_cluster(v1::SetClusterRequest { settings: Some(settings) }).await.unwrap();
    node.submit(vec![package("jobs", "a")]).await.unwrap();
    node.disk.hang(true);
    let (live, _) = opened(&node, vec![WorkerRequest::Hello(hello("s", "jobs"))]).await;
    let (got, opening) = oneshot::channel();
    assert!(got.send(Ok(live)).is_ok());
    drop(Writer::Opening(opening));
    node.disk.hang(false);
    let given_back = async || {
        let package = node.get("jobs", "a").await.unwrap();
        package.fence > 0 && package.state() == v1::State::Ready
    };
    eventually("the package was leased and released", given_back).await;
    assert!(node.raft.view(|machine| machine.session("s").is_err()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stalled_watcher_buffers_a_bounded_number_of_events_and_is_disconnected() {
    const LIMIT: usize = limits::WATCH_QUEUE;
    let mut node = with_queue().await;
    node.raft.changes().bound(Bounds { count: 2 * LIMIT, bytes: usize::MAX });
    let request = v1::WatchRequest { queue: "jobs".into(), ..Default::default() };
    let others = node.raft.changes().readers();
    let Ok(events) = watch::serve(&node.api.core, &Call::unrestricted(), request) else { panic!("the watch is valid") };
    let began = Instant::now();
    for n in 0..2 {
        let packages = (0..LIMIT).map(|at| package("jobs", &format!("p{n}-{at}"))).collect();
        node.submit(packages).await.unwrap();
    }
    eventually("it is disconnected", async || node.raft.changes().readers() == others).await;
    assert!(began.elapsed() >= Duration::from_millis(limits::WATCH_STALL_MS), "{:?}", began.elapsed());
    let mut got: Vec<_> = events.collect().await;
    let status = got.pop().expect("a final error").unwrap_err();
    assert_eq!(reason(&status).as_deref(), Some("READER_TOO_SLOW"), "{status:?}");
    assert!(got.len() == LIMIT && got.iter().all(Result::is_ok), "queued events are delivered: {}", got.len());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stalled_watcher_buffers_a_bounded_number_of_bytes() {
    const LIMIT: usize = 16;
    const RESULT: usize = limits::WATCH_QUEUE_BYTES / LIMIT - 1024;
    let mut node = with_queue().await;
    node.raft.changes().bound(Bounds { count: usize::MAX, bytes: usize::MAX });
    let states = vec![v1::State::Completed as i32];
    let request = v1::WatchRequest { queue: "jobs".into(), states, ..Default::default() };
    let others = node.raft.changes().readers();
    let Ok(events) = watch::serve(&node.api.core, &Call::unrestricted(), request) else { panic!("the watch is valid") };
    let mut worker = node.worker(hello("s", "jobs")).await;
    worker.welcome().await;
    for n in 0..=LIMIT {
        let id = format!("p{n}");
        node.submit(vec![package("jobs", &id)]).await.unwrap();
        let fence = worker.delivered().await[0].fence;
        let result = vec![0; RESULT].into();
        let completion = v1::Completion { queue: "jobs".into(), id, fence, result, ..Default::default() };
        worker.send(WorkerRequest::Done(v1::Done { completions: vec![completion] })).await;
        assert!(worker.settled().await[0].status.is_none());
    }
    // These changes put the watcher far behind.
    for n in 0..4 * LIMIT {
        node.submit(vec![package("jobs", &format!("later-{n}"))]).await.unwrap();
    }
    eventually("it is disconnected", async || node.raft.changes().readers() == others).await;
    let mut got: Vec<_> = events.collect().await;
    let status = got.pop().expect("a final error").unwrap_err();
    assert_eq!(reason(&status).as_deref(), Some("READER_TOO_SLOW"), "{status:?}");
    assert_eq!(got.len(), 1 + LIMIT, "a bookmark and the queued events");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watcher_gets_a_bookmark_after_many_filtered_changes() {
    let mut node = with_queue().await;
    let request = v1::WatchRequest { queue: "jobs".into(), id_prefix: "none".into(), ..Default::default() };
    let Ok(mut events) = watch::serve(&node.api.core, &Call::unrestricted(), request) else {
        panic!("the watch is valid")
    };
    let begin = timeout(WAIT, events.next()).await.unwrap().unwrap().unwrap().revision;
    for n in 0..=limits::WATCH_BOOKMARK_AFTER / 1000 {
        let packages = (0..1000).map(|at| package("jobs", &format!("p{n}-{at}"))).collect();
        node.submit(packages).await.unwrap();
    }
    let got = timeout(WAIT, events.next()).await.unwrap().unwrap().unwrap();
    assert!(matches!(got.update, Some(v1::watch_response::Update::Bookmark(_))), "{got:?}");
    assert!(got.revision >= begin + limits::WATCH_BOOKMARK_AFTER, "{} after {begin}", got.revision);
}
