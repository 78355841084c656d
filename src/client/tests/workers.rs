//! Workers whose streams break, move to another node or end.

use super::memory::Memory;
use super::*;

#[tokio::test]
async fn a_worker_reattaches_with_its_leases_and_resends_settlements() {
    let mut fake = Fake::start().await;
    let gate = Arc::new(tokio::sync::Semaphore::new(0));
    let handler_gate = gate.clone();
    let worker = fake.client().worker(["jobs"]).concurrency(2).max_in_flight(64).build();
    let run = tokio::spawn(worker.run(move |delivery: worker::Delivery| {
        let gate = handler_gate.clone();
        async move {
            // The first finishes at once, and the others when the test allows it.
            if delivery.fence != 10 {
                gate.acquire().await.expect("the gate is not closed").forget();
            }
            Ok::<_, Failure>(delivery.id.clone())
        }
    }));

    let mut stream = fake.stream().await;
    let hello = stream.hello().await;
    assert!(hello.held.is_empty());
    stream.welcome(&hello, &[]).await;
    stream.deliver(&[10, 11, 12, 13]).await;
    assert_eq!(stream.done().await, [10]);
    // The acknowledgement is lost with the stream.
    stream.cut().await;

    let mut stream = fake.stream().await;
    let again = stream.hello().await;
    assert_eq!(again.session, hello.session);
    let held: Vec<u64> = again.held.iter().map(|held| held.fence).collect();
    assert_eq!(held, [10, 11, 12, 13], "done, running and unstarted are all held");
    use verdict::Kind::{Gone, Keep};
    stream.welcome(&again, &[Keep, Keep, Keep, Gone]).await;
    // The cluster redelivers, with the same fence, what it believes was not received.
    stream.deliver(&[11]).await;
    assert_eq!(stream.done().await, [10], "the unanswered completion is sent again");
    stream.settled(&[10]).await;
    gate.add_permits(2);
    let mut finished = stream.done().await;
    if finished.len() == 1 {
        finished.extend(stream.done().await);
    }
    finished.sort();
    assert_eq!(finished, [11, 12]);
    stream.settled(&[11, 12]).await;
    stream.respond(ToWorker::EndOfWork(EndOfWork { queue: "jobs".into() })).await;
    assert!(matches!(stream.next().await, (13, FromWorker::Drain(_))));
    drop(stream);
    let summary = run.await.expect("no panic").expect("the worker succeeds");
    assert_eq!(
        summary,
        worker::Summary { delivered: 4, completed: 3, lost: 1, reattached: 1, end_of_work: true, ..Default::default() }
    );
}

#[tokio::test]
async fn a_worker_continues_without_a_queue_deleted_during_a_disconnect() {
    let mut fake = Fake::start().await;
    let gate = Arc::new(tokio::sync::Semaphore::new(0));
    let handler_gate = gate.clone();
    let worker = fake.client().worker(["jobs", "default/gone"]).build();
    let run = tokio::spawn(worker.run(move |_| {
        let gate = handler_gate.clone();
        async move {
            gate.acquire().await.expect("the gate is not closed").forget();
            Ok::<_, Failure>(())
        }
    }));
    let mut stream = fake.stream().await;
    let hello = stream.hello().await;
    stream.welcome(&hello, &[]).await;
    stream.deliver(&[1]).await;
    stream.cut().await;

    let mut refused = fake.stream().await;
    refused.hello().await;
    let mut details = ErrorDetails::new();
    details.set_error_info("QUEUE_NOT_FOUND", "wharf", [("queue".to_owned(), "gone".to_owned())]);
    let status = Status::with_error_details(Code::NotFound, "refused", details);
    refused.to_worker.send(Err(status)).await.expect("the worker listens");

    let mut stream = fake.stream().await;
    let hello = stream.hello().await;
    assert_eq!(Vec::from_iter(hello.subscriptions.iter().map(|each| &each.queue)), ["jobs"]);
    stream.welcome(&hello, &[verdict::Kind::Keep]).await;
    gate.add_permits(1);
    assert_eq!(stream.done().await, [1], "the handler kept running");
    stream.settled(&[1]).await;
    stream.respond(ToWorker::EndOfWork(EndOfWork { queue: "jobs".into() })).await;
    assert!(matches!(stream.next().await.1, FromWorker::Drain(_)));
    drop(stream);
    let summary = run.await.expect("no panic").expect("the worker succeeds");
    assert!(summary.end_of_work && summary.completed == 1, "{summary:?}");
}

#[tokio::test]
async fn a_worker_skips_a_dead_node_and_follows_goaway() {
    let (mut first, mut leader) = (Fake::start().await, Fake::start().await);
    let addrs = format!("{CLOSED_ADDR},{}", first.addr);
    let client = Client::new(&addrs).expect("the addresses are valid");
    let run = tokio::spawn(client.worker(["jobs"]).run(|_| async { Ok::<_, Failure>(()) }));
    let mut stream = first.stream().await;
    let hello = stream.hello().await;
    stream.welcome(&hello, &[]).await;
    let goaway = Goaway { leader: leader.addr.clone(), reason: "another leads".into() };
    stream.respond(ToWorker::Goaway(goaway)).await;
    let mut stream = leader.stream().await;
    let hello = stream.hello().await;
    stream.welcome(&hello, &[]).await;
    stream.respond(ToWorker::EndOfWork(EndOfWork { queue: "default/jobs".into() })).await;
    assert!(matches!(stream.next().await.1, FromWorker::Drain(_)));
    drop(stream);
    assert!(run.await.expect("no panic").expect("the worker succeeds").end_of_work);
}

#[tokio::test]
async fn a_worker_moves_to_the_leader_unless_it_is_unreachable() {
    let (mut follower, mut leader) = (Fake::start().await, Fake::start().await);
    *follower.node.leader.lock() = Some(leader.addr.clone());
    *leader.node.leader.lock() = Some(leader.addr.clone());
    let run = tokio::spawn(follower.client().worker(["jobs"]).run(|_| async { Ok::<_, Failure>(()) }));
    let mut stream = follower.stream().await;
    let hello = stream.hello().await;
    stream.welcome(&hello, &[]).await;
    let mut stream = leader.stream().await;
    assert_eq!(stream.hello().await.session, hello.session);
    stream.welcome(&hello, &[]).await;

    // From now on, the follower reports an unreachable leader.
    *follower.node.leader.lock() = Some(CLOSED_ADDR.to_owned());
    stream.respond(ToWorker::Goaway(Goaway { leader: String::new(), reason: "leadership ended".into() })).await;
    let mut stream = follower.stream().await;
    let hello = stream.hello().await;
    stream.welcome(&hello, &[]).await;
    stream.respond(ToWorker::EndOfWork(EndOfWork { queue: "jobs".into() })).await;
    assert!(matches!(stream.next().await.1, FromWorker::Drain(_)), "it stays on the follower's stream");
    drop(stream);
    assert!(run.await.expect("no panic").expect("the worker succeeds").end_of_work);
}

#[tokio::test]
async fn a_draining_worker_releases_prefetched_packages() {
    let mut fake = Fake::start().await;
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let gate = Arc::new(tokio::sync::Semaphore::new(0));
    let handler_gate = gate.clone();
    let (started, mut starts) = mpsc::channel(1);
    let worker = fake.client().worker(["jobs"]).drain_on(async move { drop(stopped.await) }).build();
    let run = tokio::spawn(worker.run(move |_| {
        let (gate, started) = (handler_gate.clone(), started.clone());
        async move {
            started.send(()).await.expect("the test waits for it");
            gate.acquire().await.expect("the gate is not closed").forget();
            Err::<(), _>(Failure::permanent("no good"))
        }
    }));
    let mut stream = fake.stream().await;
    let hello = stream.hello().await;
    stream.welcome(&hello, &[]).await;
    stream.deliver(&[1, 2, 3]).await;
    starts.recv().await.expect("the first is started");
    stop.send(()).expect("the worker listens");
    let (received, release) = stream.next().await;
    let FromWorker::Release(release) = release else { panic!("expected a Release, got {release:?}") };
    assert_eq!(release.held.iter().map(|held| held.fence).collect::<Vec<_>>(), [2, 3]);
    assert_eq!(received, 3);
    assert!(matches!(stream.next().await.1, FromWorker::Drain(_)));
    stream.settled(&[2, 3]).await;
    gate.add_permits(1);
    let FromWorker::Fail(fail) = stream.next().await.1 else { panic!("expected a Fail") };
    assert!(fail.failed[0].permanent);
    stream.settled(&[1]).await;
    drop(stream);
    let summary = run.await.expect("no panic").expect("the worker succeeds");
    assert_eq!(summary, worker::Summary { delivered: 3, failed: 1, released: 2, ..Default::default() });
}

#[tokio::test]
async fn a_fast_handler_raises_the_default_credit_before_its_completion() {
    let mut fake = Fake::start().await;
    let run = tokio::spawn(fake.client().worker(["jobs"]).build().run(|_| async { Ok::<_, Failure>(()) }));
    let mut stream = fake.stream().await;
    let hello = stream.hello().await;
    stream.welcome(&hello, &[]).await;
    stream.deliver(&[1]).await;
    let FromWorker::SetCredit(credit) = stream.next_with_credit().await.1 else { panic!("expected a SetCredit") };
    assert!(credit.max_in_flight > hello.max_in_flight, "{credit:?} after {hello:?}");
    assert_eq!(stream.done().await, [1]);
    run.abort();
}

#[tokio::test]
async fn a_worker_whose_session_was_closed_settles_the_rest_and_stops() {
    let mut fake = Fake::start().await;
    let worker = fake.client().worker(["jobs"]).max_in_flight(64).build();
    let run = tokio::spawn(worker.run(|_| async { Ok::<_, Failure>(()) }));
    let mut stream = fake.stream().await;
    let hello = stream.hello().await;
    stream.welcome(&hello, &[]).await;
    stream.deliver(&[1]).await;
    assert_eq!(stream.done().await, [1]);
    // An operator drained the session, and the stream ends before the outcome arrives.
    drop(stream);
    let mut stream = fake.stream().await;
    let hello = stream.hello().await;
    assert_eq!(hello.held.len(), 1);
    stream.welcome(&hello, &[verdict::Kind::Settled]).await;
    assert!(matches!(stream.next().await.1, FromWorker::Drain(_)));
    drop(stream);
    let summary = run.await.expect("no panic").expect("the worker succeeds");
    assert_eq!(summary, worker::Summary { delivered: 1, completed: 1, reattached: 1, ..Default::default() });
}

#[tokio::test]
async fn a_revoked_handler_is_cancelled_and_a_panic_is_a_failure() {
    let mut fake = Fake::start().await;
    let worker = fake.client().worker(["jobs"]).max_in_flight(64).build();
    let run = tokio::spawn(worker.run(|delivery: worker::Delivery| async move {
        if delivery.fence == 1 {
            delivery.cancelled().cancelled().await;
            return Ok(());
        }
        if delivery.fence == 2 {
            panic!("on purpose");
        }
        Err(Failure::new("no"))
    }));
    let mut stream = fake.stream().await;
    let hello = stream.hello().await;
    stream.welcome(&hello, &[]).await;
    stream.deliver(&[1, 2]).await;
    let held = vec![Held { queue: "jobs".into(), id: "p1".into(), fence: 1 }];
    stream.respond(ToWorker::Revoke(Revoke { held, reason: "cancelled".into() })).await;
    let FromWorker::Fail(fail) = stream.next().await.1 else { panic!("expected a Fail") };
    assert_eq!((fail.failed[0].fence, fail.failed[0].code.as_str()), (2, "PANIC"));
    stream.settled(&[2]).await;
    stream.respond(ToWorker::EndOfWork(EndOfWork { queue: "jobs".into() })).await;
    assert!(matches!(stream.next_with_credit().await.1, FromWorker::Drain(_) | FromWorker::SetCredit(_)));
    drop(stream);
    // The stream may break before or after the worker has drained. Either way, it holds nothing.
    let summary = tokio::time::timeout(SOON, run)
        .await
        .expect("the worker stops")
        .expect("no panic")
        .expect("the worker succeeds");
    assert_eq!((summary.lost, summary.failed), (1, 1));
}

#[tokio::test(start_paused = true)]
async fn a_worker_fails_if_it_cannot_attach_in_time() {
    let client = Memory::default().client("closed:1");
    let worker = client.worker(["jobs"]).attach_timeout(Duration::from_millis(50));
    let error = worker.run(|_| async { Ok::<_, Failure>(()) }).await.expect_err("nothing listens");
    assert_eq!(error.code(), Code::Unavailable);
    assert!(!error.is_unknown());
}

#[tokio::test]
async fn a_cut_off_worker_cancels_its_handler_and_starts_nothing_until_it_reconnects() {
    let mut fake = Fake::start().await;
    let (events, mut seen) = mpsc::channel(8);
    let worker = fake.client().worker(["jobs"]).concurrency(1).max_in_flight(4).build();
    tokio::spawn(worker.run(move |delivery: worker::Delivery| {
        let events = events.clone();
        async move {
            events.send(("started", delivery.fence)).await.unwrap();
            delivery.cancelled().cancelled().await;
            events.send(("cancelled", delivery.fence)).await.unwrap();
            Err::<(), _>(Failure::release())
        }
    }));
    let mut stream = fake.stream().await;
    let hello = stream.hello().await;
    stream.welcome(&hello, &[]).await;
    stream.deliver(&[1, 2]).await;
    assert_eq!(seen.recv().await, Some(("started", 1)));
    stream.cut().await;
    let event = async {
        loop {
            fake.stream().await.cut().await;
            if let Ok(event) = seen.try_recv() {
                break event;
            }
        }
    };
    assert_eq!(tokio::time::timeout(Duration::from_secs(60), event).await, Ok(("cancelled", 1)));
    let mut stream = fake.stream().await;
    let hello = stream.hello().await;
    assert!(seen.is_empty());
    stream.welcome(&hello, &[verdict::Kind::Keep; 2]).await;
    assert_eq!(seen.recv().await, Some(("started", 2)));
}

/// What tonic makes of a proxy's response that has no body.
fn proxy_page(code: Code, http: u16) -> Status {
    Status::new(code, format!("grpc-status header missing, mapped from HTTP status code {http}"))
}

#[tokio::test]
async fn only_a_worker_that_has_had_a_session_waits_out_a_temporary_refusal() {
    let token = tempfile::NamedTempFile::new().expect("a temporary file");
    std::fs::write(&token, "wharf_0123456789abcdef").expect("the file is writable");
    let from_file = Security { token_file: Some(token.path().into()), ..Security::default() };
    let fixed = Security { token: Some("wharf_0123456789abcdef".into()), ..Security::default() };
    let expired = refusal(Code::Unauthenticated, "TOKEN_EXPIRED");
    for (security, had_session, status, waits) in [
        (&from_file, true, expired.clone(), true),
        (&from_file, false, expired.clone(), false),
        (&fixed, true, expired, false),
        (&from_file, true, refusal(Code::Unauthenticated, "UNAUTHENTICATED"), false),
        (&fixed, true, proxy_page(Code::Unauthenticated, 401), true),
        (&fixed, true, proxy_page(Code::Unimplemented, 404), true),
        (&fixed, false, proxy_page(Code::Unimplemented, 404), false),
    ] {
        let mut fake = Fake::start().await;
        let client = Client::builder(&fake.addr).security(security.clone()).build().expect("the settings are valid");
        let mut run = tokio::spawn(client.worker(["jobs"]).run(async |_| Ok::<_, Failure>(())));
        let mut stream = fake.stream().await;
        let hello = stream.hello().await;
        if had_session {
            stream.welcome(&hello, &[]).await;
        }
        // The refusal ends the stream, and then answers the next Hello.
        for _ in 0..2 {
            stream.to_worker.send(Err(status.clone())).await.expect("the worker listens");
            tokio::select! {
                next = fake.stream() => stream = next,
                ended = &mut run => {
                    assert_eq!(ended.expect("no panic").expect_err("the worker fails").code(), status.code());
                    break;
                }
            }
        }
        assert_eq!(!run.is_finished(), waits, "{status:?}, after a session: {had_session}");
        run.abort();
    }
}

#[tokio::test(start_paused = true)]
async fn at_the_drain_timeout_handlers_are_cancelled_and_their_packages_released() {
    let net = Memory::default();
    let mut fake = net.node("node:1");
    let (started, mut running) = mpsc::channel(2);
    let (drain, cleaned_up) = (tokio_util::sync::CancellationToken::new(), Arc::new(AtomicUsize::new(0)));
    let worker = net.client(&fake.addr).worker(["jobs"]).concurrency(2).drain_on(drain.clone().cancelled_owned());
    let worker = worker.drain_timeout(Duration::ZERO).cancel_grace(Duration::from_secs(1));
    let counter = cleaned_up.clone();
    let run = tokio::spawn(worker.run(move |delivery: worker::Delivery| {
        let (started, counter) = (started.clone(), counter.clone());
        async move {
            started.send(()).await.expect("the test listens");
            delivery.cancelled().cancelled().await;
            if delivery.fence == 11 {
                futures::future::pending::<()>().await;
            }
            counter.fetch_add(1, Ordering::Relaxed);
            Err::<(), _>(Failure::new("interrupted"))
        }
    }));
    let mut stream = fake.stream().await;
    let hello = stream.hello().await;
    stream.welcome(&hello, &[]).await;
    stream.deliver(&[10, 11]).await;
    running.recv().await;
    running.recv().await;
    drain.cancel();

    let mut released = Vec::new();
    while released.len() < 2 {
        match stream.next().await.1 {
            FromWorker::Release(release) => released.extend(release.held.iter().map(|held| held.fence)),
            FromWorker::Drain(_) => continue,
            other => panic!("expected a Release, got {other:?}"),
        }
        assert_eq!(cleaned_up.load(Ordering::Relaxed), 1, "a package was released before its handler returned");
    }
    assert_eq!(released, [10, 11]);
    stream.settled(&released).await;
    drop(stream);
    assert_eq!(run.await.expect("no panic").expect("the worker succeeds").abandoned, 2);
}
