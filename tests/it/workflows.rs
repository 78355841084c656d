//! Races, messages, step attempts, graceful cancellation and repair, with the Rust worker and the CLI.

use futures::FutureExt;
use wharf::client::{Delivery, Failure, NewPackage, State};

use super::cli::{CommandOutput, wharf};
use super::harness::{QUEUE, SOON, TestContext};
use super::steps::{HOUR, MOMENT, StepLog, outcome, setup, until, work};

async fn run(ctx: &TestContext, line: &str) -> CommandOutput {
    wharf(&ctx.cluster.addrs(), &line.split(' ').collect::<Vec<_>>()).await
}

/// Asserts that a row of `wharf steps` has all of these texts.
async fn assert_row(ctx: &TestContext, id: &str, texts: &[&str]) {
    let table = run(ctx, &format!("steps jobs {id}")).await;
    assert!(table.ok().lines().any(|row| texts.iter().all(|text| row.contains(text))), "{}", table.out);
}

async fn state(ctx: &TestContext, queue: &str, id: &str) -> State {
    ctx.client.wait_package(queue, id, SOON).await.unwrap().state()
}

#[tokio::test]
async fn a_race_keeps_its_winner_and_cancels_the_losing_child() {
    let ctx = setup(&["a"]).await;
    ctx.queue("unserved", Default::default()).await;
    let (ran, _worker) = work(&ctx, async |job: Delivery, ran: StepLog| {
        let [approve, reject] = ["approve", "reject"].map(|name| job.wait_signal(name, None).boxed());
        let review = job.call("review", NewPackage::new("unserved", "").with_id("loser")).boxed();
        let (winner, _) = job.first([approve, reject, review]).await?;
        ran.step(&job, &format!("act-{winner}"), Ok(0)).await?;
        job.wait_signal_as("later", "approve", None).await?;
        let late = job.call_with_timeout("late", NewPackage::new("unserved", "").with_id("late"), MOMENT).await;
        Ok(format!("{winner} {}", late.is_err_and(|failure| failure.is_child_timeout())))
    });
    until(&ctx, "a", |package| package.suspended).await;
    run(&ctx, "signal jobs a reject").await.ok();
    assert_eq!(state(&ctx, "unserved", "loser").await, State::Cancelled);
    run(&ctx, "signal jobs a approve").await.ok();
    assert_eq!(outcome(&ctx, "a").await, "1 true");
    assert_eq!(state(&ctx, "unserved", "late").await, State::Cancelled);
    assert_eq!(ran.names(), "act-1");
}

#[tokio::test]
async fn a_failure_that_a_join_holds_is_replayed_and_then_runs_again() {
    let ctx = setup(&["a"]).await;
    let (ran, _worker) = work(&ctx, async |job: Delivery, ran: StepLog| {
        let ship = ran.step(&job, "ship", if job.attempt == 1 { Err(Failure::new("down")) } else { Ok(7) });
        let mail = job.branch(async {
            job.sleep("nap", MOMENT).await?;
            ran.step(&job, "mail", Ok(0)).await
        });
        let (shipped, mailed) = tokio::join!(ship, mail);
        Ok(mailed.and(shipped)?.to_string())
    });
    assert_eq!(outcome(&ctx, "a").await, "7");
    assert_eq!(ran.names(), "ship mail ship");
}

#[tokio::test]
async fn a_loop_takes_each_message_once_and_in_order() {
    let ctx = setup(&[]).await;
    let submit = "submit jobs cart: --id a -o json --message";
    assert_eq!(run(&ctx, &format!("{submit} add=a=1 --message-key k")).await.json()["started"], true);
    assert_eq!(run(&ctx, &format!("{submit} add=b")).await.json()["started"], false);
    assert_row(&ctx, "a", &["add", "MESSAGE", "a=1"]).await;
    let (ran, _worker) = work(&ctx, async |job: Delivery, ran: StepLog| {
        let cart = String::from_utf8_lossy(&job.payload).into_owned();
        let item: String = job.receive("next", "add", None).await?.decode()?;
        ran.step(&job, "save", Ok(0)).await?;
        if item.is_empty() { Ok(cart) } else { job.continue_as(format!("{cart} {item}")).await }
    });
    until(&ctx, "a", |package| package.suspended && package.payload == "cart: a=1 b").await;
    assert_row(&ctx, "a", &["next", "RECEIVE", "message add"]).await;
    assert_eq!(run(&ctx, "send jobs a add a=1 --message-key k -o json").await.json()["duplicate"], true);
    run(&ctx, "send jobs a add --json c").await.fails(2);
    run(&ctx, "send jobs a add --json \"c\"").await.ok();
    run(&ctx, "send jobs a add").await.ok();
    assert_eq!(outcome(&ctx, "a").await, "cart: a=1 b c");
    assert_eq!(ran.names(), "save save save save");
    assert!(run(&ctx, "send jobs a add d").await.fails(1).contains("ALREADY_FINISHED"));
    run(&ctx, "send jobs missing add d").await.fails(4);
}

#[tokio::test]
async fn a_graceful_cancellation_interrupts_a_wait_or_the_next_step() {
    let ctx = setup(&["running"]).await;
    let client = ctx.client.clone();
    let (ran, _worker) = work(&ctx, move |job: Delivery, ran: StepLog| {
        let client = client.clone();
        async move {
            if job.id == "running" {
                let cancel = client.cancel_gracefully(QUEUE, &job.id, "early", None);
                job.step("cancel", || async { Ok(cancel.await.map(drop)?) }).await?;
            }
            let booking = async { ran.step(&job, "book", Ok(0)).await.map(|_| job.sleep("stay", HOUR))?.await }.await;
            if let Some(reason) = booking.as_ref().err().filter(|failure| failure.is_cancelled()) {
                ran.step(&job, &format!("refund-{reason}"), Ok(0)).await?;
                job.sleep("replay", MOMENT).await?;
            }
            booking.map(|()| String::new())
        }
    });
    assert_eq!(state(&ctx, QUEUE, "running").await, State::Cancelled);
    run(&ctx, "submit jobs x --id waiting").await.ok();
    until(&ctx, "waiting", |package| package.suspended).await;
    assert_eq!(run(&ctx, "cancel jobs --kind mail --graceful").await.ok(), "0");
    run(&ctx, "cancel jobs waiting --deadline 1h").await.fails(2);
    run(&ctx, "cancel jobs waiting --graceful --deadline 1h --reason late").await.ok();
    assert_eq!(state(&ctx, QUEUE, "waiting").await, State::Cancelled);
    assert_eq!(ran.names(), "refund-early book refund-late");
    assert_row(&ctx, "waiting", &["CANCELLATION", "late"]).await;
}

#[tokio::test]
async fn an_operator_ends_a_backoff_and_retries_from_an_earlier_step() {
    let ctx = setup(&["a"]).await;
    let _worker = work(&ctx, async |job: Delivery, _| {
        let key = |name| job.idempotency_key(name);
        let (kept, first_quote) = job.step("kept", || async { Ok((key("kept"), key("quote"))) }).await?;
        let quote = job.step("quote", || async { Ok(key("quote")) }).await?;
        let stale = Failure::new(format!("in attempt {}", job.attempt)).with_code("STALE");
        let order = || async { if quote == first_quote { Err(stale) } else { Ok(()) } };
        job.retrying(2).backoff(HOUR).max_backoff(HOUR).step("order", order).await?;
        Ok((kept == key("kept")).to_string())
    });
    until(&ctx, "a", |package| package.suspended).await;
    assert_row(&ctx, "a", &["order", "until", "attempt 1: STALE"]).await;
    assert_eq!(run(&ctx, "wake jobs a order -o json").await.json()["ended"], true);
    assert_eq!(outcome(&ctx, "a").await, "STALE: in attempt 1");
    run(&ctx, "retry jobs a b --from-step quote").await.fails(2);
    assert!(run(&ctx, "retry jobs a --from-step missing").await.fails(2).contains("--from-step: "));
    assert_eq!(run(&ctx, "retry jobs a --from-step quote -o json").await.json()["forgotten"], 2);
    assert_eq!(outcome(&ctx, "a").await, "true");
}
