//! The bounds of single streams: what their clients do not take holds them back or cuts them off.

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
use crate::api::request::coalesce::FEW;
use crate::api::request::context::Call;
use crate::api::services::package::{submit, watch};
use crate::api::services::worker::{HEARD, Live, Writer, serve};
use crate::dispatch::Message;
use crate::raft::apply::changes::Bounds;
use crate::raft::handle::{ProposeError, Sink};

/// What a client sends, and how many messages of it were read.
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

/// What the client reads of an answer, whose list may be written already.
fn received<T: prost::Message + Default>(answer: &T) -> T {
    T::decode(&answer.encode_to_vec()[..]).expect("it is whole")
}

/// What was read when the log has everything that was sent to it before.
async fn settled(node: &mut Node, read: &AtomicUsize) -> usize {
    node.create("barrier", v1::QueueSettings::default()).await.unwrap();
    read.load(Ordering::SeqCst)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_submit_stream_is_read_only_as_far_as_its_answers_are_taken_and_nothing_is_lost() {
    const A_REQUEST: usize = limits::MAX_PACKAGES_A_SUBMIT;
    // Each package has a place, however many come together.
    const MOST: usize = limits::MAX_SUBMITS_IN_FLIGHT_A_STREAM / A_REQUEST;
    const ALL: usize = MOST + 5;
    let mut node = with_queue().await;
    let requests = (0..ALL as u64).map(|seq| {
        let packages = (0..A_REQUEST).map(|n| package("jobs", &format!("p{seq}-{n}"))).collect();
        v1::SubmitStreamRequest { seq, packages, atomic: false }
    });
    let (inbound, read) = counted(futures::stream::iter(requests));
    let mut answers = submit::serve(node.api.core.clone(), Call::unrestricted(), inbound);
    // One more is read, and waits for its place.
    eventually("as many as may be under way", async || read.load(Ordering::SeqCst) == MOST + 1).await;
    assert_eq!(settled(&mut node, &read).await, MOST + 1, "all are answered, none is taken");
    let mut seqs = vec![answers.next().await.unwrap().unwrap().seq];
    eventually("the next", async || read.load(Ordering::SeqCst) == MOST + 2).await;
    while let Some(answer) = timeout(WAIT, answers.next()).await.unwrap() {
        let answer = received(&answer.unwrap());
        assert_eq!(answer.results.len(), A_REQUEST);
        assert!(answer.results.iter().all(|result| result.error.is_none() && !result.duplicate));
        seqs.push(answer.seq);
    }
    seqs.sort_unstable();
    assert!(seqs.into_iter().eq(0..ALL as u64));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn submits_that_arrive_together_share_a_command_and_each_has_its_own_answer() {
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
    let answers =
        submit::serve(node.api.core.clone(), Call::unrestricted(), counted(futures::stream::iter(requests)).0);
    let mut answers: Vec<_> = timeout(WAIT, answers.map(|answer| received(&answer.unwrap())).collect()).await.unwrap();
    answers.sort_by_key(|answer| answer.seq);
    let word = |result: &v1::SubmitResult| match (&result.error, result.duplicate) {
        (Some(_), _) => format!("!{}", result.id),
        (None, true) => format!("={}", result.id),
        (None, false) => format!("+{}", result.id),
    };
    let told: Vec<String> = answers.iter().map(|answer| answer.results.iter().map(word).collect()).collect();
    assert_eq!(told, ["+a+b", "!", "!c!large=a", "+d", "!e!large", "+e"]);
    let why = &answers[2].results[1].error.as_ref().unwrap().message;
    assert!(why.contains("packages[1].payload"), "{why}");
    assert_eq!(answers[0].revision, answers[3].revision, "they were one command");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn completions_that_arrive_together_are_each_refused_by_their_own_place() {
    let mut node = single().await;
    node.create("jobs", v1::QueueSettings { max_result: Some(1), ..Default::default() }).await.unwrap();
    node.submit(["a", "b", "c"].map(|id| package("jobs", id)).to_vec()).await.unwrap();
    let mut holder = node.worker(v1::Hello { max_in_flight: 3, ..hello("holder", "jobs") }).await;
    let done = |(delivery, result): (v1::Delivery, &'static str)| {
        let (id, fence) = (delivery.package.unwrap().id, delivery.fence);
        let completion =
            v1::Completion { queue: "jobs".into(), id, fence, result: result.into(), ..Default::default() };
        Ask::Done(v1::Done { completions: vec![completion] })
    };
    // They stand on their fences, whoever says them.
    let requests = holder.delivered().await.into_iter().zip(["", "too long", ""]).map(done);
    let (live, _) = opened(&node, [Ask::Hello(hello("s", "jobs"))].into_iter().chain(requests).collect()).await;
    let mut writer = Writer::Open(live);
    let outcomes = loop {
        let answer = timeout(WAIT, writer.next()).await.unwrap().unwrap().unwrap();
        if let Some(Tell::Settled(settled)) = received(&answer).response {
            break settled.outcomes;
        }
    };
    let told: Vec<_> = outcomes.iter().map(|outcome| (&*outcome.id, outcome.status.is_none())).collect();
    assert_eq!(told, [("a", true), ("b", false), ("c", true)]);
    let why = &outcomes[1].status.as_ref().unwrap().message;
    assert!(why.contains("completions[0].result"), "{why}");
}

/// The state machine, field validation and a schema each name the position of the package that they reject.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn among_many_each_is_refused_by_its_own_place() {
    const MANY: usize = FEW + 8;
    let mut node = single().await;
    let small = v1::QueueSettings { max_payload: Some(2), max_result: Some(2), ..Default::default() };
    node.create("jobs", small).await.unwrap();
    let refused = async |node: &Node, round: usize, change: fn(&mut v1::NewPackage)| {
        let new = |nth| v1::NewPackage { payload: "{}".into(), ..package("jobs", &format!("{round}-{nth}")) };
        let mut packages: Vec<_> = (0..MANY).map(new).collect();
        change(&mut packages[35]);
        let request = counted(futures::stream::iter([v1::SubmitStreamRequest { seq: 7, packages, atomic: false }]));
        let mut answers = submit::serve(node.api.core.clone(), Call::unrestricted(), request.0);
        let answer = received(&timeout(WAIT, answers.next()).await.unwrap().unwrap().unwrap());
        assert_eq!((answer.seq, answer.results.len()), (7, MANY));
        only_refusal(answer.results.into_iter().map(|result| result.error))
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
        let (live, _) =
            opened(&node, vec![Ask::Hello(hello(field, "jobs")), Ask::Done(v1::Done { completions })]).await;
        let (mut writer, mut outcomes) = (Writer::Open(live), Vec::new());
        while outcomes.len() < MANY - 1 {
            let answer = timeout(WAIT, writer.next()).await.unwrap().unwrap().unwrap();
            if let Some(Tell::Settled(settled)) = received(&answer).response {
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

/// A worker's stream whose answers are taken by hand; its client stays.
async fn opened(node: &Node, requests: Vec<Ask>) -> (Arc<Live>, Arc<AtomicUsize>) {
    let requests = requests.into_iter().map(|ask| v1::WorkRequest { received_fence: 0, request: Some(ask) });
    let (inbound, read) = counted(futures::stream::iter(requests).chain(futures::stream::pending()));
    let (opened, live) = oneshot::channel();
    tokio::spawn(serve(node.api.core.clone(), Call::unrestricted(), inbound, opened));
    let Ok(Ok(live)) = live.await else { panic!("the Hello is good") };
    (live, read)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_worker_is_read_only_as_far_as_it_takes_its_answers() {
    const MOST: usize = limits::MAX_SETTLES_IN_FLIGHT_A_STREAM;
    const ALL: usize = MOST + 50;
    let mut node = with_queue().await;
    let release = |n: usize| {
        let held = vec![v1::Held { queue: "jobs".into(), id: format!("p{n}"), fence: 1 }];
        Ask::Release(v1::Release { held })
    };
    let requests = [Ask::Hello(hello("s", "jobs"))].into_iter().chain((0..ALL).map(release)).collect();
    let (live, read) = opened(&node, requests).await;
    // The Hello, those under way, and one that waits for its place.
    eventually("as many as may be under way", async || read.load(Ordering::SeqCst) == MOST + 2).await;
    assert_eq!(settled(&mut node, &read).await, MOST + 2, "all are answered, none is taken");
    let mut writer = Writer::Open(live);
    let mut outcomes = Vec::new();
    while outcomes.len() < ALL {
        let answer = timeout(WAIT, writer.next()).await.unwrap().unwrap().unwrap();
        if let Some(Tell::Settled(settled)) = received(&answer).response {
            outcomes.extend(settled.outcomes.into_iter().map(|outcome| outcome.id));
        }
    }
    assert_eq!(read.load(Ordering::SeqCst), ALL + 1);
    assert!(outcomes.into_iter().eq((0..ALL).map(|n| format!("p{n}"))), "each once, in order");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_worker_that_takes_nothing_is_cut_off_by_name_once_too_much_waits() {
    let node = with_queue().await;
    let (live, _) = opened(&node, vec![Ask::Hello(hello("s", "jobs"))]).await;
    assert!(live.stream.bound().await.is_some());
    // The welcome is the first.
    (1..limits::MAX_STREAM_QUEUE).for_each(|_| live.stream.push(Message::Recall { count: 1 }));
    assert!(!live.stream.outbox.ended());
    live.stream.push(Message::Recall { count: 1 });
    let status = timeout(WAIT, Writer::Open(live).next()).await.unwrap().unwrap().unwrap_err();
    assert_eq!(reason(&status).as_deref(), Some("READER_TOO_SLOW"), "{status:?}");
    eventually("its end", async || node.dispatch.streams() == 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sign_of_life_is_said_again_if_it_may_not_have_reached_the_state() {
    let node = with_queue().await;
    let (live, _) = opened(&node, vec![Ask::Hello(hello("s", "jobs"))]).await;
    live.stream.mind_signs_of_life();
    assert!(live.stream.sign_of_life_matters());
    assert!(!live.stream.sign_of_life_matters(), "it is on its way");
    for error in [ProposeError::Unknown { why: "no answer in time" }, ProposeError::Overloaded] {
        live.answer(HEARD, Err(error));
        assert!(live.stream.sign_of_life_matters(), "nobody knows: the next request says it again");
        assert!(!live.stream.sign_of_life_matters());
    }
    let outcome = wharf_machine::Outcome { revision: Default::default(), result: Ok(wharf_machine::Reply::Done) };
    live.answer(HEARD, Ok(outcome));
    assert!(!live.stream.sign_of_life_matters(), "the state knows");
}

/// Such as a Hello that was held up on its way, and arrives when its worker has long said goodbye.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_session_whose_client_is_gone_before_its_welcome_is_not_waited_for() {
    let mut node = with_queue().await;
    let grace = Some(prost_types::Duration { seconds: 600, nanos: 0 });
    let settings = v1::ClusterSettings { session_grace: grace, ..Default::default() };
    node.cluster.set_cluster(v1::SetClusterRequest { settings: Some(settings) }).await.unwrap();
    node.submit(vec![package("jobs", "a")]).await.unwrap();
    node.disk.hang(true);
    let (live, _) = opened(&node, vec![Ask::Hello(hello("s", "jobs"))]).await;
    let (told, opening) = oneshot::channel();
    assert!(told.send(Ok(live)).is_ok());
    drop(Writer::Opening(opening));
    node.disk.hang(false);
    let given_back = async || {
        let package = node.get("jobs", "a").await.unwrap();
        package.fence > 0 && package.state() == v1::State::Ready
    };
    eventually("it had the package for a moment", given_back).await;
    assert!(node.raft.view(|machine| machine.session("s").is_err()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watcher_that_takes_nothing_has_so_many_events_on_their_way_and_is_cut_off_once_far_behind() {
    const MOST: usize = limits::WATCH_QUEUE;
    let mut node = with_queue().await;
    node.raft.changes().bound(Bounds { count: 2 * MOST, bytes: usize::MAX });
    let request = v1::WatchRequest { queue: "jobs".into(), ..Default::default() };
    let others = node.raft.changes().readers();
    let Ok(events) = watch::serve(&node.api.core, &Call::unrestricted(), request) else { panic!("it may watch") };
    let began = Instant::now();
    for n in 0..2 {
        let packages = (0..MOST).map(|at| package("jobs", &format!("p{n}-{at}"))).collect();
        node.submit(packages).await.unwrap();
    }
    eventually("it is cut off", async || node.raft.changes().readers() == others).await;
    assert!(began.elapsed() >= Duration::from_millis(limits::WATCH_STALL_MS), "{:?}", began.elapsed());
    let mut told: Vec<_> = events.collect().await;
    let status = told.pop().expect("a last word").unwrap_err();
    assert_eq!(reason(&status).as_deref(), Some("READER_TOO_SLOW"), "{status:?}");
    assert!(told.len() == MOST && told.iter().all(Result::is_ok), "what was on its way comes: {}", told.len());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watcher_that_takes_nothing_has_so_many_bytes_on_their_way() {
    const MOST: usize = 16;
    const RESULT: usize = limits::WATCH_QUEUE_BYTES / MOST - 1024;
    let mut node = with_queue().await;
    node.raft.changes().bound(Bounds { count: usize::MAX, bytes: usize::MAX });
    let states = vec![v1::State::Completed as i32];
    let request = v1::WatchRequest { queue: "jobs".into(), states, ..Default::default() };
    let others = node.raft.changes().readers();
    let Ok(events) = watch::serve(&node.api.core, &Call::unrestricted(), request) else { panic!("it may watch") };
    let mut worker = node.worker(hello("s", "jobs")).await;
    worker.welcome().await;
    for n in 0..=MOST {
        let id = format!("p{n}");
        node.submit(vec![package("jobs", &id)]).await.unwrap();
        let fence = worker.delivered().await[0].fence;
        let result = vec![0; RESULT].into();
        let completion = v1::Completion { queue: "jobs".into(), id, fence, result, ..Default::default() };
        worker.ask(Ask::Done(v1::Done { completions: vec![completion] })).await;
        assert!(worker.settled().await[0].status.is_none());
    }
    // By these it falls far behind.
    for n in 0..4 * MOST {
        node.submit(vec![package("jobs", &format!("later-{n}"))]).await.unwrap();
    }
    eventually("it is cut off", async || node.raft.changes().readers() == others).await;
    let mut told: Vec<_> = events.collect().await;
    let status = told.pop().expect("a last word").unwrap_err();
    assert_eq!(reason(&status).as_deref(), Some("READER_TOO_SLOW"), "{status:?}");
    assert_eq!(told.len(), 1 + MOST, "a bookmark, and what was on its way");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watcher_that_hears_nothing_of_many_changes_is_told_how_far_it_is() {
    let mut node = with_queue().await;
    let request = v1::WatchRequest { queue: "jobs".into(), id_prefix: "none".into(), ..Default::default() };
    let Ok(mut events) = watch::serve(&node.api.core, &Call::unrestricted(), request) else { panic!("it may watch") };
    let begin = timeout(WAIT, events.next()).await.unwrap().unwrap().unwrap().revision;
    for n in 0..=limits::WATCH_BOOKMARK_AFTER / 1000 {
        let packages = (0..1000).map(|at| package("jobs", &format!("p{n}-{at}"))).collect();
        node.submit(packages).await.unwrap();
    }
    let told = timeout(WAIT, events.next()).await.unwrap().unwrap().unwrap();
    assert!(matches!(told.update, Some(v1::watch_response::Update::Bookmark(_))), "{told:?}");
    assert!(told.revision >= begin + limits::WATCH_BOOKMARK_AFTER, "{} after {begin}", told.revision);
}
