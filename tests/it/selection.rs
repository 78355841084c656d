//! Filters, bulk actions, signals and progress, from the command line and the Rust client.

use std::process::Stdio;

use tokio::io::{AsyncBufReadExt, BufReader};
use wharf::client::NewPackage;
use wharf::client::selection::{Action, Filter};
use wharf_testkit::cluster::Options;

use super::harness::{SOON, TestContext, binary};
use super::secured::{fails, until};

async fn start(script: &str) -> TestContext {
    let ctx = TestContext::with(Options { nodes: 1, ..Options::new(binary()) }).await;
    ctx.sh(script).await.ok();
    ctx
}

async fn ids(ctx: &TestContext, filter: &str) -> String {
    let listed = ctx.sh(&format!("wharf list {filter} -o json")).await.json();
    listed.as_array().unwrap().iter().map(|row| row["id"].as_str().unwrap()).collect::<Vec<_>>().join(" ")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dead_letters_are_selected_by_origin_error_and_id() {
    let ctx = start(
        r"wharf queue create dead
        for queue in thumbs pay; do
            wharf queue create $queue --max-attempts 1 --dead-letter-queue dead
            printf 'HTTP %s\n' '503 for ann@a.org' '503 for bo@b.org' 402 402 | wharf submit $queue --lines --id-prefix $queue
            wharf queue seal $queue
            wharf work $queue --concurrency 1 --exec 'cat >&2; exit 1'
        done",
    ).await;
    let groups = ctx.sh("wharf failures list --dead -o json").await.json();
    assert_eq!(groups.as_array().unwrap().iter().map(|group| &group["count"]).collect::<Vec<_>>(), [2; 4]);
    let own = ctx.sh("wharf failures list pay").await;
    assert!(own.ok().contains("HTTP 503 for #") && !own.out.contains("thumbs"), "{}", own.out);
    assert!(ctx.sh("wharf retry pay --error 503 --yes").await.err.contains("2 packages in the dead-letter queue"));

    let listed = ids(&ctx, "--origin pay --dead --error 503").await;
    fails(ctx.sh("wharf retry --origin pay --error 503").await, 2, "retry 2 packages");
    assert_eq!(ctx.sh("wharf retry --origin pay --error 'http 503' --failed-since 1h --yes").await.ok(), "2");
    assert_eq!(ids(&ctx, "pay --state ready").await, "pay-1 pay-2");
    assert_eq!(ids(&ctx, &format!("pay --id '{}'", listed.replace(' ', "' --id '"))).await, "pay-1 pay-2");
    assert_eq!(ctx.sh("wharf failures purge dead --origin thumbs --pattern 'HTTP 402' --yes").await.ok(), "2");
    assert_eq!(ctx.sh("wharf purge --origin pay --dead --id pay-4 --yes").await.ok(), "1");

    // By the original's id, by the dead letter's id, and after the original was removed.
    let letter = ids(&ctx, "dead --origin thumbs --id thumbs-1").await;
    assert_eq!(ctx.sh("wharf purge thumbs --state dead --yes").await.ok(), "4");
    assert_eq!(ctx.sh("wharf get thumbs thumbs-2 -o json").await.json()["removed"], true);
    for (named, id) in
        [("pay pay-3", "pay-3"), (&format!("dead '{letter}'"), "thumbs-1"), ("thumbs thumbs-2", "thumbs-2")]
    {
        let package = ctx.sh(&format!("wharf retry {named} -o json")).await.json();
        assert_eq!(package["id"], id);
        assert!(package["state"] == "READY" && package["max_attempts"] == 1, "{package}");
    }
    assert_eq!(ctx.sh("wharf count --all-queues --dead").await.ok(), "0");
    fails(ctx.sh("wharf retry pay pay-3").await, 1, "NOT_DEAD");
    ctx.sh("wharf retry pay nobody").await.fails(4);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retry_now_ends_backoffs_and_leaves_delays() {
    let ctx = start(
        "wharf queue create jobs --backoff-initial 1h --backoff-max 1h
        seq 3 | wharf submit jobs --lines --id-prefix p
        wharf submit jobs x --id later --delay 1d
        wharf work jobs --exec 'exit 1' &
        until wharf queue show jobs | grep -q 'retrying  *3'; do :; done
        kill $!; wait",
    )
    .await;
    assert!(ctx.sh("wharf failures list").await.ok().contains("RETRYING"));
    assert_eq!(ctx.sh("wharf failures list -o json").await.json()[0]["condition"], "RETRYING");
    assert_eq!(ctx.sh("wharf failures list --dead -o json").await.ok(), "[]");
    for command in ["wharf retry jobs --all --yes", "wharf failures retry jobs --yes"] {
        assert!(ctx.sh(command).await.err.contains("3 packages in a backoff"), "{command}");
    }
    fails(ctx.sh("wharf retry jobs p-1").await, 1, "wharf retry jobs p-1 --now");
    assert_eq!(ctx.sh("wharf retry --now jobs p-1 -o json").await.json()["state"], "READY");
    assert_eq!(ctx.sh("wharf retry --now jobs --yes").await.ok(), "2");
    assert_eq!(ids(&ctx, "jobs --state ready --newest-first").await, "p-3 p-2 p-1");
    assert_eq!(ctx.sh("wharf retry --now jobs later -o json").await.json()["state"], "READY");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_action_never_affects_more_than_was_selected() {
    let ctx =
        start("wharf queue create jobs; seq 3 | wharf submit jobs --lines --id-prefix p --kind k --group g").await;
    for command in ["purge", "cancel", "retry"] {
        for filter in [
            "jobs",
            "--origin jobs",
            "--all-queues",
            "--all",
            "jobs --all --kind ''",
            "jobs --id ''",
            "jobs --error ''",
            "jobs --label a=1 --label a=2",
        ] {
            ctx.sh(&format!("wharf {command} {filter} --yes")).await.fails(2);
        }
    }
    let jobs = || Filter::queue("jobs");
    for filter in [jobs().ids([""; 0]), jobs().kind(""), jobs().states([]), jobs().origin_queue("")] {
        let error = ctx.client.change_packages(&filter, &Action::Purge).await.unwrap_err();
        assert!(error.message().contains("must not be empty"), "{error}");
    }
    ctx.sh("wharf purge jobs --id nobody --yes").await.fails(4);
    assert_eq!(ctx.sh("wharf cancel jobs p-3 --group g --reason twice --yes").await.ok(), "1");

    fails(ctx.sh("wharf cancel jobs --all").await, 2, "dependents");
    for flag in ["--until", "--failed-until"] {
        fails(ctx.sh(&format!("wharf purge jobs {flag} 1h --max-revision 9 --yes")).await, 2, flag);
        let hint = ctx.sh(&format!("wharf purge jobs {flag} 1h --dry-run")).await.err;
        let flags = hint.split_once(" pass ").unwrap().1;
        assert_eq!(ctx.sh(&format!("wharf purge jobs --yes {flags}")).await.ok(), "0");
    }

    let preview = ctx.sh("wharf purge jobs --state ready --dry-run -o json").await.json();
    let counted = ctx.client.count_packages(&jobs()).await.unwrap();
    ctx.client.submit(NewPackage::new("jobs", "x").with_id("new")).await.unwrap();
    let purge = format!("wharf purge jobs --state ready --max-revision {} --yes", preview["revision"]);
    assert_eq!(ctx.sh(&purge).await.ok(), "2");
    assert_eq!(ctx.client.change_packages(&counted.filter, &Action::Purge).await.unwrap().count, 1);
    assert_eq!(ids(&ctx, "jobs").await, "new");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn signals_steps_and_progress_are_shown() {
    let ctx = start("wharf queue create jobs; wharf submit jobs x --id a; wharf signal jobs a approved yes").await;
    assert_eq!(ctx.sh("wharf signal jobs a approved yes -o json").await.json()["duplicate"], true);
    fails(ctx.sh("wharf signal jobs a approved no").await, 1, "STEP_CONFLICT");
    fails(ctx.sh("wharf signal jobs a paid --json yes").await, 2, "not valid JSON");
    let steps = ctx.sh("wharf signal jobs a paid --json -12; wharf steps jobs a -o json").await.json();
    assert_eq!([&steps[0]["type"], &steps[0]["value"], &steps[0]["content_type"]], ["SIGNAL", "yes", "text/plain"]);
    assert_eq!([&steps[1]["value"], &steps[1]["content_type"]], ["-12", "application/json"]);

    let worker = tokio::spawn(ctx.client.worker(["jobs"]).run(|delivery: wharf::client::Delivery| async move {
        delivery.progress(0.25, "page 1");
        std::future::pending::<Result<wharf::client::Completion, wharf::client::Failure>>().await
    }));
    until("the report", || async { ctx.sh("wharf get jobs a").await.ok().contains("25% page 1").then_some(()) }).await;
    let mut wait = tokio::process::Command::new(binary());
    wait.args(["wait", "jobs", "a", "--addr", &ctx.cluster.addrs()]).stderr(Stdio::piped()).kill_on_drop(true);
    let mut wait = wait.spawn().unwrap();
    let mut notes = BufReader::new(wait.stderr.take().unwrap()).lines();
    assert_eq!(tokio::time::timeout(SOON, notes.next_line()).await.unwrap().unwrap().unwrap(), "progress: 25% page 1");
    worker.abort();
}

const DEAD_LETTERS: &str = "wharf queue create dead --max-attempts 1
    wharf queue create jobs --max-attempts 1 --dead-letter-queue dead
    seq 4 | wharf submit jobs --lines --id-prefix p
    wharf queue seal jobs
    wharf work jobs --exec 'echo declined >&2; exit 1'";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_id_follows_its_job_to_the_dead_letter_queue() {
    let ctx = start(DEAD_LETTERS).await;
    assert!(ctx.sh("wharf list dead").await.ok().contains("declined"));
    ctx.sh("wharf purge jobs --id p-4 --state ready --yes").await.fails(4);
    assert_eq!(ctx.sh("wharf purge jobs --id p-4 --yes").await.ok(), "1");
    assert_eq!(ctx.sh("wharf count dead --dead").await.ok(), "3");
    assert_eq!(ids(&ctx, "jobs").await, "p-1 p-2 p-3");
    assert_eq!(ctx.sh("wharf retry jobs p-1 --dry-run").await.ok(), "1");
    fails(ctx.sh("wharf retry jobs p-1 p-2 typo --yes").await, 4, "typo: not a matching");
    assert_eq!(ctx.sh("wharf count jobs --state ready").await.ok(), "2");

    // After a second death.
    ctx.sh("wharf work jobs --exec 'exit 1'").await.ok();
    assert_eq!(ctx.sh("wharf retry jobs p-1 -o json").await.json()["state"], "READY");
    assert_eq!(ctx.sh("wharf purge jobs --id p-2 --yes").await.ok(), "1");

    // After a death in the dead-letter queue.
    ctx.sh("wharf work jobs --exec true; wharf queue seal dead; wharf work dead --exec 'exit 1'").await.ok();
    let retry = format!("wharf retry dead --id '{}' --yes", ids(&ctx, "dead --dead").await);
    fails(ctx.sh(&retry).await, 2, "--origin jobs");
    assert_eq!(ctx.sh(&format!("{retry} --origin jobs")).await.ok(), "1");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn packages_that_a_token_cannot_reach_are_reported() {
    let ctx = TestContext::with(Options { nodes: 1, secure: true, ..Options::new(binary()) }).await;
    ctx.sh_as("admin", DEAD_LETTERS).await.ok();
    ctx.token("ops", "manage:dead").await;
    assert_eq!(ctx.sh_as("ops", "wharf retry dead --all --dry-run -o json").await.json()["skipped"], 4);
    fails(ctx.sh_as("ops", "wharf retry dead --all --yes").await, 77, "skipped 4 packages");

    ctx.token("team", "manage:jobs").await;
    for command in ["failures list --origin", "count --origin", "retry --all --yes --origin", "retry --all --yes"] {
        let notes = ctx.sh_as("team", &format!("wharf {command} jobs")).await.err;
        assert!(notes.contains("needs `read:dead`"), "{command}: {notes}");
    }

    // A job in another team's queue does not hold up the others.
    let script = "wharf queue create other; wharf queue redrive dead --to other
        wharf queue unseal jobs; wharf submit jobs --id new --payload 0";
    ctx.sh_as("admin", script).await.ok();
    ctx.sh_as("admin", "wharf token create reader --allow manage:jobs --allow read:other > reader.token").await.ok();
    fails(ctx.sh_as("reader", "wharf cancel jobs --id p-1 --id new --yes").await, 4, "have moved to other");
    assert_eq!(ctx.sh_as("reader", "wharf count jobs --state cancelled").await.ok(), "1");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_package_with_a_signal_is_retried_under_its_own_id() {
    let ctx = start(DEAD_LETTERS).await;
    ctx.sh("wharf signal jobs p-1 go ''").await.ok();
    assert_eq!(ctx.sh("wharf retry jobs p-1 -o json").await.json()["id"], "p-1");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn in_a_chain_a_redrive_goes_back_one_step_and_a_retry_to_the_named_queue() {
    let ctx = start(
        r"wharf queue create last
        wharf queue create next
        wharf queue create dead --max-attempts 1 --dead-letter-queue last
        wharf queue create jobs --max-attempts 1 --dead-letter-queue dead
        seq 2 | wharf submit jobs --lines --id-prefix job
        for queue in jobs dead; do
            wharf queue seal $queue
            wharf work $queue --exec 'echo failed in '$queue' >&2; exit 1'
        done
        wharf submit next x --id late --after jobs=job-1",
    )
    .await;
    let table = ctx.sh("wharf failures list next").await;
    assert!(table.ok().contains("STRANDED") && table.out.contains("failed in jobs"), "{}", table.out);
    assert_eq!(ctx.sh("wharf failures list next --id late -o json").await.ok(), "[]");

    assert_eq!(ctx.sh("wharf count --origin jobs --dead; wharf count --origin dead --dead").await.ok(), "0\n2");
    fails(ctx.sh("wharf retry jobs job-1 job-2 --yes").await, 4, "job-2, which last died in dead");
    assert_eq!(ctx.sh("wharf retry jobs job-1 -o json").await.json()["id"], "job-1");
    ctx.sh("wharf queue redrive last").await.ok();
    assert_eq!(ctx.sh("wharf count jobs --state ready; wharf count dead --state ready").await.ok(), "1\n1");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_redrive_needs_no_permission_on_the_earlier_queues_of_a_chain() {
    let ctx = TestContext::with(Options { nodes: 1, secure: true, ..Options::new(binary()) }).await;
    let chain = "wharf queue create last; wharf queue update dead --dead-letter-queue last
        wharf queue seal dead; wharf work dead --exec 'exit 1'";
    ctx.sh_as("admin", &format!("{DEAD_LETTERS}\n{chain}")).await.ok();
    ctx.sh_as("admin", "wharf token create ops --allow manage:last --allow manage:dead > ops.token").await.ok();
    ctx.sh_as("ops", "wharf queue redrive last").await.ok();
    assert_eq!(ctx.sh_as("ops", "wharf count dead --state ready").await.ok(), "4");
}

/// The jobs `job-1` to `job-4` are dead letters. Their ids are remembered or not, depending on `retention`.
async fn dead_letters(retention: &str) -> TestContext {
    start(&format!(
        "wharf queue create dead
        wharf queue create jobs --max-attempts 1 --dead-letter-queue dead {retention}
        seq 4 | wharf submit jobs --lines --id-prefix job
        wharf queue seal jobs; wharf work jobs --exec 'exit 1'"
    ))
    .await
}

const RETENTIONS: [&str; 2] = ["", "--keep-finished-count 0 --dedup-window 0s"];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wait_cancel_and_retry_now_address_the_job() {
    for retention in RETENTIONS {
        let ctx = dead_letters(retention).await;
        assert_eq!(ctx.sh("wharf wait jobs job-1").await.exit(), 1);
        assert!(ctx.sh("wharf cancel jobs job-1").await.err.contains("the job is DEAD"));
        ctx.sh("wharf queue create other; wharf queue redrive dead --to other").await.ok();
        assert_eq!(ctx.sh("wharf wait jobs job-1 --within 1s").await.exit(), 75);
        assert!(ctx.sh("wharf retry jobs job-1 --now").await.err.contains("is already READY"));
        assert_eq!(ctx.sh("wharf cancel jobs job-2 -o json").await.json()["queue"], "other");
        assert_eq!(ctx.sh("wharf cancel jobs --id job-3 --id job-4 --yes").await.ok(), "2");
        assert!(ctx.sh("wharf wait jobs job-3").await.err.contains("ended as CANCELLED"));
        ctx.sh("wharf queue seal other; wharf work other --exec cat").await.ok();
        assert_eq!(ctx.sh("wharf wait jobs job-1 --result").await.ok(), "1");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_stays_dead_when_its_letter_is_duplicated_or_consumed() {
    for retention in RETENTIONS {
        let ctx = dead_letters(retention).await;
        let script = "wharf backup create all.backup; wharf backup restore all.backup --queue dead --to spare
            wharf queue seal dead; wharf work dead --exec cat";
        ctx.sh(script).await.ok();
        let job = ctx.sh("wharf get jobs job-1 -o json").await.json();
        assert_eq!([&job["current"]["queue"], &job["current"]["state"]], ["dead", "DEAD"]);
        assert_eq!(ctx.sh("wharf count --origin jobs --state dead").await.ok(), "4");
        let tables = ctx.sh("wharf list dead; wharf list --all-queues; wharf explain jobs job-1").await;
        assert!(tables.ok().contains("CONSUMED") && !tables.out.contains("COMPLETED"), "{}", tables.out);
        for (command, exit) in [("wait", 1), ("retry", 1), ("get --result", 1), ("get --payload", 4)] {
            assert_eq!(ctx.sh(&format!("wharf {command} jobs job-1")).await.exit(), exit, "{command}");
        }
        assert_eq!(ctx.sh(&format!("wharf wait dead {} --result", job["current"]["id"])).await.ok(), "1");
    }
}

/// The job `jobs/job` died after `early.backup`, and was completed in `other` after `late.backup`. That copy has been removed.
async fn recovered_job() -> TestContext {
    start(
        "wharf queue create dead; wharf queue create other --keep-finished-count 0 --dedup-window 0s
        wharf queue create jobs --max-attempts 1 --dead-letter-queue dead --keep-finished-count 0 --dedup-window 1h
        wharf submit jobs --id job x; wharf backup create early.backup
        wharf queue seal jobs; wharf work jobs --exec 'exit 1'; wharf queue unseal jobs
        wharf backup create late.backup; wharf queue redrive dead --to other
        wharf queue seal other; wharf work other --exec cat",
    )
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_forgotten_copy_completes_its_job_for_dependents_and_restores() {
    let ctx = recovered_job().await;
    ctx.sh("wharf submit jobs --id next --after job x").await.ok();
    let next = ctx.sh("wharf get jobs next -o json").await.json();
    assert!(next["state"] == "READY" && next["inputs"][0]["result_omitted"] == true, "{next}");
    for source in ["early.backup --queue jobs", "late.backup --queue dead"] {
        let restore = ctx.sh(&format!("wharf backup restore {source} 2>&1")).await;
        assert!(restore.ok().contains("0 restored, 1 skipped"), "{}", restore.out);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_whose_copy_is_forgotten_stays_completed() {
    let ctx = recovered_job().await;
    for command in ["get", "wait", "explain"] {
        let ran = ctx.sh(&format!("wharf {command} jobs job 2>&1")).await;
        assert!(ran.ok().contains("COMPLETED") && !ran.out.contains("DEAD"), "{command}: {}", ran.out);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_id_never_selects_a_job_that_is_named_like_its_dead_letter() {
    let ctx = start(DEAD_LETTERS).await;
    let letters = ids(&ctx, "dead").await;
    let submits = letters.split(' ').map(|id| format!("wharf submit jobs --id '{id}' --payload 0 --kind other"));
    let script = format!("wharf queue unseal jobs; {}; wharf queue seal jobs", submits.collect::<Vec<_>>().join("; "));
    ctx.sh(&format!("{script}; wharf work jobs --exec 'exit 1'")).await.ok();
    fails(ctx.sh("wharf purge jobs --id p-1 --yes").await, 1, "which is another job");
    fails(ctx.sh("wharf retry jobs --id p-2 --yes").await, 1, "which is another job");

    // Nor once its own dead letter is gone.
    let own = letters.split(' ').find(|id| id.starts_with("p-3")).unwrap();
    ctx.sh(&format!("wharf purge dead --id '{own}' --yes")).await.ok();
    ctx.sh("wharf retry jobs --id p-3 --yes").await.fails(4);
    ctx.sh("wharf purge jobs --id p-3 --yes").await.ok();
    assert_eq!(ctx.sh("wharf count dead --dead --kind other").await.ok(), "4");
}
