//! Durable steps, snoozes and progress, in the Rust worker and in `wharf work`.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::task::AbortOnDropHandle;
use wharf::client::worker::{Event, Summary};
use wharf::client::{Delivery, Failure, NewPackage, NewToken, Package, QueueSettings, State};
use wharf_testkit::cluster::Options;
use wharf_testkit::wait;

use super::cli::shell;
use super::harness::{QUEUE, SOON, TestContext, binary, no_backoff};

pub const MOMENT: Duration = Duration::from_millis(5);
pub const HOUR: Duration = Duration::from_secs(3600);

/// The names of the steps whose functions ran.
#[derive(Clone, Default)]
pub struct StepLog(Arc<Mutex<Vec<String>>>);

impl StepLog {
    pub async fn step(&self, job: &Delivery, name: &str, outcome: Result<u32, Failure>) -> Result<u32, Failure> {
        job.step(name, || async {
            self.0.lock().push(name.to_owned());
            outcome
        })
        .await
    }

    pub fn names(&self) -> String {
        self.0.lock().join(" ")
    }
}

/// One node, with these packages in a queue that allows two attempts.
pub async fn setup(ids: &[&str]) -> TestContext {
    let ctx = TestContext::with(Options { nodes: 1, ..Options::new(binary()) }).await;
    ctx.queue(QUEUE, QueueSettings { max_attempts: Some(2), backoff: no_backoff(), ..Default::default() }).await;
    for id in ids {
        ctx.client.submit(NewPackage::new(QUEUE, "").with_id(*id).with_group(*id)).await.unwrap();
    }
    ctx
}

pub fn work<R>(
    ctx: &TestContext,
    handler: impl Fn(Delivery, StepLog) -> R + Send + Sync + 'static,
) -> (StepLog, AbortOnDropHandle<Summary>)
where
    R: Future<Output = Result<String, Failure>> + Send + 'static,
{
    let ran = StepLog::default();
    let shared = ran.clone();
    let worker = ctx.client.worker([QUEUE]).run(move |job| handler(job, shared.clone()));
    (ran, AbortOnDropHandle::new(tokio::spawn(async { worker.await.unwrap() })))
}

pub async fn until(ctx: &TestContext, id: &str, holds: impl Fn(&Package) -> bool) -> Package {
    let read = || async { ctx.client.get_package(QUEUE, id).await.ok().filter(&holds) };
    wait::until(format!("a change of {id}"), SOON, read).await.unwrap()
}

/// The result of a completed package, or `CODE: MESSAGE` of a dead one.
pub async fn outcome(ctx: &TestContext, id: &str) -> String {
    let package = ctx.client.wait_package(QUEUE, id, SOON).await.unwrap();
    match &package.last_failure {
        Some(failure) if package.state() == State::Dead => format!("{}: {}", failure.code, failure.message),
        _ => String::from_utf8_lossy(&package.result).into_owned(),
    }
}

#[tokio::test]
async fn a_job_sleeps_and_calls_children_without_repeating_steps_or_spending_attempts() {
    let ctx = setup(&["order"]).await;
    let (ran, worker) = work(&ctx, async |job: Delivery, ran: StepLog| {
        if job.id != "order" {
            return Ok(String::from_utf8_lossy(&job.payload).to_uppercase());
        }
        let first = ran.step(&job, "charge", Ok(job.redeliveries)).await?;
        let key = job.step_bytes("key", || async { Ok(job.idempotency_key("charge")) }).await?;
        assert!(key.len() == 32 && key == job.idempotency_key("charge") && key != job.idempotency_key("other"));
        job.sleep("short", MOMENT).await?;
        job.sleep_until("past", SystemTime::UNIX_EPOCH + HOUR).await?;
        let results = job.call_all("labels", ["a", "b"].map(|text| NewPackage::new(QUEUE, text))).await?;
        let labels = results.iter().map(|result| result.decode::<String>()).collect::<Result<String, _>>()?;
        Ok(format!("{first} {labels} attempt {} redeliveries {}", job.attempt, job.redeliveries))
    });
    ctx.client.seal_queue(QUEUE, None).await.unwrap();
    assert_eq!(outcome(&ctx, "order").await, "0 AB attempt 1 redeliveries 3");
    assert_eq!(ran.names(), "charge");
    let expected = Summary { delivered: 6, completed: 3, released: 3, end_of_work: true, ..Default::default() };
    assert_eq!(worker.await.unwrap(), expected);
}

#[tokio::test]
async fn joined_steps_finish_before_a_suspension_and_ignoring_it_has_no_effect() {
    let ctx = setup(&["a"]).await;
    let (ran, _worker) = work(&ctx, async |job: Delivery, ran: StepLog| {
        let ask = async {
            ran.step(&job, "draft", Ok(0)).await?;
            ran.step(&job, "send", Ok(0)).await
        };
        let Ok((answer, ..)) = tokio::try_join!(job.wait_signal("approved", None), job.sleep("nap", MOMENT), ask)
        else {
            drop(ran.step(&job, "refund", Ok(0)).await);
            drop(job.sleep("never", HOUR).await);
            return Ok("swallowed".into());
        };
        Ok(format!("{} after {}", answer.decode::<String>()?, job.redeliveries))
    });
    // The end of the sleep wakes the package, whose handler gives that outcome an order.
    let slept = || async {
        ctx.client.steps(QUEUE, "a").await.ok()?.steps.into_iter().find(|step| step.name == "nap" && step.order > 0)
    };
    wait::until("the end of the sleep", SOON, slept).await.unwrap();
    assert_eq!(ran.names(), "draft send");
    shell(&ctx.cluster.addrs(), ctx.cluster.dir(), "wharf signal jobs a approved yes").await.ok();
    assert_eq!(outcome(&ctx, "a").await, "yes after 2");
    assert_eq!(ran.names(), "draft send");
}

#[tokio::test]
async fn a_joined_wait_does_not_hide_a_failed_step() {
    let ctx = setup(&["a"]).await;
    let (ran, _worker) = work(&ctx, async |job: Delivery, ran: StepLog| {
        let ask = ran.step(&job, "ask", Err(Failure::new("down").with_code("503")));
        tokio::try_join!(job.wait_signal("answer", None), ask)?.0.decode()
    });
    assert_eq!(outcome(&ctx, "a").await, "503: down");
    assert_eq!(ran.names(), "ask ask");
}

#[tokio::test]
async fn a_failed_step_runs_again_unless_it_was_compensated() {
    let ctx = setup(&["a"]).await;
    let (ran, _worker) = work(&ctx, async |job: Delivery, ran: StepLog| {
        let down = || Err(Failure::new("down").with_code("503"));
        if ran.step(&job, "looped", down()).await.is_err() {
            ran.step(&job, "looped", Ok(0)).await?;
        }
        ran.step(&job, "flaky", if job.attempt == 1 { down() } else { Ok(0) }).await?;
        let failure = ran.step(&job, "ship", down()).await.unwrap_err();
        ran.step(&job, "refund", Ok(0)).await?;
        job.sleep("replay", MOMENT).await?;
        Ok(format!("{} {failure}", failure.code()))
    });
    assert_eq!(outcome(&ctx, "a").await, "503 down");
    assert_eq!(ran.names(), "looped looped flaky flaky ship refund");
}

#[tokio::test]
async fn retrying_a_dead_job_resumes_at_the_failed_wait() {
    let ctx = setup(&["a"]).await;
    let (ran, _worker) = work(&ctx, async |job: Delivery, ran: StepLog| {
        if job.id != "a" {
            ran.step(&job, "child", Ok(0)).await?;
            return if job.redeliveries == 0 { Err(Failure::permanent("no ink")) } else { Ok("label".into()) };
        }
        ran.step(&job, "charge", Ok(0)).await?;
        job.wait_signal("approved", Some(MOMENT)).await?;
        let label = job.call("label", NewPackage::new(QUEUE, "")).await;
        label.inspect_err(|failure| assert_ne!(failure.is_suspension(), failure.failed_child().is_some()))?.decode()
    });
    assert_eq!(outcome(&ctx, "a").await, "SIGNAL_TIMEOUT: timed out waiting for the signal `approved`");
    shell(&ctx.cluster.addrs(), ctx.cluster.dir(), "wharf signal jobs a approved yes").await.ok();
    ctx.client.retry_package(QUEUE, "a", None).await.unwrap();
    let failed = outcome(&ctx, "a").await;
    assert!(failed.starts_with("CHILD_FAILED") && failed.contains("no ink"), "{failed}");
    ctx.client.retry_package(QUEUE, "a", None).await.unwrap();
    assert_eq!(outcome(&ctx, "a").await, "label");
    assert_eq!(ran.names(), "charge child");
}

#[tokio::test]
async fn mistakes_fail_the_package_even_if_the_handler_ignores_them() {
    let cases = [
        ("repeated", "used twice", 1),
        ("nested", "inside step `outer`", 1),
        ("unnamed", "a step name must", 1),
        ("retyped", "recorded as SLEEP", 1),
        ("nan", "cannot be stored as JSON", 1),
        ("huge", "STEP_LIMIT", 1),
        ("full", "STEP_LIMIT", 1),
        ("deadlock", "WOULD_DEADLOCK", 1),
        ("rejected", "CHILD_REJECTED: cannot suspend the package: step `x`", 2),
    ];
    let ctx = setup(&cases.map(|case| case.0)).await;
    let _worker = work(&ctx, async |job: Delivery, ran: StepLog| {
        ran.step(&job, "first", Ok(0)).await?;
        match job.id.as_str() {
            "repeated" => drop(ran.step(&job, "first", Ok(0)).await),
            "nested" => drop(job.step("outer", || job.sleep("inner", HOUR)).await),
            "unnamed" => drop(ran.step(&job, "", Ok(0)).await),
            "retyped" if job.redeliveries == 0 => drop(job.sleep("x", MOMENT).await),
            "retyped" => drop(ran.step(&job, "x", Ok(0)).await),
            "nan" => drop(job.step("x", || async { Ok(f64::NAN) }).await),
            "huge" => drop(job.step_bytes("x", || async { Ok(vec![0; 20 << 20]) }).await),
            "full" => drop(job.step_bytes("x", || async { Ok(vec![0; 2 << 20]) }).await),
            "deadlock" => drop(job.call("x", NewPackage::new(QUEUE, "").with_group(&job.group_key)).await),
            _ => drop(job.call("x", NewPackage::new("missing", "")).await),
        }
        Ok("ignored".into())
    });
    for (id, expected, attempts) in cases {
        let failed = outcome(&ctx, id).await;
        assert!(failed.contains(expected), "{id}: {failed}");
        assert_eq!(ctx.client.get_package(QUEUE, id).await.unwrap().attempts, attempts, "{id}");
    }
}

#[tokio::test]
async fn a_draining_worker_sends_the_latest_progress_suspends_and_exits() {
    let ctx = setup(&["a"]).await;
    let started = Arc::new(Notify::new());
    let worker = ctx.client.worker([QUEUE]).drain_on(started.clone().notified_owned());
    let summary = worker.run(move |job| {
        started.notify_one();
        async move {
            for done in 0..=50 {
                job.progress(f64::from(done) / 100.0, format!("row {done}"));
                tokio::task::yield_now().await;
            }
            job.sleep("long", HOUR).await
        }
    });
    assert_eq!(summary.await.unwrap(), Summary { delivered: 1, released: 1, ..Default::default() });
    let progress = until(&ctx, "a", |package| package.suspended).await.progress.unwrap();
    assert_eq!((progress.fraction, progress.message.as_str()), (0.5, "row 50"));
}

#[tokio::test]
async fn polling_and_inline_workers_snooze() {
    let ctx = setup(&["a"]).await;
    let mut polling = ctx.client.call_worker("polling", [QUEUE]);
    let lease = polling.lease(1, SOON).await.unwrap().leases.remove(0);
    polling.settle(&lease, Err(Failure::snooze(HOUR))).await.unwrap();
    assert!(ctx.client.get_package(QUEUE, "a").await.unwrap().suspended);

    ctx.client.submit(NewPackage::new(QUEUE, "").with_id("b")).await.unwrap();
    let handler = |job: Delivery| Err::<(), _>(Failure::snooze(if job.redeliveries < 3 { MOMENT } else { HOUR }));
    let _worker = AbortOnDropHandle::new(tokio::spawn(ctx.client.worker([QUEUE]).build().run_inline(handler)));
    let is_long = |package: &Package| {
        package.not_before.zip(package.create_time).is_some_and(|(due, created)| due.seconds - created.seconds >= 3600)
    };
    assert!(until(&ctx, "b", is_long).await.suspended);
}

#[tokio::test]
async fn a_command_reports_progress_snoozes_and_keeps_the_end_of_its_errors() {
    let ctx = setup(&["progress", "snooze", "exit", "invalid", "unset", "children"]).await;
    ctx.client.seal_queue(QUEUE, None).await.unwrap();
    let script = r#"mkfifo seen; wharf work jobs --concurrency 2 --exec 'case $WHARF_ID in
        progress) printf "0.1\n2/5 page two\n" >> "$WHARF_PROGRESS"; cat seen;;
        snooze) [ $WHARF_REDELIVERIES -ge 3 ] || echo 5ms > "$WHARF_SNOOZE"; echo $WHARF_ATTEMPT $WHARF_REDELIVERIES;;
        exit) echo 1h > "$WHARF_SNOOZE"; seq 20000 >&2; exit 75;;
        invalid) echo soon > "$WHARF_SNOOZE";;
        unset) echo $NO_DELAY > "$WHARF_SNOOZE";;
        children) echo 1h > "$WHARF_SNOOZE"; echo "{\"queue\": \"jobs\"}" > "$WHARF_CHILDREN";;
    esac'"#;
    let (addrs, dir) = (ctx.cluster.addrs(), ctx.cluster.dir());
    let (worker, ()) = tokio::join!(shell(&addrs, dir, script), async {
        let progress = until(&ctx, "progress", |package| package.progress.is_some()).await.progress.unwrap();
        assert_eq!((progress.fraction, progress.message.as_str()), (0.4, "page two"));
        shell(&addrs, dir, "echo > seen").await.ok();
    });
    worker.ok();
    assert!(worker.err.contains("0 released, 0 lost, 3 snoozed"), "{}", worker.err);
    assert_eq!(outcome(&ctx, "snooze").await, "1 3\n");
    let failed = outcome(&ctx, "exit").await;
    assert!(failed.starts_with("exit:75") && failed.ends_with("19999\n20000"), "{failed}");
    for id in ["invalid", "unset", "children"] {
        let failed = outcome(&ctx, id).await;
        assert!(failed.starts_with("snooze: WHARF_SNOOZE: "), "{id}: {failed}");
    }
}

#[tokio::test]
async fn a_worker_resumes_a_recreated_queue_with_its_own_kinds() {
    let ctx = TestContext::with(Options { nodes: 1, secure: true, ..Options::new(binary()) }).await;
    let token = ctx.client.create_token(NewToken::new("worker", ["work:*"])).await.unwrap().token;
    ctx.queue("other", QueueSettings::default()).await;
    for client in [ctx.client.clone(), ctx.client.with_token(&token).unwrap()] {
        ctx.queue(QUEUE, QueueSettings::default()).await;
        let (ended, mut ends) = tokio::sync::mpsc::channel(8);
        let worker = client.worker(["other"]).queue_kinds(QUEUE, ["wanted"]).on_event(move |event| {
            if let Event::EndOfWork { queue } = event {
                drop(ended.try_send(queue.clone()));
            }
        });
        let _worker = AbortOnDropHandle::new(tokio::spawn(worker.run(async |_| Ok::<_, Failure>("done"))));
        for _ in 0..2 {
            ctx.queue(QUEUE, QueueSettings::default()).await;
            for kind in ["unwanted", "wanted"] {
                ctx.client.submit(NewPackage::new(QUEUE, "").with_id(kind).with_kind(kind)).await.unwrap();
            }
            assert_eq!(outcome(&ctx, "wanted").await, "done");
            assert_eq!(ctx.client.get_package(QUEUE, "unwanted").await.unwrap().state(), State::Ready);
            ctx.client.delete_queue(QUEUE, true).await.unwrap();
            assert_eq!(ends.recv().await.unwrap(), QUEUE);
        }
    }
}
