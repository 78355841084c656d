//! Input as users write it: files from other systems, ordinary spellings of values, and text that could forge output.

use std::path::Path;

use serde_json::Value;
use wharf_testkit::cluster::Options;

use super::cli::{CommandOutput, shell};
use super::harness::{TestContext, binary};

/// One node with the queue `q`, and a directory for files.
struct Shell {
    ctx: TestContext,
}

impl Shell {
    async fn new() -> Self {
        let sh = Self { ctx: TestContext::with(Options { nodes: 1, ..Options::new(binary()) }).await };
        sh.run("wharf queue create q").await.ok();
        sh
    }

    fn dir(&self) -> &Path {
        self.ctx.cluster.dir()
    }

    fn write(&self, name: &str, content: impl AsRef<[u8]>) {
        std::fs::write(self.dir().join(name), content).unwrap();
    }

    async fn run(&self, script: &str) -> CommandOutput {
        shell(&self.ctx.cluster.addrs(), self.dir(), script).await
    }

    /// Asserts the exit code, and that the error contains each of `parts` exactly once.
    async fn rejects(&self, script: &str, exit: i32, parts: &[&str]) {
        let ran = self.run(script).await;
        for part in parts {
            assert_eq!(ran.fails(exit).matches(part).count(), 1, "{script}: `{part}` in: {}", ran.err);
        }
    }

    async fn get(&self, queue: &str, id: &str) -> Value {
        self.run(&format!("wharf get {queue} {id} -o json")).await.json()
    }
}

#[tokio::test]
async fn lines_are_normalized_and_keep_their_numbers() {
    let sh = Shell::new().await;
    sh.write("rows", "\u{feff}first\r\n\r\nthird\r\n");
    assert_eq!(sh.run("wharf submit q --lines --file rows --id-prefix a").await.ok(), "a-1\na-3");
    assert_eq!(sh.get("q", "a-1").await["payload"], "first");
    assert_eq!(sh.get("q", "a-3").await["payload"], "third");

    assert_eq!(sh.run("wharf submit q --lines --raw --id-prefix b < rows").await.ok(), "b-1\nb-2\nb-3");
    assert_eq!(sh.run("wharf get q b-1 --payload | wc -c").await.ok(), "\u{feff}first\r".len().to_string());

    sh.write("wide", "\u{feff}один\nдва".encode_utf16().flat_map(u16::to_be_bytes).collect::<Vec<_>>());
    sh.rejects("wharf submit q --lines < wide", 2, &["line 1: input is not valid UTF-8 at byte 1"]).await;
    sh.rejects("wharf queue list --token-file wide", 2, &["not UTF-8 text at byte 1"]).await;
    assert_eq!(sh.run("wharf queue show q -o json").await.json()["stats"]["ready"], 5);
}

#[tokio::test]
async fn schema_files_and_the_payloads_they_reject() {
    let sh = Shell::new().await;
    sh.write("schema", "\u{feff}{\"properties\": {\"size\": {\"type\": \"integer\"}}}\r\n");
    sh.run("wharf queue update q --payload-schema schema").await.ok();
    sh.write("empty", " \n");
    sh.rejects("wharf queue update q --payload-schema empty", 2, &["schema file is empty", "--any-payload"]).await;

    // The bad line is past the first batch, so its index in a batch differs from its number.
    sh.write("rows", "{}\n".repeat(1_200) + "\n{\"size\": \"big\"}\n");
    sh.rejects("wharf submit q --lines < rows", 1, &["line 1202: ", "/size`: expected integer, got string"]).await;
    sh.write("marked", "\u{feff}{}");
    sh.rejects("wharf submit q --file marked", 2, &["byte order mark"]).await;
}

#[tokio::test]
async fn children_keep_their_json_as_written() {
    let sh = Shell::new().await;
    let payload = r#"{"serial":98765432109876543210987,"price":2.50}"#;
    sh.write("children", format!("\u{feff}{{\"queue\":\"q\",\"id\":\"child\",\"payload\":{payload}}}\r\n\r\n"));
    sh.run("wharf queue create up && wharf submit up x && wharf queue seal up").await.ok();
    sh.run(r#"wharf work up --exec 'cat children > "$WHARF_CHILDREN"'"#).await.ok();
    assert_eq!(sh.get("q", "child").await["payload"], payload);
}

#[tokio::test]
async fn configuration_values_are_understood_or_refused_with_the_line() {
    let sh = Shell::new().await;
    sh.write("good", "\u{feff}log.level = \"Warning\"\r\nhistory.keep = \"2w\"\r\n");
    let shown = sh.run("WHARF_ADDR= wharf config show --config good -o json").await.json();
    assert_eq!((&shown["log"]["level"], &shown["history"]["keep"]), (&"warn".into(), &"336h".into()));
    sh.write("level", "log.level = \"loud\"\n");
    sh.rejects("wharf config check --config level", 78, &["`loud`", "error, warn, info"]).await;
    sh.write("size", "node = 1\nraft.log_keep = \"a lot\"\n");
    sh.rejects("wharf config check --config size", 78, &["raft.log_keep", "such as 256MiB", "line 2"]).await;
}

#[tokio::test]
async fn topology_errors_name_the_line_and_the_key() {
    let sh = Shell::new().await;
    for (file, parts) in [
        ("[queue.a]\n[route.r]\nqueue = \"a\"\nglob = \"a.#\"", ["line 4", "`#` is not a wildcard; use `>`"]),
        ("[alert.a]\non = \"node-alarm\"\nto = \"q\"\nalarms = [\"FULL\"]", ["line 4", "DISK_FULL"]),
        ("\n[alert.a]\non = \"worker-lost\"", ["line 2", "needs `to` or `webhook`"]),
    ] {
        sh.write("topology", file);
        sh.rejects("wharf apply -f topology", 2, &parts).await;
    }
    sh.write("topology", "[queue.a]\nkeep_finished = \"2d\"\nhistory = \"ALL\"");
    sh.run("wharf apply -f topology").await.ok();
    assert_eq!(sh.run("wharf queue show a -o json").await.json()["settings"]["keep_finished"], "172800s");
}

#[tokio::test]
async fn every_file_is_bounded_and_so_is_its_error() {
    let sh = Shell::new().await;
    sh.write("long", format!("key = {}", "x".repeat(1 << 20)));
    std::fs::File::create(sh.dir().join("huge")).unwrap().set_len(4 << 30).unwrap();
    for command in ["apply -f", "config check --config", "work --manifest", "queue update q --payload-schema"] {
        let long = sh.run(&format!("wharf {command} long")).await;
        assert!(long.exit() != 0 && long.err.contains("line 1") && long.err.len() < 1_000, "{command}: {}", long.err);
        let huge = sh.run(&format!("wharf {command} huge")).await;
        assert!(huge.exit() != 0 && huge.err.contains("too large"), "{command}: {}", huge.err);
    }
}

#[tokio::test]
async fn flags_take_ordinary_durations_times_and_addresses() {
    let sh = Shell::new().await;
    let updated = sh.run("wharf queue update q --keep-finished 30D --max-bytes 1.5GiB").await;
    assert!(updated.ok().contains(" 30d") && updated.ok().contains(" 1.5 GiB"), "{}", updated.ok());
    sh.rejects("wharf submit q x --delay 9999999d", 2, &["--delay", "out of range"]).await;
    sh.run("wharf submit q x --id later --not-before '2099-05-06 07:08:09 UTC'").await.ok();
    assert!(sh.run("wharf get q later").await.ok().contains("2099-05-06T07:08:09"));
    sh.rejects("wharf submit q x --not-before 2099-05-06", 2, &["time zone is missing"]).await;
    for addr in ["http://$WHARF_ADDR", "$WHARF_ADDR/", "$WHARF_ADDR,"] {
        sh.run(&format!("WHARF_ADDR={addr} wharf queue show q")).await.ok();
    }
    for to in ["http://$WHARF_ADDR/copy", "$WHARF_ADDR/copy"] {
        sh.rejects(&format!("wharf persist --queue q --until-idle --to {to}"), 2, &["wharf://HOST:PORT/QUEUE"]).await;
    }
    let admin = sh.ctx.cluster.status(1).await.unwrap().members.remove(0).admin_addr;
    sh.rejects(&format!("wharf queue list --addr {admin}"), 69, &["wrong port", "admin port"]).await;
}

#[tokio::test]
async fn a_command_sees_its_package_and_can_refuse_a_retry() {
    let sh = Shell::new().await;
    sh.run("wharf route create r --glob 'mail.>' --queue q").await.ok();
    sh.run("wharf publish mail.eu hello --id m --kind welcome --label user-id=7 && wharf queue seal q").await.ok();
    sh.rejects("wharf work q --exec 'no-such-program -v'", 2, &["no-such-program: command not found"]).await;
    let untouched = sh.get("q", "m").await;
    assert_eq!((&untouched["state"], &untouched["attempts"]), (&"READY".into(), &0.into()));

    let exec = "echo $WHARF_KIND $WHARF_SUBJECT $WHARF_LABEL_USER_ID >&2; exit 65";
    sh.run(&format!("wharf work q --no-retry-exit-code 65 --exec '{exec}'")).await.ok();
    assert_eq!(sh.get("q", "m").await["attempts"], 1);
    assert!(sh.run("wharf list q --state DEAD").await.ok().contains("welcome mail.eu 7"));
    assert_eq!(sh.run("wharf queue purge q --state dead --yes").await.ok(), "1");
}

#[tokio::test]
async fn a_duplicate_reports_the_existing_state() {
    let sh = Shell::new().await;
    sh.run("wharf submit q hello --id a").await.ok();
    let again = sh.run("wharf submit q --payload hello --id a").await;
    assert!(again.ok() == "a" && again.err.contains("already exists and is READY"), "{}", again.err);
    sh.rejects("wharf call q --payload other --id a", 1, &["ID_CONFLICT"]).await;
}

#[tokio::test]
async fn user_text_cannot_forge_lines_or_commands() {
    let sh = Shell::new().await;
    let (text, escaped) = ("a\nb\u{202e}c", r"a\nb\u{202e}c");
    let listed = sh.run(&format!("wharf attr set x v --label 'k={text}' > /dev/null && wharf attr list")).await;
    assert!(listed.ok().lines().count() == 2 && listed.ok().contains(escaped), "{}", listed.ok());
    for command in
        ["queue show", "submit q x --delay", "submit q x --not-before", "submit q x --label", "list q --state"]
    {
        let ran = sh.run(&format!("wharf {command} '{text}'")).await;
        assert!(ran.fails(2).contains(escaped) && !ran.err.contains('\u{202e}'), "{command}: {}", ran.err);
    }

    sh.run("wharf submit q first --id \"it's; false\"").await.ok();
    let conflict = sh.run("wharf submit q second --id \"it's; false\"").await;
    let (_, suggested) = conflict.fails(1).split_once("try: ").expect("a suggestion");
    assert!(sh.run(suggested).await.ok().contains("first"));
}

#[tokio::test]
async fn a_supervisor_that_is_stopped_reports_a_failing_component() {
    let sh = Shell::new().await;
    sh.write("manifest", "[[worker]]\nname = \"broken\"\ncommand = [\"sh\", \"-c\", \"exit 9\"]\n");
    let script = "wharf work --manifest manifest 2> log & until grep -qs 'restarting in 2s' log; do sleep 0.05; done
        kill $!; wait $! && tail -n 1 log";
    let stopped = sh.run(script).await;
    assert!(stopped.ok().starts_with("0 of 1 ") && stopped.ok().ends_with("broken was failing"), "{}", stopped.ok());
}

#[tokio::test]
async fn standard_input_is_read_only_on_request() {
    let sh = Shell::new().await;
    sh.run("wharf submit q x --id a; echo yes > value").await.ok();
    let warns = async |script: &str| {
        let ran = sh.run(script).await;
        ran.ok();
        ran.err.contains("--file -")
    };
    for command in ["batch open b --queue q", "schedule create s --queue q --every 1h"] {
        assert!(warns(&format!("wharf {command} < value")).await, "{command}");
    }
    sh.run("wharf submit q - --id piped < value; wharf submit q --payload - --id text < value").await.ok();
    sh.run("wharf attr set a - < value").await.ok();
    let stored = sh.run("wharf get q piped --payload; wharf get q text --payload").await;
    assert_eq!(stored.ok(), "yes\n-");
    assert_eq!(sh.run("wharf attr get a -o json").await.json()["value"], "yes\n");
    for command in ["signal q a lost", "send q a lost", "call q"] {
        // The pipe never gets any data.
        for input in ["< value", "<&3"] {
            let script = format!("rm -f slow; mkfifo slow; exec 3<>slow; wharf {command} {input}");
            sh.rejects(&script, 2, &["''", "--file -"]).await;
        }
    }
    assert!(!warns("printf yes | wharf signal q a ok --file - && wharf signal q a empty '' < value").await);
    assert!(!warns("wharf signal q a absent < /dev/null").await);
    sh.run("printf 'one\\ntwo\\n' | while read -r name; do wharf signal q a $name '' || exit; done").await.ok();
    let steps = sh.run("wharf steps q a -o json").await.json();
    let values: Vec<_> = steps.as_array().unwrap().iter().map(|step| step["value"].as_str()).collect();
    assert_eq!(values, [Some("yes"), None, None, None, None]);
}

#[tokio::test]
async fn every_command_checks_the_encoding_of_json_in_the_same_way() {
    let sh = Shell::new().await;
    sh.write("marked", "\u{feff}\"crème\"");
    sh.write("cp1252", b"\"cr\xe8me\"");
    sh.write("wide", "\u{feff}1".encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>());
    let json = "--content-type application/json";
    sh.run(&format!("wharf submit q --id a --file marked {json} && wharf send q a m --json --file marked")).await.ok();
    assert_eq!(sh.get("q", "a").await["payload"], "\"crème\"");
    assert_eq!(sh.run("wharf steps q a -o json").await.json()[0]["value"], "\"crème\"");
    let commands =
        ["submit q", "call q", "publish s", "signal q a s", "send q a m", "attr set a", "batch open b --queue q"];
    for command in commands.map(|command| format!("{command} {json}")).into_iter().chain(["retry q a".to_owned()]) {
        for (file, why) in [("cp1252", "not valid UTF-8"), ("wide", "not valid UTF-8")] {
            sh.rejects(&format!("wharf {command} --file {file}"), 2, &[why]).await;
        }
    }
    let lines = sh.run(&format!("printf '1\\nNaN\\n' | wharf submit q --lines --id-prefix n {json}")).await;
    assert_eq!(lines.ok(), "n-1\nn-2");
}

#[tokio::test]
async fn none_removes_a_limit() {
    let sh = Shell::new().await;
    let set = async |command: &str, flags: &[&str], value: &str| {
        let flags: String = flags.iter().map(|flag| format!(" --{flag} {value}")).collect();
        sh.run(&format!("wharf {command}{flags} -o json")).await.json()
    };
    let (counts, times) = (["max-packages", "max-bytes", "max-in-flight"], ["max-run", "expire-after-idle"]);
    let unlimited = sh.run("wharf queue show q -o json").await.json()["settings"].clone();
    set("queue update q", &counts, "1").await;
    assert_ne!(set("queue update q", &times, "1h").await["settings"], unlimited);
    assert_eq!(set("queue update q", &[&counts[..], &times].concat(), "none").await["settings"], unlimited);

    let kept = ["keep-finished", "keep-finished-count", "keep-finished-bytes"];
    set("queue update q", &[&kept[..], &["max-attempts", "max-payload", "max-result", "backoff-max"]].concat(), "None")
        .await;
    set("cluster set", &["memory-budget-bytes", "dedup-budget", "max-queues", "max-sessions"], "none").await;
    sh.run("wharf export > exported.toml && wharf apply -f exported.toml && wharf queue show q | grep unlimited")
        .await
        .ok();
    let call = "wharf work q --exec cat & wharf call q echo --within none --max-attempts none; kill $!";
    assert_eq!(sh.run(call).await.ok(), "echo");
}

#[tokio::test]
async fn an_export_leaves_periodic_tasks_to_their_workers() {
    let sh = Shell::new().await;
    sh.run("wharf schedule create by-hand --queue q --every 1h").await.ok();
    sh.run("wharf schedule create of-task --queue q --every 1h --label task.declaration=1").await.ok();
    let exported = sh.run("wharf export > exported.toml && cat exported.toml").await.ok().to_owned();
    assert!(exported.contains("by-hand") && !exported.contains("of-task"), "{exported}");
    assert!(sh.run("wharf apply -f exported.toml --prune && wharf schedule list").await.ok().contains("of-task"));
}
