//! `wharf logs`, and searches and payloads in `wharf history`.

use super::secured::{self, fails};

/// The first attempt of each package fails, with a traceback and a terminal control.
const WORK: &str = r#"wharf work mail --exec 'printf "to $(cat) \033[2J\n" >&2
    [ $WHARF_ATTEMPT = 2 ] || { printf "Traceback (most recent call last):\n  File x\nOSError: no route\n" >&2; exit 1; }'"#;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_is_found_by_its_payload_and_shows_each_attempt() {
    let ctx = secured::start(1).await;
    let sh = async |script: &str| ctx.sh_as("admin", script).await;
    sh("wharf queue create mail --keep-finished-count 0 --backoff-initial 5m; wharf submit mail before --id early")
        .await
        .ok();
    assert_eq!(sh("wharf history mail --id early --payload").await.ok(), "before", "it is still stored");
    let search = sh("wharf history mail --contains 4142").await;
    assert!(search.err.contains("packages searched: 1") && search.err.contains("--history-details"), "{}", search.err);
    assert!(sh("wharf history mail --state ready").await.ok().contains("early"));

    sh("wharf queue update mail --history-details
        wharf submit mail 'customer 4142' --id a --kind welcome --label team=x --group g
        wharf submit mail 'customer 7' --id b --kind welcome")
    .await
    .ok();
    sh(&format!("{WORK} >/dev/null 2>&1 & until wharf logs mail b | grep -q 'attempt 1'; do :; done; kill $!; wait"))
        .await
        .ok();
    let retrying = sh("wharf history mail --contains 4142; wharf list mail; wharf logs mail a").await;
    for expected in ["SCHEDULED", "welcome", "FAILED: OSError: no route", r"  to customer 4142 \u{1b}[2J"] {
        assert!(retrying.ok().contains(expected), "{expected} is missing in\n{}", retrying.out);
    }
    assert!(!retrying.out.contains("customer 7"));

    sh(&format!("wharf retry mail --now --yes; wharf queue seal mail; {WORK}")).await.ok();
    sh("until [ $(wharf history mail -o jsonl | wc -l) = 3 ]; do :; done").await.ok();
    let ids = async |flags: &str| {
        let found = sh(&format!("wharf history mail -o jsonl {flags}")).await;
        assert!(found.err.contains("packages searched: 3, back to 2"), "{}", found.err);
        let id = |line| serde_json::from_str::<serde_json::Value>(line).unwrap()["id"].as_str().unwrap().to_owned();
        found.ok().lines().map(id).collect::<std::collections::BTreeSet<_>>().into_iter().collect::<Vec<_>>()
    };
    assert_eq!(ids("--contains 4142 --since 3d").await, ["a"]);
    assert!(sh("wharf history mail --contains 4142").await.err.contains("was not searched: 1"));
    assert_eq!(ids("--kind welcome --state completed").await, ["a", "b"]);
    assert_eq!(ids("--label team=x").await, ["a"]);
    assert_eq!(ids("--state dead").await, [""; 0]);
    let runs: Vec<serde_json::Value> = serde_json::from_str(sh("wharf logs mail a -o json").await.ok()).unwrap();
    assert_eq!(runs.iter().map(|run| run["state"].as_str().unwrap()).collect::<Vec<_>>(), ["SCHEDULED", "COMPLETED"]);
    assert_eq!(runs[1]["log"], "to customer 4142 \u{1b}[2J\n");
    assert!(runs[1]["run_duration"].is_string());
    let payload = sh("wharf history mail --id a --payload").await;
    assert_eq!(payload.ok(), "customer 4142");
    assert!(
        payload.err.contains("wharf submit mail --kind welcome --priority 4 --group g --label 'team=x' --file FILE"),
        "{}",
        payload.err
    );
    fails(sh("wharf history mail --id early --payload").await, 4, "not recorded");
    fails(sh("wharf logs mail nothing").await, 4, "has no job mail/nothing");

    ctx.token("reader", "read:mail").await;
    ctx.sh_as("reader", "wharf history mail --kind welcome").await.ok();
    for command in ["logs mail a", "history mail --contains 4142", "history mail --id a --payload"] {
        fails(ctx.sh_as("reader", &format!("wharf {command}")).await, 77, "read-payload");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_search_of_all_queues_finds_jobs_by_field_in_every_state() {
    let ctx = secured::start(1).await;
    let sh = async |script: &str| ctx.sh_as("admin", script).await;
    sh(r#"wharf queue create failures --max-attempts 1; wharf queue create gone --history-details
        wharf queue create none --history none --max-attempts 1; wharf queue create waiting
        for queue in failures gone none waiting; do
            wharf submit $queue '{"order": {"customer": 4142, "name": "J\u00f6rg"}}' --id found
            wharf submit $queue '{"order": 4142, "customer": 41420}' --id other
            wharf queue seal $queue
        done
        wharf work failures none --exec false; wharf work gone --exec true
        until [ $(wharf history gone -o jsonl | wc -l) = 2 ]; do :; done; wharf queue delete gone --yes"#)
    .await
    .ok();
    for flags in ["--field customer=4142", "--field order.name=Jörg", "--contains Jörg"] {
        let found = sh(&format!("wharf history --all-queues {flags} -o jsonl")).await;
        let job = |line| {
            let job: serde_json::Value = serde_json::from_str(line).unwrap();
            ["queue", "id", "state"].map(|key| job[key].as_str().unwrap().to_owned()).join(" ")
        };
        assert_eq!(
            found.ok().lines().map(job).collect::<Vec<_>>(),
            ["failures found DEAD", "gone found COMPLETED", "none found DEAD", "waiting found READY"]
        );
        assert!(found.err.contains("packages searched: 8") && !found.err.contains("not searched"), "{}", found.err);
        assert!(!found.err.contains("left out"), "{}", found.err);
    }
    sh("wharf token create support --allow 'read:*' --allow read-payload:none >support.token").await.ok();
    let partial = ctx.sh_as("support", "wharf history --all-queues --field customer=4142").await;
    assert!(partial.ok().lines().count() == 2 && partial.out.contains("none"), "{}", partial.out);
    assert!(partial.err.contains("some queues were left out"), "{}", partial.err);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn attempts_have_their_real_numbers_and_missing_ones_are_named() {
    let ctx = secured::start(1).await;
    let logs = ctx
        .sh_as(
            "admin",
            "wharf queue create mail --history none --backoff-initial 1ms; wharf submit mail x --id a; wharf queue seal mail
            wharf work mail --exec '[ $WHARF_ATTEMPT != 3 ] || WHARF_TOKEN='$WHARF_TOKEN' wharf queue update mail --history-details
                [ $WHARF_ATTEMPT = 4 ]'
            until wharf logs mail a | grep -q 'attempt 4'; do :; done; wharf logs mail a",
        )
        .await;
    let headings = logs.ok().lines().filter(|line| line.trim_start_matches('(').starts_with("attempt"));
    let headings: Vec<_> = headings.map(|line| line.split(':').next().unwrap()).collect();
    assert_eq!(headings, ["(attempts 1 to 2 are not in the history)", "attempt 3", "attempt 4"]);
}
