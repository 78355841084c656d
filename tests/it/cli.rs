//! The CLI against a real cluster: machine-readable output and exit codes. Also has the helpers that run the CLI.

use std::path::Path;
use std::process::{Output, Stdio};
use std::time::Duration;

use serde_json::Value;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;
use wharf::client::QueueSettings;
use wharf::env::Env;
use wharf_testkit::cluster::Options;

use super::harness::{QUEUE, TestContext, binary};

/// The timeout for one command.
const WITHIN: Duration = Duration::from_secs(60);

/// The exit code and output of a finished command.
pub struct CommandOutput {
    command_line: String,
    exit: i32,
    pub out: String,
    pub err: String,
}

impl CommandOutput {
    pub fn exit(&self) -> i32 {
        self.exit
    }

    /// Asserts success and returns stdout.
    pub fn ok(&self) -> &str {
        assert_eq!(self.exit, 0, "{}: {}{}", self.command_line, self.out, self.err);
        self.out.trim_end()
    }

    /// Asserts success and parses stdout as one JSON value.
    pub fn json(&self) -> Value {
        serde_json::from_str(self.ok()).unwrap_or_else(|error| panic!("{}: {error}: {}", self.command_line, self.out))
    }

    /// Asserts this exit code and a message on stderr, which it returns.
    pub fn fails(&self, exit: i32) -> &str {
        assert_eq!(self.exit, exit, "{}: {}{}", self.command_line, self.out, self.err);
        assert!(!self.err.is_empty(), "{}: stderr is empty", self.command_line);
        &self.err
    }
}

pub async fn wharf(addrs: &str, args: &[&str]) -> CommandOutput {
    wharf_with_stdin(addrs, args, "").await
}

async fn wharf_with_stdin(addrs: &str, args: &[&str], input: &str) -> CommandOutput {
    let mut command = Command::new(binary());
    command.args(args).env("WHARF_ADDR", addrs);
    run(command, args, input).await
}

/// Runs a shell script in `dir`, with the binary under test on its `PATH`.
pub async fn shell(addrs: &str, dir: &Path, script: &str) -> CommandOutput {
    let path = format!("{}:{}", binary().parent().unwrap().display(), std::env::var("PATH").unwrap_or_default());
    let mut command = Command::new("sh");
    command.args(["-c", script]).current_dir(dir).env("PATH", path).env("WHARF_ADDR", addrs);
    run(command, &[script], "").await
}

async fn run(mut command: Command, args: &[&str], input: &str) -> CommandOutput {
    let stdin = if input.is_empty() { Stdio::null() } else { Stdio::piped() };
    command.kill_on_drop(true).stdin(stdin).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().expect("start the binary");
    if let Some(mut stdin) = child.stdin.take() {
        // A command that reads no input may already have exited.
        let _ = stdin.write_all(input.as_bytes()).await;
    }
    let Output { status, stdout, stderr } = tokio::time::timeout(WITHIN, child.wait_with_output())
        .await
        .unwrap_or_else(|_| panic!("{args:?} did not end within {WITHIN:?}"))
        .expect("read the output");
    CommandOutput {
        command_line: args.join(" "),
        exit: status.code().unwrap_or(-1),
        out: String::from_utf8_lossy(&stdout).into_owned(),
        err: String::from_utf8_lossy(&stderr).into_owned(),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn package_commands() {
    let ctx = TestContext::new().await;
    let addrs = &ctx.cluster.addrs();
    wharf(addrs, &["queue", "create", QUEUE]).await.ok();

    let id = wharf(addrs, &["submit", QUEUE, "--payload", "hello", "--priority", "9", "--label", "a=b"]).await;
    let id = id.ok().to_owned();
    let package = wharf(addrs, &["get", QUEUE, &id, "-o", "json"]).await.json();
    assert_eq!(
        (&package["state"], &package["payload"], &package["priority"]),
        (&"READY".into(), &"hello".into(), &9.into())
    );
    assert_eq!(wharf(addrs, &["get", QUEUE, &id, "--payload"]).await.ok(), "hello");
    assert!(wharf(addrs, &["get", QUEUE, &id]).await.ok().contains("READY"));

    let submitted = wharf(addrs, &["submit", QUEUE, "--payload", "x", "--id", "mine", "-o", "json"]).await.json();
    assert_eq!((&submitted["id"], &submitted["duplicate"]), (&"mine".into(), &false.into()));
    let again = wharf(addrs, &["submit", QUEUE, "--payload", "x", "--id", "mine", "-o", "json"]).await.json();
    assert_eq!(again["duplicate"], true);
    wharf(addrs, &["submit", QUEUE, "--payload", "other", "--id", "mine"]).await.fails(1);

    let lines =
        wharf_with_stdin(addrs, &["submit", QUEUE, "--lines", "--id-prefix", "row", "-o", "json"], "one\ntwo\n").await;
    assert_eq!(lines.json()["submitted"], 2);
    assert_eq!(wharf(addrs, &["get", QUEUE, "row-2", "--payload"]).await.ok(), "two");
    let file = ctx.cluster.dir().join("payload");
    std::fs::write(&file, "from a file").unwrap();
    let id = wharf(addrs, &["submit", QUEUE, "--file", file.to_str().unwrap()]).await.ok().to_owned();
    assert_eq!(wharf(addrs, &["get", QUEUE, &id, "--payload"]).await.ok(), "from a file");

    let explained = wharf(addrs, &["explain", QUEUE, &id, "-o", "json"]).await.json();
    let codes: Vec<&str> = explained["reasons"].as_array().unwrap().iter().filter_map(|r| r["code"].as_str()).collect();
    assert_eq!((&explained["state"], codes), (&"READY".into(), vec!["NO_WORKERS", "BEHIND"]));
    assert!(wharf(addrs, &["explain", QUEUE, &id]).await.ok().contains("wharf work --queue"));
    wharf(addrs, &["explain", QUEUE, "nobody"]).await.fails(4);
    let ran = wharf(addrs, &["submit", QUEUE, "--payload", "x", "--reply-to", "no-answers"]).await;
    assert!(ran.fails(4).contains("queue create no-answers"));

    let route = ["route", "create", "news", "--glob", "news.>", "--queue", QUEUE, "--priority", "8", "-o", "json"];
    assert_eq!(wharf(addrs, &route).await.json()["glob"], "news.>");
    assert!(wharf(addrs, &["route", "list"]).await.ok().contains("glob news.>"));
    let dry = wharf(addrs, &["publish", "news.eu", "--payload", "x", "--id", "n1", "--dry-run", "-o", "json"]).await;
    assert_eq!(dry.json()[0]["queue"], QUEUE);
    wharf(addrs, &["get", QUEUE, "n1"]).await.fails(4);
    let ran = wharf(addrs, &["publish", "news.eu", "--payload", "x", "--id", "n1", "-o", "json"]).await.json();
    assert_eq!((&ran[0]["id"], &ran[0]["duplicate"]), (&"n1".into(), &false.into()));
    assert_eq!(wharf(addrs, &["get", QUEUE, "n1", "-o", "json"]).await.json()["priority"], 8);
    wharf(addrs, &["publish", "weather", "--payload", "x"]).await.fails(4);
    wharf(addrs, &["route", "delete", "news"]).await.ok();
    wharf(addrs, &["route", "show", "news"]).await.fails(4);

    wharf(addrs, &["queue", "create", "ops"]).await.ok();
    let alert =
        ["alert", "create", "late", "--on", "queue-age", "--of", QUEUE, "--above", "1h", "--to", "ops", "-o", "json"];
    let late = wharf(addrs, &alert).await.json();
    assert_eq!((&late["on"], &late["above"], &late["raised"]), (&"queue-age".into(), &"3600s".into(), &false.into()));
    assert_eq!(wharf(addrs, &["alert", "test", "late", "-o", "json"]).await.json()["fired"], 1);
    assert!(wharf(addrs, &["get", "ops", "late#1", "--payload"]).await.ok().contains("\"event\":\"test\""));
    assert!(wharf(addrs, &["alert", "list"]).await.ok().contains("above 1h"));
    wharf(addrs, &["alert", "create", "deep", "--on", "queue-depth", "--to", "ops"]).await.fails(2);
    wharf(addrs, &["alert", "create", "tls", "--on", "worker-lost", "--webhook", "ftp://ops"]).await.fails(2);
    wharf(addrs, &["alert", "delete", "late"]).await.ok();
    wharf(addrs, &["alert", "show", "late"]).await.fails(4);

    let cancelled = wharf(addrs, &["cancel", QUEUE, "mine", "--reason", "no need", "-o", "json"]).await.json();
    assert_eq!(cancelled["state"], "CANCELLED");
    wharf(addrs, &["wait", QUEUE, "mine"]).await.fails(1);
    wharf(addrs, &["wait", QUEUE, "mine", "--within", "0"]).await.fails(1);
    wharf(addrs, &["wait", QUEUE, "row-1", "--within", "1s"]).await.fails(75);
    wharf(addrs, &["wait", QUEUE, "row-1", "--within", "0"]).await.fails(75);
    wharf(addrs, &["submit", QUEUE, "--payload", "x", "--wait", "--within", "0"]).await.fails(75);
    // The same command again would make another package.
    let late = wharf(addrs, &["submit", QUEUE, "--payload", "x", "--id", "late", "--wait", "--within", "1s"]).await;
    assert!(late.fails(75).contains("try: wharf wait jobs late"), "{}", late.err);
    wharf(addrs, &["retry", QUEUE, "row-1"]).await.fails(1);

    wharf(addrs, &["get", QUEUE, "nobody"]).await.fails(4);
    wharf(addrs, &["get", "no-queue", "x"]).await.fails(4);
    assert!(wharf(addrs, &["submit", "no-queue", "--payload", "x"]).await.fails(4).contains("queue create"));
    wharf(addrs, &["submit", QUEUE]).await.fails(2);
    wharf(addrs, &["submit", "bad name", "--payload", "x"]).await.fails(2);
    wharf("127.0.0.1:9", &["get", QUEUE, "x", "--timeout", "1s"]).await.fails(69);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn queue_and_work_commands() {
    let ctx = TestContext::new().await;
    let addrs = &ctx.cluster.addrs();
    wharf(addrs, &["queue", "create", QUEUE, "--lease", "30s", "--max-attempts", "2"]).await.ok();
    let queue = wharf(addrs, &["queue", "show", QUEUE, "-o", "json"]).await.json();
    assert_eq!((&queue["name"], &queue["sealed"]), (&QUEUE.into(), &false.into()));
    wharf(addrs, &["queue", "create", QUEUE, "--lease", "10s"]).await.fails(1);
    wharf(addrs, &["queue", "show", "no-queue"]).await.fails(4);
    let list = wharf(addrs, &["queue", "list", "-o", "json"]).await.json();
    assert_eq!(list.as_array().map(Vec::len), Some(1), "{list}");

    let input = "1\n2\n3\n";
    let submitted = wharf_with_stdin(addrs, &["submit", QUEUE, "--lines", "--id-prefix", "n"], input).await;
    let ids: Vec<String> = (1..=input.lines().count()).map(|n| format!("n-{n}")).collect();
    assert!(submitted.ok().lines().eq(ids), "ids are printed in input order");
    wharf(addrs, &["submit", QUEUE, "--payload", "bad", "--id", "bad", "--max-attempts", "1"]).await.ok();
    wharf(addrs, &["queue", "seal", QUEUE]).await.ok();
    wharf(addrs, &["submit", QUEUE, "--payload", "late"]).await.fails(1);
    wharf(addrs, &["queue", "wait", QUEUE, "--within", "0"]).await.fails(75);

    let program = r#"read x; [ "$x" != bad ] || { echo "no good" >&2; exit 3; }; echo "$x of $WHARF_QUEUE attempt $WHARF_ATTEMPT""#;
    let work = wharf(addrs, &["work", "--queue", QUEUE, "--exec", program, "--concurrency", "2"]).await;
    work.ok();
    wharf(addrs, &["wait", QUEUE, "n-1", "--within", "0"]).await.ok();
    wharf(addrs, &["queue", "wait", QUEUE, "--within", "0"]).await.ok();
    let ended = wharf(addrs, &["queue", "wait", QUEUE, "-o", "json"]).await.json();
    assert_eq!(
        (&ended["ended"], &ended["stats"]["completed"], &ended["stats"]["dead"]),
        (&true.into(), &3.into(), &1.into())
    );
    let done = wharf(addrs, &["wait", QUEUE, "n-2", "--result"]).await;
    assert_eq!(done.ok(), "2 of jobs attempt 1");
    let dead = wharf(addrs, &["get", QUEUE, "bad", "-o", "json"]).await.json();
    assert_eq!(dead["state"], "DEAD", "{dead}");
    assert!(dead.to_string().contains("no good"), "{dead}");
    assert!(wharf(addrs, &["wait", QUEUE, "bad"]).await.fails(1).contains("ended as DEAD: no good (exit:3)"));
    wharf(addrs, &["queue", "unseal", QUEUE]).await.ok();
    assert_eq!(wharf(addrs, &["retry", QUEUE, "bad", "-o", "json"]).await.json()["state"], "READY");
    wharf(addrs, &["work", "--queue", "no-queue", "--exec", "cat"]).await.fails(4);
    wharf(addrs, &["work", "--queue", QUEUE]).await.fails(2);
}

/// The reader of stdout may exit early, as `head` does.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_line_is_submitted_after_stdout_closes() {
    const LINES: u64 = 10_000;
    let ctx = TestContext::with(Options { nodes: 1, ..Options::new(binary()) }).await;
    ctx.queue(QUEUE, QueueSettings::default()).await;
    let pipeline = format!("seq {LINES} | {} submit {QUEUE} --lines | head -n 1", binary().display());
    let mut shell = Command::new("sh");
    shell.args(["-c", &pipeline]).env("WHARF_ADDR", ctx.cluster.addrs()).stdin(Stdio::null());
    assert!(shell.status().await.expect("run the shell").success());
    let stats = ctx.client.get_queue(QUEUE).await.unwrap().stats.unwrap();
    assert_eq!(stats.ready, LINES);
}

/// `wharf call` prints the result or the worker's error, and cancels its package on timeout.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_call_returns_the_result_or_the_error() {
    let ctx = TestContext::new().await;
    let addrs = &ctx.cluster.addrs();
    wharf(addrs, &["queue", "create", QUEUE, "--max-attempts", "1"]).await.ok();
    wharf(addrs, &["call", "no-queue", "x"]).await.fails(4);
    let late = wharf(addrs, &["call", QUEUE, "late", "--id", "late", "--within", "3s"]).await;
    assert!(late.fails(1).contains("was cancelled"), "{}", late.err);
    assert_eq!(wharf(addrs, &["get", QUEUE, "late", "-o", "json"]).await.json()["state"], "CANCELLED");

    let program = r#"read x; [ "$x" != bad ] || { echo "no good" >&2; exit 3; }; echo "$x is done""#;
    let worker = ["work", "--queue", QUEUE, "--exec", program];
    let calls = async {
        assert_eq!(wharf(addrs, &["call", QUEUE, "one"]).await.ok(), "one is done");
        let ran = wharf(addrs, &["call", QUEUE, "bad", "--id", "bad"]).await;
        assert!(ran.fails(1).contains("ended as DEAD: no good (exit:3)"), "{}", ran.err);
        wharf(addrs, &["queue", "seal", QUEUE]).await.ok();
    };
    let (worked, ()) = tokio::join!(wharf(addrs, &worker), calls);
    worked.ok();
    assert!(wharf(addrs, &["explain", QUEUE, "bad"]).await.ok().contains("wharf retry jobs bad"));
}

/// A pipeline of shell handlers that create children and forward results.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn handlers_create_child_packages() {
    let ctx = TestContext::new().await;
    let addrs = &ctx.cluster.addrs();
    for queue in ["books", "pages", "index", "answers"] {
        wharf(addrs, &["queue", "create", queue]).await.ok();
    }
    wharf(addrs, &["route", "create", "index", "--glob", "words.*", "--queue", "index"]).await.ok();
    let submit = ["submit", "books", "--payload", "one two", "--id", "b1", "--reply-to", "answers"];
    wharf(addrs, &submit).await.ok();
    wharf(addrs, &["submit", "books", "--payload", "torn", "--id", "b2", "--max-attempts", "1"]).await.ok();
    wharf(addrs, &["queue", "seal", "books"]).await.ok();
    let cut = r#"read words; [ "$words" != torn ] || { echo nonsense >> "$WHARF_CHILDREN"; exit 0; }
        for word in $words; do
            echo "{\"queue\": \"pages\", \"id\": \"$word\", \"payload\": \"$word\", \"forward_to\": \"words.eu\"}"
        done >> "$WHARF_CHILDREN"; echo cut"#;
    wharf(addrs, &["work", "--queue", "books", "--exec", cut]).await.ok();
    assert_eq!(wharf(addrs, &["get", "answers", "b1", "--payload"]).await.ok(), "cut");
    assert!(wharf(addrs, &["wait", "books", "b2"]).await.fails(1).contains("WHARF_CHILDREN: line 1: "));
    wharf(addrs, &["queue", "seal", "pages"]).await.ok();
    wharf(addrs, &["work", "--queue", "pages", "--exec", "tr a-z A-Z"]).await.ok();
    for word in ["one", "two"] {
        assert_eq!(wharf(addrs, &["get", "index", word, "--payload"]).await.ok(), word.to_uppercase());
    }

    // `publish` accepts the same options as `submit`.
    let publish = ["publish", "words.us", "--payload", "three", "--id", "w3", "--delay", "1h", "--reply-to", "answers"];
    wharf(addrs, &[&publish[..], &["--forward-to", "pages"][..]].concat()).await.ok();
    let published = wharf(addrs, &["get", "index", "w3", "-o", "json"]).await.json();
    let fields = ["state", "reply_to", "forward_to"].map(|field| published[field].as_str().unwrap_or_default());
    assert_eq!(fields, ["SCHEDULED", "answers", "pages"]);

    // `--wait` reports the worker's error.
    wharf(addrs, &["queue", "create", "lookups"]).await.ok();
    let asked = async {
        let ran = wharf(addrs, &["submit", "lookups", "--payload", "x", "--wait", "--max-attempts", "1"]).await;
        assert!(ran.fails(1).contains("ended as DEAD: no such word (exit:1)"), "{}", ran.err);
        wharf(addrs, &["queue", "seal", "lookups"]).await.ok();
    };
    let worker = ["work", "--queue", "lookups", "--exec", "echo no such word >&2; exit 1"];
    let (worked, ()) = tokio::join!(wharf(addrs, &worker), asked);
    worked.ok();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_commands() {
    let mut ctx = TestContext::new().await;
    let addrs = &ctx.cluster.addrs();
    ctx.queue(QUEUE, QueueSettings::default()).await;
    let status = wharf(addrs, &["cluster", "status", "-o", "json"]).await.json();
    assert_eq!(status.as_array().map(Vec::len), Some(3), "{status}");
    let leads =
        |status: &Value| status.as_array().into_iter().flatten().filter(|node| node["role"] == "leader").count();
    assert_eq!(leads(&status), 1);

    let set = ["cluster", "set", "--auto-create-queues", "true", "--session-grace", "4s", "-o", "json"];
    let settings = wharf(addrs, &set).await.json();
    assert_eq!((&settings["auto_create_queues"], &settings["session_grace"]), (&true.into(), &"4s".into()));
    assert_eq!(wharf(addrs, &["cluster", "set", "-o", "json"]).await.json(), settings, "nothing is reset");
    wharf(addrs, &["submit", "new", "--payload", "x"]).await.ok();

    let leader = ctx.cluster.leader().await.unwrap();
    let successor: u64 = wharf(addrs, &["cluster", "transfer"]).await.ok().parse().expect("a node's number");
    assert_ne!(successor, leader);
    let back = wharf(addrs, &["cluster", "transfer", "--to", &leader.to_string()]).await;
    assert_eq!(back.ok(), leader.to_string());

    let check = wharf(addrs, &["check", "-o", "json"]).await.json();
    let hashes: Vec<_> = check.as_array().into_iter().flatten().map(|node| node["hash"].clone()).collect();
    assert!(hashes.len() == 3 && hashes.iter().all(|hash| hash.is_string() && *hash == hashes[0]), "{check}");

    let down = ctx.cluster.follower().await.unwrap();
    ctx.cluster.kill(down).await.unwrap();
    assert!(wharf(addrs, &["cluster", "status", "--timeout", "10s"]).await.fails(3).contains(&format!("node {down}")));
    wharf(addrs, &["check", "--timeout", "10s"]).await.fails(3);

    let other = ctx.cluster.follower().await.unwrap();
    ctx.cluster.kill(other).await.unwrap();
    wharf(addrs, &["queue", "show", QUEUE, "--timeout", "10s"]).await.fails(75);
    ctx.cluster.restart_all().await.unwrap();
    wharf(addrs, &["check"]).await.ok();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unreachable_cluster_fails_fast_unless_a_timeout_is_given() {
    let mut ctx = TestContext::with(Options { nodes: 1, ..Options::new(binary()) }).await;
    let addrs = &ctx.cluster.addrs();
    ctx.queue(QUEUE, QueueSettings::default()).await;
    ctx.cluster.kill_all().await.unwrap();
    let ran = wharf(addrs, &["queue", "list"]).await;
    let ran = ran.fails(69);
    for part in [addrs, "wharf dev", "--addr"] {
        assert!(ran.contains(part), "{part} in: {ran}");
    }
    // With `--timeout`, the command waits for the cluster to start.
    let patient = wharf(addrs, &["queue", "show", QUEUE, "--timeout", "60s"]);
    let restart = async {
        tokio::time::sleep(Duration::from_millis(1_500)).await;
        ctx.cluster.restart_all().await.unwrap();
    };
    let (shown, ()) = tokio::join!(patient, restart);
    assert!(shown.ok().contains(QUEUE));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_configuration_errors_are_reported_together() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("wharf.toml");
    std::fs::write(&file, "node = 0\nlisten.client = \"nowhere\"\n").unwrap();
    let path = |file: &Path| file.to_str().unwrap().to_owned();
    for command_line in [vec!["serve"], vec!["config", "check"]] {
        let file = path(&file);
        let ran = wharf("127.0.0.1:9", &[command_line, vec!["--config", &file]].concat()).await;
        let ran = ran.fails(78);
        assert!(ran.contains("node") && ran.contains("listen.client"), "{ran}");
    }
    let checked = wharf("127.0.0.1:9", &["config", "check", "--config", &path(&file)]).await;
    assert!(!checked.fails(78).contains("try:"), "the error suggests the command that just ran: {}", checked.err);
    let open = ["serve", "--listen-client", "0.0.0.0:0", "--data-dir", &path(dir.path())];
    assert!(wharf("127.0.0.1:9", &open).await.fails(78).contains("--insecure"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_example_in_the_help_of_config_show_works() {
    let shown = wharf("127.0.0.1:9", &["config", "show", "--node", "7", "-o", "json"]).await.json();
    assert_eq!((&shown["node"], &shown["listen"]["admin"]), (&7.into(), &"127.0.0.1:7413".into()));
    let help = wharf("127.0.0.1:9", &["config", "show", "--help"]).await;
    let example = help.ok().lines().find(|line| line.contains("WHARF_LISTEN_CLIENT=")).expect("an example");
    let dir = tempfile::tempdir().unwrap();
    let typed = example.replace("wharf config", &format!("{} config", binary().display()));
    let typed = Command::new("sh").args(["-c", &typed]).current_dir(dir.path()).status().await;
    assert!(typed.expect("run the shell").success(), "{example}");
    let file = dir.path().join("wharf.toml");
    wharf("127.0.0.1:9", &["config", "check", "--config", file.to_str().unwrap()]).await.ok();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_first_start_names_the_flag_to_change() {
    let other = Env::real().net.bind("127.0.0.1:0").await.expect("bind a free port");
    let in_use = other.local_addr().expect("get the local address").to_string();
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    for (client, data, flag) in [
        (in_use.as_str(), data.to_str().unwrap(), "--listen-client HOST:PORT"),
        ("127.0.0.1:0", "/dev/null/data", "--data-dir DIR"),
    ] {
        let free = ["--listen-peer", "127.0.0.1:0", "--listen-admin", "127.0.0.1:0"];
        let serve = [&["serve", "--listen-client", client, "--data-dir", data][..], &free[..]].concat();
        let ran = wharf("127.0.0.1:9", &serve).await;
        assert!(ran.fails(1).contains(flag), "{}", ran.err);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn listing_and_destructive_commands() {
    let ctx = TestContext::new().await;
    let addrs = &ctx.cluster.addrs();
    wharf(addrs, &["queue", "create", QUEUE]).await.ok();
    let input = "1\n2\n3\n4\n5\n";
    wharf_with_stdin(addrs, &["submit", QUEUE, "--lines", "--id-prefix", "n"], input).await.ok();
    wharf(addrs, &["submit", QUEUE, "--payload", "x", "--id", "red", "--kind", "red", "--label", "a=b"]).await.ok();

    let ids = |list: &Value| -> Vec<String> {
        let id = |package: &Value| package["id"].as_str().unwrap_or_default().to_owned();
        list.as_array().into_iter().flatten().map(id).collect()
    };
    let all = wharf(addrs, &["list", QUEUE, "-o", "json"]).await.json();
    assert_eq!(ids(&all), ["n-1", "n-2", "n-3", "n-4", "n-5", "red"]);
    let few = wharf(addrs, &["list", QUEUE, "--limit", "2", "-o", "json"]).await;
    assert_eq!(ids(&few.json()), ["n-1", "n-2"]);
    assert!(few.err.contains("--limit 0"), "{}", few.err);
    for filter in [["--kind", "red"], ["--label", "a=b"]] {
        let found = wharf(addrs, &["list", QUEUE, filter[0], filter[1], "-o", "json"]).await.json();
        assert_eq!(ids(&found), ["red"], "{filter:?}");
    }
    assert_eq!(wharf(addrs, &["list", QUEUE, "--state", "dead", "-o", "jsonl"]).await.ok(), "");
    let lines = wharf(addrs, &["list", QUEUE, "--limit", "0", "-o", "jsonl"]).await;
    assert_eq!(lines.ok().lines().count(), 6);
    assert!(wharf(addrs, &["list", QUEUE]).await.ok().contains("READY"));
    wharf(addrs, &["list", "no-queue"]).await.fails(4);

    // Without a terminal to prompt on, destructive commands require `--yes`.
    let refused = wharf(addrs, &["purge", QUEUE, "--state", "ready"]).await;
    assert!(refused.fails(2).contains("--yes") && refused.err.contains("6 packages"), "{}", refused.err);
    assert!(wharf(addrs, &["cancel", QUEUE, "n-1", "n-2"]).await.fails(2).contains("--yes"));
    assert!(wharf(addrs, &["queue", "delete", QUEUE, "--force"]).await.fails(2).contains("--yes"));
    assert_eq!(wharf(addrs, &["purge", QUEUE, "--state", "ready", "--dry-run"]).await.ok(), "6");
    assert!(wharf(addrs, &["queue", "delete", QUEUE, "--dry-run"]).await.err.contains("6 packages"));
    let would = wharf(addrs, &["cancel", QUEUE, "n-1", "n-2", "--dry-run", "-o", "json"]).await.json();
    assert_eq!(ids(&would), ["n-1", "n-2"]);

    let cancelled = wharf(addrs, &["cancel", QUEUE, "n-1", "n-2", "--yes", "-o", "json"]).await.json();
    assert_eq!(ids(&cancelled), ["n-1", "n-2"]);
    wharf(addrs, &["cancel", QUEUE, "n-3"]).await.ok();
    wharf(addrs, &["cancel", QUEUE, "n-3", "nobody", "--yes"]).await.fails(4);
    assert_eq!(wharf(addrs, &["purge", QUEUE, "--state", "cancelled", "--yes"]).await.ok(), "3");
    // Nothing matches, so no confirmation is needed.
    assert_eq!(wharf(addrs, &["purge", QUEUE, "--state", "dead"]).await.ok(), "0");
    assert!(wharf(addrs, &["queue", "delete", QUEUE, "--yes"]).await.fails(1).contains("--force"));
    wharf(addrs, &["queue", "delete", QUEUE, "--force", "--yes"]).await.ok();
    wharf(addrs, &["queue", "show", QUEUE]).await.fails(4);

    assert_eq!(wharf(addrs, &["worker", "list", "-o", "jsonl"]).await.ok(), "");
    wharf(addrs, &["worker", "drain", "nobody"]).await.fails(4);
    for command_line in
        [vec!["list"], vec!["purge"], vec!["cancel"], vec!["retry"], vec!["queue", "delete"], vec!["worker", "list"]]
    {
        let help = wharf(addrs, &[command_line.clone(), vec!["--help"]].concat()).await;
        assert!(help.ok().contains("Example"), "{command_line:?}");
    }
    assert!(wharf(addrs, &["completion", "bash"]).await.ok().contains("_wharf"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dead_letter_queue_can_be_cleared() {
    let ctx = TestContext::new().await;
    let addrs = &ctx.cluster.addrs();
    wharf(addrs, &["queue", "create", "dead"]).await.ok();
    wharf(addrs, &["queue", "create", QUEUE, "--dead-letter-queue", "dead"]).await.ok();
    let kept = wharf(addrs, &["queue", "update", QUEUE, "--lease", "5s", "-o", "json"]).await.json();
    assert_eq!(kept["settings"]["dead_letter_queue"], "dead");
    wharf(addrs, &["queue", "update", QUEUE, "--no-dead-letter-queue", "--dead-letter-queue", "dead"]).await.fails(2);
    let cleared = wharf(addrs, &["queue", "update", QUEUE, "--no-dead-letter-queue", "-o", "json"]).await.json();
    assert_eq!(cleared["settings"].get("dead_letter_queue"), None);
}

/// Validation rules are set from a file and flags, shown, enforced with clear errors, and removed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn queue_validation_rules() {
    let ctx = TestContext::new().await;
    let addrs = &ctx.cluster.addrs();
    let folder = tempfile::tempdir().expect("create a temporary directory");
    let file = folder.path().join("order.json");
    std::fs::write(&file, r#"{"type": "object", "required": ["price"]}"#).expect("write the file");
    let file = file.display().to_string();
    let create =
        ["queue", "create", QUEUE, "--payload-schema", &file, "--allow-kind", "order", "--require-label", "user"];
    wharf(addrs, &create).await.ok();
    let shown = wharf(addrs, &["queue", "show", QUEUE, "-o", "json"]).await.json();
    let settings = &shown["settings"];
    assert_eq!(settings["payload_schema"], r#"{"type": "object", "required": ["price"]}"#);
    assert_eq!((&settings["allowed_kinds"][0], &settings["required_labels"][0]), (&"order".into(), &"user".into()));

    let submit = |payload| ["submit", QUEUE, "--kind", "order", "--label", "user=ann", "--payload", payload];
    wharf(addrs, &submit(r#"{"price": 1}"#)).await.ok();
    let refused = wharf(addrs, &submit("{}")).await;
    let ran = refused.fails(2);
    assert!(ran.starts_with("wharf: payload: ") && ran.contains("missing required property `price`"), "{ran}");
    assert!(ran.contains("VALIDATION_FAILED"), "{ran}");
    let refused = wharf(addrs, &["submit", QUEUE, "--payload", r#"{"price": 1}"#]).await;
    assert!(refused.fails(2).contains("must have `user`"));

    std::fs::write(folder.path().join("order.json"), r#"{"$ref": "other.json"}"#).expect("write the file");
    let update = wharf(addrs, &["queue", "update", QUEUE, "--payload-schema", &file]).await;
    assert!(update.fails(2).contains("is an external reference"));
    let none = ["queue", "update", QUEUE, "--any-payload", "--any-kind", "--no-required-labels"];
    wharf(addrs, &none).await.ok();
    wharf(addrs, &["submit", QUEUE, "--payload", "anything"]).await.ok();
}
