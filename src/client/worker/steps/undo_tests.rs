//! Rollbacks, without a server.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};

use futures::FutureExt;
use parking_lot::Mutex;
use wharf_base::proto::v1::step::{Status, Type};
use wharf_base::proto::v1::{self, Step, StepRecord};

use super::journal::News;
use super::testing::{HandlerTest, Outcome};
use super::tests::{HOUR, failing, slow, status, test, text};
use super::{Commit, Driver, Store};
use crate::{Completion, Delivery, Failure, NewPackage};

impl Store for Mutex<Vec<StepRecord>> {
    fn commit(self: Arc<Self>, _: v1::Held, records: Vec<StepRecord>) -> Commit {
        self.lock().extend(records);
        std::future::ready(Ok(News::default())).boxed()
    }
}

fn undo(job: &Delivery, name: &str) {
    job.undo(name, || async { Ok(()) });
}

fn give_up() -> Result<(), Failure> {
    Err(Failure::roll_back("cannot ship"))
}

/// The code of the final failure, and the undos that have run.
fn summary(outcome: &Outcome) -> String {
    format!("{}: {}", outcome.result.as_ref().map_or_else(Failure::code, |_| "completed"), outcome.undone.join(" "))
}

#[tokio::test(start_paused = true)]
async fn undos_run_newest_first_and_only_in_a_rollback() {
    let handler = async |job: Delivery| {
        undo(&job, "release");
        job.wait_signal("early", None).await?;
        slow(&job, "charge", 1).await?;
        undo(&job, "refund");
        match &job.payload[..] {
            b"complete" => Ok(()),
            b"fail" => Err(Failure::permanent("bug").with_code("BUG")),
            _ => give_up(),
        }
    };
    let run = |payload| HandlerTest::new(payload).signal("early", "").run(handler);
    let outcome = run("give up").await;
    assert_eq!(summary(&outcome), "ROLLED_BACK: refund release");
    assert_eq!(outcome.rollback_cause.unwrap(), "cannot ship");
    let outcome = run("fail").await;
    assert_eq!((&*summary(&outcome), status(&outcome, "refund")), ("BUG: ", Status::Pending));
    let outcome = run("complete").await;
    assert_eq!((&*summary(&outcome), status(&outcome, "refund")), ("completed: ", Status::Unspecified));
}

#[tokio::test]
async fn the_result_of_an_undo_is_discarded() {
    let handler = async |job: Delivery| {
        // JSON has no such keys.
        job.undo("refund", || async { Ok(BTreeMap::from([((1, 2), 3)])) });
        give_up()
    };
    assert_eq!(summary(&test().run(handler).await), "ROLLED_BACK: refund");
}

#[tokio::test]
async fn only_the_first_undo_is_committed_before_the_next_function_starts() {
    let (r#type, status) = (Type::Run.into(), Status::Pending.into());
    let stored = Step { name: "older".into(), r#type, status, undo: true, ..Step::default() };
    for (steps, expected) in [(vec![], ["refund", "refund charge"]), (vec![stored], ["", "refund charge"])] {
        let records = Arc::new(Mutex::new(Vec::<StepRecord>::new()));
        let driver = Driver::new(&records);
        let delivery = v1::Delivery { steps, ..Default::default() };
        let job = Delivery::new(delivery, OnceLock::new(), None, Some(driver.shared()));
        let committed = || records.lock().iter().map(|record| record.name.clone()).collect::<Vec<_>>().join(" ");
        let mut seen = Vec::new();
        let handler = async {
            for (step, its_undo) in [("charge", "refund"), ("reserve", "release")] {
                undo(&job, its_undo);
                seen.push(job.step(step, || async { Ok(committed()) }).await?);
            }
            Ok::<_, Failure>(Completion::default())
        };
        driver.run(handler).await.unwrap();
        assert_eq!(seen, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_cancellation_rolls_back_after_a_caught_failure() {
    let handler = async |job: Delivery| {
        undo(&job, "release");
        failing(&job, "tool").await.unwrap_err();
        let called = job.call("think", NewPackage::new("models", "")).await;
        slow(&job, "forward", 1).await.and(called).map(drop)
    };
    let outcome = test().cancel_at("think").run(handler).await;
    assert_eq!((&*summary(&outcome), status(&outcome, "forward")), ("ROLLED_BACK: release", Status::Unspecified));
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_call_all_has_the_results_to_undo() {
    for (has_earlier_undo, continues) in [(false, false), (false, true), (true, true)] {
        let handler = async |job: Delivery| {
            if has_earlier_undo {
                undo(&job, "release");
            }
            let booked = job.call_all("book", vec![NewPackage::new("trips", ""); 2]);
            let (booked, _) = tokio::join!(booked, job.sleep("nap", HOUR).then(|_| job.sleep("cancel", HOUR)));
            for booking in booked.unwrap_err().child_results() {
                undo(&job, &booking.as_ref().map_or(Ok("gap".to_owned()), |booking| booking.decode())?);
            }
            if continues { slow(&job, "forward", 1).await.map(drop) } else { Ok(()) }
        };
        let outcome = test().call("book/0", "hotel").cancel_at("cancel").run(handler).await;
        assert_eq!(outcome.undone[..2], ["gap", "hotel"]);
        assert_eq!(status(&outcome, "forward"), Status::Unspecified);
    }
}

#[tokio::test]
async fn it_does_not_matter_how_the_replay_ends() {
    for end in ["panic", "loop", "continue", "snooze"] {
        let handler = async |job: Delivery| {
            undo(&job, "refund");
            match end {
                _ if job.redeliveries == 0 => give_up(),
                "panic" => panic!("a copied error"),
                "loop" => loop {
                    drop(job.sleep("again", HOUR).await);
                },
                "continue" => job.continue_as("").await,
                _ => Err(Failure::snooze(HOUR)),
            }
        };
        assert_eq!(summary(&test().run(handler).await), "ROLLED_BACK: refund", "{end}");
    }
}

#[tokio::test]
async fn a_retry_loop_ends_at_a_recorded_cancellation() {
    let handler = async |job: Delivery| {
        let mut slept = job.sleep("nap", HOUR).await;
        undo(&job, "refund");
        while slept.as_ref().is_err_and(|failure| !failure.is_suspension()) {
            slept = job.sleep("nap", HOUR).await;
        }
        slept
    };
    assert_eq!(summary(&test().cancel_at("nap").run(handler).await), "ROLLED_BACK: refund");
}

#[tokio::test]
async fn a_missing_undo_stops_the_whole_rollback() {
    let handler = async |job: Delivery| {
        if job.redeliveries == 0 {
            undo(&job, "release");
            undo(&job, "refund");
        } else if job.payload.is_empty() {
            undo(&job, "refund");
        }
        give_up()
    };
    assert_eq!(summary(&test().run(handler).await), "UNDO_MISSING: ");
    assert_eq!(summary(&HandlerTest::new("no calls").run(handler).await), "UNDO_MISSING: ");
}

#[tokio::test]
async fn an_undo_has_its_own_attempts_and_its_failure_ends_the_attempt() {
    for (attempts, expected) in [(3, "ROLLED_BACK: refund release"), (2, "DOWN: ")] {
        let calls = Arc::new(AtomicU32::new(0));
        let handler = async |job: Delivery| {
            let calls = calls.clone();
            undo(&job, "release");
            job.retrying(attempts).undo("refund", async move || {
                if calls.fetch_add(1, Relaxed) < 2 { Err(Failure::new("down").with_code("DOWN")) } else { Ok(()) }
            });
            give_up()
        };
        assert_eq!(summary(&test().run(handler).await), expected);
        assert_eq!(calls.load(Relaxed), attempts);
    }
}

#[tokio::test]
async fn an_undo_follows_the_rules_for_the_names_of_steps() {
    let repeated = async |job: Delivery| {
        undo(&job, "refund");
        job.sleep("refund", HOUR).await
    };
    assert_eq!(summary(&test().run(repeated).await), "STEP_REPEATED: ");
    let nested = async |job: Delivery| {
        job.step("charge", || async {
            undo(&job, "refund");
            Ok(())
        })
        .await
    };
    assert_eq!(summary(&test().run(nested).await), "STEP_NESTED: ");
    let changed = async |job: Delivery| {
        if job.redeliveries > 0 {
            return job.step("refund", || async { Ok(()) }).await;
        }
        undo(&job, "refund");
        job.sleep("nap", HOUR).await
    };
    assert_eq!(summary(&test().run(changed).await), "STEP_CONFLICT: ");
}

#[tokio::test]
async fn a_suspension_that_is_mapped_to_a_rollback_starts_none() {
    let handler = async |job: Delivery| {
        undo(&job, "refund");
        job.sleep("nap", HOUR).await.map_err(|_| Failure::roll_back("cannot sleep")).map(|()| "slept")
    };
    assert_eq!(text(&test().run(handler).await), "slept");
}

#[tokio::test(start_paused = true)]
async fn a_spawned_task_finishes_its_function_and_is_replayed() {
    let handler = async |job: Delivery| {
        let job = Arc::new(job);
        let shared = job.clone();
        tokio::spawn(async move { slow(&shared, "charge", 5).await.map(|_| undo(&shared, "refund")) });
        job.step("ship", || tokio::time::sleep(HOUR / 3_600).map(|()| give_up())).await
    };
    assert_eq!(summary(&test().run(handler).await), "ROLLED_BACK: refund");
}

async fn order(job: Delivery) -> Result<(), Failure> {
    for (step, its_undo) in [("charge", "refund"), ("reserve", "release")] {
        undo(&job, its_undo);
        job.step(step, || async { Ok(0) }).await?;
    }
    job.wait_signal("approved", None).await.map(drop)
}

#[tokio::test]
async fn a_test_can_cancel_during_any_step() {
    for test in [test(), test().step("charge", "1").step("reserve", "2")] {
        let outcome = test.cancel_at("charge").run(order).await;
        assert_eq!(
            (&*summary(&outcome), status(&outcome, "charge")),
            ("ROLLED_BACK: release refund", Status::Completed)
        );
        assert_ne!(status(&outcome, "reserve"), Status::Completed);
    }
    let outcome = test().signal("approved", "").cancel_at("approved").run(order).await;
    assert_eq!(summary(&outcome), "ROLLED_BACK: release refund");
}

#[tokio::test]
#[should_panic(expected = "names \"chrage\", which the handler never reached")]
async fn a_test_fails_if_its_cancellation_never_arrives() {
    test().cancel_at("chrage").run(order).await;
}
