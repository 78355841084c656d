//! The supervisor (`wharf work --manifest`): starting, restarting, reporting and stopping its components.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use wharf::client::{ClusterSettings, NewPackage, QueueSettings};
use wharf_testkit::cluster::Options;
use wharf_testkit::history::Event;
use wharf_testkit::wait;

use super::background::{Background, gone, line_of};
use super::cli::wharf;
use super::harness::{QUEUE, SOON, TestContext, binary, count_of, duration};

async fn one_node() -> TestContext {
    let ctx = TestContext::with(Options { nodes: 1, ..Options::new(binary()) }).await;
    let grace = duration(Duration::from_millis(500));
    let settings = ClusterSettings { session_grace: grace, ..Default::default() };
    ctx.client.set_cluster(settings).await.expect("set the session grace");
    ctx
}

/// Writes the manifest to a new directory inside the cluster's. Returns the directory and the file's path.
fn manifest(ctx: &TestContext, text: &str) -> (PathBuf, String) {
    let dir = ctx.cluster.dir().join("components");
    fs::create_dir_all(&dir).expect("create the directory");
    let file = dir.join("workers.toml");
    fs::write(&file, text).expect("write the file");
    (dir, file.to_str().expect("a UTF-8 path").to_owned())
}

/// Writes an executable shell script.
fn script(dir: &Path, name: &str, text: &str) {
    use std::os::unix::fs::PermissionsExt;
    fs::write(dir.join(name), format!("#!/bin/sh\n{text}")).expect("write the file");
    fs::set_permissions(dir.join(name), fs::Permissions::from_mode(0o755)).expect("make the script executable");
}

async fn submit(ctx: &TestContext, queue: &str, count: usize) {
    let packages = (0..count).map(|n| NewPackage::new(queue, format!("{n}")).with_id(format!("p{n}")));
    for result in ctx.client.submit_many(packages.collect()).await {
        result.expect("submit");
    }
}

async fn wait_completed(ctx: &TestContext, queue: &str, count: u64) {
    let completed = || async { (ctx.client.get_queue(queue).await.ok()?.stats?.completed >= count).then_some(()) };
    wait::until(format!("{count} completions"), SOON, completed).await.unwrap_or_else(|error| panic!("{error}"));
}

/// Counts each word in a file.
fn counts(file: &Path) -> BTreeMap<String, usize> {
    let mut counts = BTreeMap::new();
    for word in fs::read_to_string(file).unwrap_or_default().split_whitespace() {
        *counts.entry(word.to_owned()).or_default() += 1;
    }
    counts
}

/// One component processes packages, and the other fails once and then runs. A drain loses and repeats nothing. A
/// second run of the manifest finishes the rest, and exits at end of work.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn components_restart_drain_and_exit_at_end_of_work() {
    const PACKAGES: usize = 300;
    let ctx = one_node().await;
    let addrs = &ctx.cluster.addrs();
    ctx.queue(QUEUE, QueueSettings::default()).await;
    let (dir, file) = manifest(
        &ctx,
        r#"
        [[worker]]
        name = "fetcher"
        queue = "jobs"
        exec = 'echo "$WHARF_ID" >> done; ./slow; cat'
        concurrency = 4
        [[worker]]
        name = "proxy"
        command = ["./proxy", "a b"]
        env = { KEY = "value" }
        "#,
    );
    // While `hold` exists, the handlers stop after about 100 packages, however slowly the test runs.
    let hold = dir.join("hold");
    fs::write(&hold, "").unwrap();
    script(&dir, "slow", "while [ -e hold ] && [ $(wc -l < done) -gt 100 ]; do sleep 0.01; done\nexec sleep 0.02\n");
    script(
        &dir,
        "proxy",
        "[ -e failed ] || { touch failed; echo 'no luck' >&2; exit 3; }\n\
         [ -e last ] && exit 0\n\
         trap 'echo signalled; exit 0' TERM\n\
         echo \"serving $1 $KEY $WHARF_WORKER $WHARF_ADDR\"\n\
         while :; do sleep 0.01; [ $((n += 1)) != 200 ] || echo recovered; done\n",
    );
    submit(&ctx, QUEUE, PACKAGES).await;
    let mut supervisor = Background::start(addrs, &["work", "--manifest", &file], dir.join("log"));
    supervisor.wait_for_log("proxy | no luck").await;
    supervisor.wait_for_log("proxy: exit 3; restarting in 500ms").await;
    supervisor.wait_for_log(&format!("proxy | serving a b value proxy {addrs}")).await;
    wait_completed(&ctx, QUEUE, 20).await;
    let workers = ctx.client.list_workers("").await.unwrap();
    let names: Vec<_> = workers.iter().map(|worker| (&*worker.worker, worker.labels["component"].as_str())).collect();
    assert_eq!(names, [("fetcher", "fetcher")]);
    supervisor.wait_for_log("proxy | recovered").await;
    supervisor.terminate();
    supervisor.wait_for_log("draining").await;
    fs::remove_file(hold).unwrap();
    assert_eq!(supervisor.ended().await, 0, "{}", supervisor.log());
    for message in
        ["proxy | signalled", "proxy: stopped", "fetcher: drained", "2 of 2 components stopped cleanly, 1 restarts"]
    {
        assert!(supervisor.log().contains(message), "{message}: {}", supervisor.log());
    }
    let stats = ctx.client.get_queue(QUEUE).await.unwrap().stats.unwrap();
    assert!(stats.completed < PACKAGES as u64 && stats.leased == 0, "drained, and all settled: {stats:?}");
    assert_eq!(counts(&dir.join("done")).len() as u64, stats.completed, "a started package was not finished");

    fs::write(dir.join("last"), "").unwrap();
    ctx.client.seal_queue(QUEUE, None).await.unwrap();
    let mut supervisor = Background::start(addrs, &["work", "--manifest", &file], dir.join("log"));
    assert_eq!(supervisor.ended_within(2 * SOON).await, 0, "{}", supervisor.log());
    assert!(supervisor.log().contains("fetcher: end of work"), "{}", supervisor.log());
    assert!(supervisor.log().contains("proxy: exit 0"), "{}", supervisor.log());
    let done = counts(&dir.join("done"));
    assert!(done.len() == PACKAGES && done.values().all(|times| *times == 1), "each once: {}", done.len());
    let ended = ctx.client.get_queue(QUEUE).await.unwrap();
    assert_eq!((ended.ended, ended.stats.unwrap().completed), (true, PACKAGES as u64));
}

/// A handler that records the same history events and result as the test kit's workers.
const RUN: &str = r#"
say() {
    printf '{"at_us":%s,"who":"%s","queue":"%s","id":"%s","fence":%s,%s}\n' \
        "$(date +%s%6N)" "$WHARF_WORKER" "$WHARF_QUEUE" "$WHARF_ID" "$WHARF_FENCE" "$1" >> "$HISTORY"
}
say "\"event\":\"delivered\",\"attempt\":$WHARF_ATTEMPT,\"session\":\"$WHARF_WORKER\""
say '"event":"begin"'
sleep 0.02
say '"event":"end","settlement":"done"'
printf %s "$WHARF_WORKER#$WHARF_FENCE"
"#;

/// A component that fails twice and then succeeds, and records each run in the history.
const FLAKY: &str = r#"
say() {
    printf '{"at_us":%s,"who":"%s",%s}\n' "$(date +%s%6N)" "$WHARF_WORKER" "$1" >> "$HISTORY"
}
say '"event":"up"'
echo up >> ups
sleep 0.1
code=$(( $(wc -l < ups) < 3 ? 3 : 0 ))
say "\"event\":\"down\",\"code\":$code"
exit $code
"#;

/// Each package runs once and is completed by the worker that ran it, failed components restart, and the supervisor's
/// reported state survives the failover.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn components_keep_working_while_the_leader_is_killed() {
    const PACKAGES: usize = 400;
    let mut ctx = TestContext::new().await;
    ctx.queue(QUEUE, QueueSettings::default()).await;
    let history = ctx.recorder.path().display();
    let (dir, file) = manifest(
        &ctx,
        &format!(
            r#"
            [[worker]]
            name = "own"
            queue = "jobs"
            exec = "./run"
            concurrency = 4
            instances = 2
            env = {{ HISTORY = "{history}" }}
            [[worker]]
            name = "frail"
            command = ["./frail"]
            env = {{ HISTORY = "{history}" }}
            "#
        ),
    );
    script(&dir, "run", RUN);
    script(&dir, "frail", FLAKY);
    let keys = super::harness::submit(&ctx, QUEUE, PACKAGES).await;
    let mut supervisor = Background::start(&ctx.cluster.addrs(), &["work", "--manifest", &file], dir.join("log"));
    wait_completed(&ctx, QUEUE, PACKAGES as u64 / 5).await;
    let leader = ctx.cluster.leader().await.unwrap();
    ctx.cluster.kill(leader).await.unwrap();
    let state = || async { ctx.client.list_attributes("wharf/monitors/", &[]).await.ok()?.pop() };
    wait::until("the supervisor's state", SOON, state).await.unwrap_or_else(|error| panic!("{error}"));
    ctx.client.seal_queue(QUEUE, None).await.unwrap();
    assert_eq!(supervisor.ended_within(4 * SOON).await, 0, "{}", supervisor.log());
    ctx.cluster.restart(leader).await.unwrap();
    let history = ctx.verify_finished(keys).await;
    assert_eq!(count_of(&history, "frail", |event| *event == Event::Up), 3, "{}", supervisor.log());
}

/// A worker process that gets SIGKILL during its work is restarted, and no package is lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_worker_is_restarted() {
    const PACKAGES: usize = 200;
    let ctx = one_node().await;
    let addrs = &ctx.cluster.addrs();
    ctx.queue(QUEUE, QueueSettings::default()).await;
    let worker = binary().display();
    let (dir, file) = manifest(
        &ctx,
        &format!(
            r#"
            [[worker]]
            name = "own"
            command = ["sh", "-c", 'echo "pid $$"; exec {worker} work --queue jobs --name $WHARF_WORKER --exec "sleep 0.01"']
            instances = 2
            "#
        ),
    );
    submit(&ctx, QUEUE, PACKAGES).await;
    let logs = dir.join("logs");
    let args = ["work", "--manifest", &file, "--logs", logs.to_str().unwrap()];
    let mut supervisor = Background::start(addrs, &args, dir.join("log"));
    let pid = line_of(&logs.join("own.log"), "pid ").await;
    wait_completed(&ctx, QUEUE, 20).await;
    let killed = rustix::process::Pid::from_raw(pid.parse().unwrap()).unwrap();
    rustix::process::kill_process(killed, rustix::process::Signal::KILL).expect("send the signal");
    supervisor.wait_for_log("signal 9; restarting in").await;
    let both = || async {
        let workers = ctx.client.list_workers(QUEUE).await.ok()?;
        let mut names: Vec<_> = workers.into_iter().map(|worker| worker.worker).collect();
        names.sort();
        names.dedup();
        (names == ["own-1", "own-2"]).then_some(())
    };
    wait::until("both workers", SOON, both).await.unwrap_or_else(|error| panic!("{error}"));
    ctx.client.seal_queue(QUEUE, None).await.unwrap();
    assert_eq!(supervisor.ended_within(2 * SOON).await, 0, "{}", supervisor.log());
    let ended = ctx.client.get_queue(QUEUE).await.unwrap();
    assert_eq!((ended.ended, ended.stats.unwrap().completed), (true, PACKAGES as u64));
    assert!(!supervisor.log().contains("pid "), "the output belongs in the component's own log: {}", supervisor.log());
}

/// Child processes exit even if the supervisor gets SIGKILL.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn components_die_with_their_supervisor() {
    let ctx = one_node().await;
    let addrs = &ctx.cluster.addrs();
    ctx.queue(QUEUE, QueueSettings::default()).await;
    let (dir, file) = manifest(
        &ctx,
        r#"
        [[worker]]
        name = "a"
        command = ["sh", "-c", "sleep 600 & echo pid $! > long; wait"]
        [[worker]]
        name = "b"
        queues = ["jobs"]
        exec = 'sleep 600 & echo pid $! > short; wait'
        "#,
    );
    submit(&ctx, QUEUE, 1).await;
    let mut supervisor = Background::start(addrs, &["work", "--manifest", &file], dir.join("log"));
    let pids = [line_of(&dir.join("long"), "pid ").await, line_of(&dir.join("short"), "pid ").await];
    supervisor.kill().await;
    for pid in pids {
        gone(&pid).await;
    }
}

/// A second signal stops the worker and its handler, which must not keep running after the package is redelivered.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_handler_dies_with_its_worker() {
    let ctx = one_node().await;
    ctx.queue(QUEUE, QueueSettings::default()).await;
    submit(&ctx, QUEUE, 1).await;
    let file = ctx.cluster.dir().join("program");
    let exec = format!("sleep 600 & echo pid $! > {}; wait", file.display());
    let args = ["work", "--queue", QUEUE, "--exec", &exec];
    let mut worker = Background::start(&ctx.cluster.addrs(), &args, ctx.cluster.dir().join("work.log"));
    let pid = line_of(&file, "pid ").await;
    worker.terminate();
    worker.wait_for_log("draining").await;
    worker.terminate();
    assert_eq!(worker.ended().await, 1, "{}", worker.log());
    gone(&pid).await;
}

/// Runs `wharf work` on a sealed queue whose packages have one attempt, after a shell command that limits it.
async fn work_after(setup: &str, packages: usize) -> (TestContext, std::process::Output) {
    let ctx = one_node().await;
    ctx.queue(QUEUE, QueueSettings { max_attempts: Some(1), ..Default::default() }).await;
    submit(&ctx, QUEUE, packages).await;
    ctx.client.seal_queue(QUEUE, None).await.expect("seal");
    let mut shell = tokio::process::Command::new("/bin/sh");
    shell.args(["-c", &format!(r#"{setup}; exec "$0" "$@""#)]).arg(binary()).kill_on_drop(true);
    shell.args(["work", QUEUE, "--exec", "sleep 0.2", "--concurrency", "40", "--addr", &ctx.cluster.addrs()]);
    let output = tokio::time::timeout(SOON, shell.output()).await.expect("it exits").expect("it starts");
    (ctx, output)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_worker_without_file_descriptors_counts_no_attempt() {
    let (ctx, output) = work_after("ulimit -n 64", 40).await;
    let log = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && log.contains("cannot start sh: Too many open files"), "{log}");
    assert_eq!(ctx.client.get_queue(QUEUE).await.expect("get").stats.expect("stats").completed, 40, "{log}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_worker_without_a_shell_stops_and_fails_no_package() {
    let (ctx, output) = work_after("PATH=/nonexistent", 1).await;
    let log = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(2) && log.contains("cannot start sh"), "{log}");
    assert_eq!(ctx.client.get_queue(QUEUE).await.expect("get").stats.expect("stats").ready, 1, "{log}");
}

/// `pkill -9 wharf` kills the watchdog process too.
#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_handler_dies_with_its_worker_and_the_watchdog() {
    let ctx = one_node().await;
    ctx.queue(QUEUE, QueueSettings::default()).await;
    submit(&ctx, QUEUE, 1).await;
    let file = ctx.cluster.dir().join("program");
    let watchdog = "$(grep -l \"^PPid:.$PPID$\" /proc/[0-9]*/status | cut -d/ -f3 | grep -vx $$)";
    let exec = format!("echo pid $$ > {}; kill -9 {watchdog} $PPID; exec sleep 600", file.display());
    let args = ["work", "--queue", QUEUE, "--exec", &exec];
    let _worker = Background::start(&ctx.cluster.addrs(), &args, ctx.cluster.dir().join("work.log"));
    gone(&line_of(&file, "pid ").await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sigterm_to_the_worker_and_its_handler_releases_the_package() {
    let ctx = one_node().await;
    ctx.queue(QUEUE, QueueSettings::default()).await;
    submit(&ctx, QUEUE, 1).await;
    let args = ["work", "--queue", QUEUE, "--exec", "kill -TERM $PPID $$"];
    let mut worker = Background::start(&ctx.cluster.addrs(), &args, ctx.cluster.dir().join("work.log"));
    assert_eq!(worker.ended().await, 0, "{}", worker.log());
    assert!(worker.log().contains("0 completed, 0 failed, 1 released"), "{}", worker.log());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_and_killed_components_are_reported_and_set_the_exit_code() {
    let ctx = one_node().await;
    let addrs = &ctx.cluster.addrs();
    let (dir, file) = manifest(
        &ctx,
        r#"
        [[worker]]
        name = "once"
        command = ["sh", "-c", "exit 3"]
        restart = "never"
        [[worker]]
        name = "few"
        command = ["false"]
        max_restarts = 1
        [[worker]]
        name = "absent"
        command = ["no-such-program"]
        [[worker]]
        name = "nowhere"
        queue = "nobody"
        exec = "cat"
        [[worker]]
        name = "stubborn"
        command = ["sh", "-c", "trap '' TERM; echo pid $$ > stubborn; while :; do sleep 0.01; done"]
        "#,
    );
    let args = ["work", "--manifest", &file, "--grace", "200ms"];
    let mut supervisor = Background::start(addrs, &args, dir.join("log"));
    for message in [
        "once: given up: exit 3",
        "few: given up: exit 1",
        "absent: given up: cannot run no-such-program: No such file",
        "nowhere: given up: queue `nobody` does not exist",
    ] {
        supervisor.wait_for_log(message).await;
    }
    // `wharf worker list` shows the same states until the supervisor exits.
    let listed = || async {
        let list = wharf(addrs, &["worker", "list"]).await;
        let states = ["given up: exit 3", "given up: exit 1 ", "given up: cannot run", "running"];
        states.iter().all(|state| list.ok().contains(state)).then_some(())
    };
    wait::until("the component states", SOON, listed).await.unwrap_or_else(|error| panic!("{error}"));
    let all = wharf(addrs, &["worker", "list", "-o", "json"]).await.json();
    let once = all.as_array().expect("a list").iter().find(|one| one["component"] == "once");
    let once = once.unwrap_or_else(|| panic!("the component is not listed: {all}"));
    assert_eq!((&once["state"], &once["restarts"]), (&"given up: exit 3".into(), &0.into()));
    let pid = line_of(&dir.join("stubborn"), "pid ").await;
    supervisor.terminate();
    assert_eq!(supervisor.ended().await, 1, "{}", supervisor.log());
    for message in ["stubborn: killed: did not exit within 200ms", "0 of 5 components stopped cleanly, 1 restarts"] {
        assert!(supervisor.log().contains(message), "{message}: {}", supervisor.log());
    }
    gone(&pid).await;
    assert!(ctx.client.list_attributes("", &[]).await.unwrap().is_empty(), "the supervisor left its state behind");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn manifest_errors_name_the_line() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("workers.toml");
    let path = file.to_str().unwrap();
    let run = |args: &'static [&'static str]| {
        let args = [&["work", "--manifest", path], args].concat();
        async move { wharf("127.0.0.1:9", &args).await }
    };
    assert!(run(&[]).await.fails(2).contains("cannot read"));
    fs::write(&file, "[[worker]]\nname = \"a\"\ncommand = [\"x\"]\nbogus = 1\n").unwrap();
    let output = run(&[]).await;
    assert!(["workers.toml", "line 4", "bogus"].iter().all(|part| output.fails(2).contains(part)));
    fs::write(&file, "").unwrap();
    assert!(run(&[]).await.fails(2).contains("[[worker]]"));
    run(&["--exec", "cat"]).await.fails(2);
    wharf("127.0.0.1:9", &["work", "--queue", QUEUE, "--exec", "cat", "--grace", "1s"]).await.fails(2);
}
