//! High-throughput features: submit callbacks, inline handlers, batch sizes and the submit window.

use super::memory::Memory;
use super::*;

#[tokio::test]
async fn an_inline_handler_settles_a_delivery_batch_in_one_message() {
    let mut fake = Fake::start().await;
    let order = Arc::new(Mutex::new(Vec::new()));
    let seen = order.clone();
    let worker = fake.client().worker(["jobs"]).max_in_flight(100).build();
    let completed = worker.completed();
    let run = tokio::spawn(worker.run_inline(move |delivery: worker::Delivery| {
        seen.lock().push(delivery.fence);
        match delivery.fence {
            11 => {
                let refused = futures::FutureExt::now_or_never(delivery.extend(None, ""));
                assert!(matches!(refused, Some(Err(_))), "an inline handler cannot extend its lease");
                Ok("done")
            }
            12 => Err(worker::Failure::permanent("no")),
            13 => panic!("broken"),
            _ => Ok("done"),
        }
    }));
    let mut stream = fake.stream().await;
    let hello = stream.hello().await;
    assert_eq!((hello.max_in_flight, hello.concurrency), (100, 100), "the concurrency equals the credit");
    stream.welcome(&hello, &[]).await;
    stream.deliver(&[10, 11, 12, 13, 14]).await;
    assert_eq!(stream.done().await, [10, 11, 14]);
    let FromWorker::Fail(fail) = stream.next().await.1 else { panic!("expected a Fail") };
    assert_eq!(fail.failed.iter().map(|failed| failed.fence).collect::<Vec<_>>(), [12, 13]);
    assert!(fail.failed[0].permanent && fail.failed[1].code == "PANIC", "{fail:?}");
    assert_eq!(*order.lock(), [10, 11, 12, 13, 14]);

    // After a reconnect, an unacknowledged settlement is resent without running the handler again.
    stream.settled(&[11, 12, 13, 14]).await;
    stream.cut().await;
    let mut stream = fake.stream().await;
    let hello = stream.hello().await;
    assert_eq!(hello.held.iter().map(|held| held.fence).collect::<Vec<_>>(), [10]);
    stream.welcome(&hello, &[verdict::Kind::Keep]).await;
    assert_eq!(stream.done().await, [10]);
    stream.settled(&[10]).await;
    assert_eq!(order.lock().len(), 5);
    stream.respond(ToWorker::EndOfWork(EndOfWork { queue: "jobs".into() })).await;
    drop(stream);
    let summary = tokio::time::timeout(SOON, run)
        .await
        .expect("the worker stops")
        .expect("no panic")
        .expect("the worker succeeds");
    assert_eq!((summary.delivered, summary.completed, summary.failed), (5, 3, 2));
    assert_eq!(completed.load(Ordering::Relaxed), 3);
    assert!(summary.end_of_work);
}

#[tokio::test]
async fn a_worker_with_a_batch_of_one_settles_one_by_one() {
    let mut fake = Fake::start().await;
    let worker = fake.client().worker(["jobs"]).batch(1).build();
    let run = tokio::spawn(worker.run_inline(|_| Ok::<_, worker::Failure>(())));
    let mut stream = fake.stream().await;
    let hello = stream.hello().await;
    stream.welcome(&hello, &[]).await;
    stream.deliver(&[1, 2, 3]).await;
    for fence in 1..=3 {
        assert_eq!(stream.done().await, [fence]);
    }
    run.abort();
}

#[tokio::test]
async fn callbacks_report_results_and_retries() {
    let fake = Fake::start().await;
    *fake.node.refusals.lock() = vec![refusal(Code::Unavailable, "NO_LEADER")];
    let retried = Arc::new(Mutex::new(Vec::new()));
    let recorded = retried.clone();
    let on_retry = move |packages: usize, error: &Error| recorded.lock().push((packages, error.reason().to_owned()));
    let messages = Arc::new(AtomicUsize::new(0));
    let counted = messages.clone();
    let on_answers = move || {
        counted.fetch_add(1, Ordering::Relaxed);
    };
    let submitter = fake.client().submitter().batch(3).window(10).on_retry(on_retry).on_answers(on_answers).build();
    let answers = Arc::new(Mutex::new(Vec::new()));
    for at in 0..10 {
        let permit = submitter.reserve().await.expect("a slot is free");
        let answers = answers.clone();
        let package = NewPackage::new("jobs", "x").with_id(format!("p{at}"));
        permit.submit_then(package, move |answer| answers.lock().push((at, answer.expect("accepted").id.into_owned())));
    }
    submitter.close().await;
    let mut answers = answers.lock().clone();
    answers.sort();
    assert_eq!(answers, (0..10).map(|at| (at, format!("p{at}"))).collect::<Vec<_>>());
    assert!(fake.node.submits.load(Ordering::Relaxed) >= 5, "at most 3 packages per message, and one retry");
    assert!((4..=10).contains(&messages.load(Ordering::Relaxed)), "called once per response");
    let retried = retried.lock();
    assert_eq!((retried.len(), retried[0].1.as_str()), (1, "NO_LEADER"));
    assert!((1..=10).contains(&retried[0].0), "{retried:?}");
}

#[tokio::test]
async fn a_panicking_callback_does_not_affect_others() {
    let fake = Fake::start().await;
    let submitter = fake.client().submitter().build();
    let outcomes = Arc::new(Mutex::new(Vec::new()));
    // All are queued before the submitter's task runs, so one response answers them.
    for at in 0..3 {
        let permit = submitter.reserve().await.expect("a slot is free");
        let outcomes = outcomes.clone();
        permit.submit_then(NewPackage::new("jobs", "x"), move |answer| {
            answer.expect("accepted");
            if at == 1 {
                panic!("on purpose");
            }
            outcomes.lock().push(at);
        });
    }
    submitter.flush().await;
    assert_eq!(*outcomes.lock(), [0, 2]);
    let next = submitter.submit(NewPackage::new("jobs", "x")).await.expect("the submitter is still running");
    next.await.expect("accepted");
}

#[tokio::test(start_paused = true)]
async fn a_package_times_out_while_others_are_answered() {
    let net = Memory::default();
    let fake = net.node("node:1");
    // One package per request, so that the others get their own responses.
    let submitter = net.client(&fake.addr).submitter().batch(1).timeout(Duration::from_millis(500)).build();
    let mut ignored = submitter.submit(NewPackage::new(IGNORED, "x")).await.expect("a slot is free");
    let outcomes = async {
        loop {
            let other = submitter.submit(NewPackage::new("jobs", "x")).await.expect("a slot is free");
            other.await.expect("the node answers it");
            tokio::time::sleep(Duration::from_millis(10)).await;
            if let Some(outcomes) = futures::FutureExt::now_or_never(&mut ignored) {
                return outcomes;
            }
        }
    };
    let outcomes = tokio::time::timeout(SOON, outcomes).await.expect("it times out much sooner");
    assert!(outcomes.expect_err("the node does not respond").is_unknown());
}

#[tokio::test]
async fn an_oversized_package_is_rejected_at_once_without_blocking_others() {
    let fake = Fake::start().await;
    let client = fake.client();
    let large = || NewPackage::new("jobs", vec![0; wharf_base::types::limits::MAX_CLIENT_MESSAGE_BYTES]);
    let submitter = client.submitter().build();
    let refused = submitter.submit(large()).await.expect("a slot is free");
    let taken = submitter.submit(NewPackage::new("jobs", "x")).await.expect("a slot is free");
    for answer in [refused.await, client.submit(large()).await] {
        let error = answer.expect_err("it is too large");
        assert_eq!((error.code(), error.is_unknown()), (Code::InvalidArgument, false), "{error}");
    }
    taken.await.expect("the other is accepted");
}

#[tokio::test]
async fn duration_max_is_a_valid_timeout() {
    let fake = Fake::start().await;
    let client = Client::builder(&fake.addr).timeout(Duration::MAX).build().expect("the address is valid");
    assert_eq!(client.timeout(), Duration::from_millis(wharf_base::types::limits::CLIENT_FOREVER_MS));
    client.submit(NewPackage::new("jobs", "x")).await.expect("accepted");
    let submitter = client.submitter().timeout(Duration::MAX).build();
    submitter.submit(NewPackage::new("jobs", "x")).await.expect("a slot is free").await.expect("accepted");
    let worker = client.worker(["jobs"]).attach_timeout(Duration::MAX).drain_timeout(Duration::MAX);
    let drained = worker.drain_on(async {}).run(|_| async { Ok::<_, Failure>(()) }).await;
    assert_eq!(drained.expect("the worker succeeds"), worker::Summary::default());
}

#[tokio::test]
async fn a_reservation_takes_a_slot_in_the_window() {
    let fake = Fake::start().await;
    let submitter = fake.client().submitter().window(1).build();
    let permit = submitter.reserve().await.expect("a slot is free");
    assert!(futures::FutureExt::now_or_never(submitter.reserve()).is_none(), "the window is full");
    let ticket = permit.submit(NewPackage::new("jobs", "x"));
    assert!(ticket.await.is_ok());
    assert!(tokio::time::timeout(SOON, submitter.reserve()).await.expect("soon").is_ok());
}
