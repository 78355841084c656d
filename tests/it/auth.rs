//! Authentication on real processes, through the command line: tokens, certificates, recovery, the audit log and secrets.

use std::process::Stdio;
use std::sync::Arc;

use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::process::Command;
use tokio::time::timeout;
use tokio_rustls::rustls::crypto::ring::cipher_suite::TLS13_AES_128_GCM_SHA256;
use tokio_rustls::rustls::crypto::tls13::OkmBlock;
use wharf::client::NewPackage;
use wharf::env::Env;
use wharf::types::limits;
use wharf_testkit::cluster::Options;

use super::cli::{shell, wharf};
use super::harness::{QUEUE, SOON, TestContext, binary};
use super::secured::{self, client_at, fails, until};

fn audit(ctx: &TestContext, node: u64) -> Vec<Value> {
    let text = ctx.read(&format!("node-{node}/data/audit.log"));
    text.lines().filter_map(|line| serde_json::from_str(line).ok()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn authentication_is_enabled_and_disabled_on_a_running_cluster() {
    let ctx = TestContext::with(Options { nodes: 1, ..Options::new(binary()) }).await;
    let admin = async |script: &str| ctx.sh(&format!("export WHARF_TOKEN_FILE=first.token; {script}")).await;
    fails(ctx.sh("wharf auth enable > /dev/full").await, 1, "standard output");
    assert_eq!(ctx.sh("wharf auth status -o json").await.json()["enabled"], false);

    let enabled = ctx.sh("wharf auth enable > first.token").await;
    assert!(enabled.ok().is_empty() && enabled.err.contains("peer port"), "{}", enabled.err);
    assert_eq!(ctx.read("first.token").lines().count(), 1);
    let status = json!({"enabled": true, "principal": "admin", "allow": ["admin"], "peers_authenticated": false});
    assert_eq!(admin("wharf auth status -o json").await.json(), status);
    fails(ctx.sh("wharf auth enable").await, 1, "already enabled");
    fails(admin("wharf auth enable").await, 1, "already enabled");
    fails(ctx.sh("wharf queue list").await, 77, "WHARF_TOKEN");
    fails(admin("wharf token revoke admin").await, 1, "LAST_ADMIN");
    fails(admin("wharf token create a --allow write:q").await, 2, "valid actions");

    admin("wharf auth anonymous --allow 'read:*'").await.ok();
    ctx.sh("wharf queue list").await.ok();
    fails(ctx.sh("wharf queue create q").await, 77, "`manage:q`");
    admin("wharf auth anonymous --none").await.ok();
    ctx.sh("wharf queue list").await.fails(77);

    admin("wharf token create app --allow read:q --expires 90d; wharf token update app --allow submit,read:q")
        .await
        .ok();
    fails(admin("wharf token create app --allow read:q").await, 1, "wharf token rotate app");
    let listed = admin("wharf token list -o json").await.json();
    let app = listed.as_array().unwrap().iter().find(|principal| principal["name"] == "app").unwrap();
    assert!(app["allow"] == json!(["submit:q", "read:q"]) && app["expire_time"].is_string(), "{app}");
    let help = ctx.sh("WHARF_TOKEN=$(cat first.token) wharf submit --help").await;
    assert!(!help.ok().contains(ctx.read("first.token").trim()));

    admin("wharf auth disable").await.ok();
    ctx.sh("wharf queue create q").await.ok();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_command_needs_only_its_own_permission() {
    let ctx = secured::start(1).await;
    for action in ["submit", "work", "read"] {
        ctx.token(action, &format!("{action}:{QUEUE}")).await;
    }
    let submit = "wharf submit jobs x --id a; wharf submit jobs x --id a; echo y | wharf submit jobs --lines";
    ctx.sh_as("submit", submit).await.ok();
    fails(ctx.sh_as("submit", "wharf submit other x").await, 77, "`submit:other`");
    fails(ctx.sh_as("submit", "wharf work jobs --exec cat").await, 77, "work:");
    fails(ctx.sh_as("read", "wharf get jobs a --payload").await, 77, "`read-payload:jobs`");
    assert_eq!(ctx.sh_as("read", "wharf get jobs a -o json").await.json()["redacted"], true);
    ctx.sh_as("read", "wharf worker list; wharf export; wharf history jobs --at $WHARF_ADDR").await.ok();

    // A handler gets no credentials. A manifest's program gets them, though it runs in another directory.
    ctx.client.seal_queue(QUEUE, None).await.unwrap();
    ctx.sh_as("work", "wharf work jobs --exec 'env | grep -E \"^WHARF_(CA|TOKEN)\"' --token-file work.token")
        .await
        .ok();
    assert_eq!(ctx.sh_as("admin", "wharf get jobs a --result").await.ok(), "WHARF_CA=tls/ca.crt");
    fails(ctx.sh_as("read", "wharf wait jobs a --result").await, 77, "`read-payload:jobs`");
    let manifest =
        "[[worker]]\nname = 'w'\nrestart = 'never'\ncommand = ['sh', '-c', 'wharf auth status -o json > who']";
    std::fs::create_dir(ctx.path("app")).unwrap();
    std::fs::write(ctx.path("app/workers.toml"), manifest).unwrap();
    ctx.sh("wharf work --manifest app/workers.toml --ca tls/ca.crt --token-file work.token").await.ok();
    assert_eq!(serde_json::from_str::<Value>(&ctx.read("app/who")).unwrap()["principal"], "work");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_persister_keeps_the_credentials_of_two_clusters_apart() {
    let ctx = secured::start(1).await;
    ctx.client.create_queue("copy", Default::default()).await.unwrap();
    ctx.client.submit(NewPackage::new(QUEUE, "x").with_id("a")).await.unwrap();
    ctx.token("copier", "submit:copy").await;
    let persist = "wharf persist --queue jobs --count 1 --to wharf://$WHARF_ADDR/copy --to-ca tls/ca.crt";
    // The destination is the same cluster, so this would succeed if it were sent the source's token.
    fails(ctx.sh_as("admin", persist).await, 77, "--to-token-file");
    ctx.sh_as("admin", &format!("{persist} --to-token-file copier.token")).await.ok();
    assert_eq!(ctx.client.get_package("copy", "a").await.unwrap().payload, "x");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_certificate_authenticates_through_a_follower_and_is_audited() {
    let mut ctx = secured::start(3).await;
    let create =
        "wharf token create app --certificate-only --allow submit,manage:jobs; wharf tls issue --client app >&2";
    assert_eq!(ctx.sh_as("admin", create).await.ok(), "");
    let follower = ctx.cluster.follower().await.unwrap();
    let app = client_at(ctx.cluster.addr(follower).unwrap(), ctx.presenting("tls/client-app"));
    app.submit(NewPackage::new(QUEUE, "x")).await.unwrap();
    let sealed = app.seal_queue(QUEUE, None).await.unwrap();
    assert_eq!(app.delete_queue("other", false).await.unwrap_err().reason(), "DENIED");
    ctx.client.revoke_token("app").await.unwrap();
    assert_eq!(app.get_queue(QUEUE).await.unwrap_err().reason(), "UNAUTHENTICATED");

    let find = async |method: &str| {
        let records = || (1..=3).flat_map(|node| audit(&ctx, node));
        // A client retries when it arrives before the new cluster has raised its machine version.
        let is_final = |record: &Value| record["method"] == method && record["outcome"] != "VERSION_TOO_LOW";
        until(method, || async { records().find(is_final) }).await
    };
    for (method, principal, target, outcome) in [
        ("AuthService/EnableAuth", "", "auth.admin_token_file", "ok"),
        ("AuthService/CreateToken", "admin", "app submit,manage:jobs", "ok"),
        ("QueueService/SealQueue", "app", "jobs", "ok"),
        ("QueueService/DeleteQueue", "app", "`manage:other`", "DENIED"),
        ("AuthService/RevokeToken", "admin", "app", "ok"),
        ("QueueService/GetQueue", "", "`app` is not a principal", "UNAUTHENTICATED"),
    ] {
        let record = find(method).await;
        assert!(record["principal"] == principal && record["outcome"] == outcome, "{record}");
        assert!(record["target"].as_str().unwrap().contains(target) && record["time"].is_string(), "{record}");
        assert_eq!(record["source"].is_string(), method != "AuthService/EnableAuth", "{record}");
    }
    assert_eq!(find("QueueService/SealQueue").await["revision"], sealed.revision);

    // Without a leader, a node cannot know that a token is invalid, however many callers ask.
    let follower = ctx.cluster.follower().await.unwrap();
    (1..=3).filter(|node| *node != follower).for_each(|node| ctx.cluster.freeze(node).unwrap());
    let addr = ctx.cluster.addr(follower).unwrap();
    let unknown = client_at(addr, ctx.trusting()).with_token("wharf_not_a_token_of_this_cluster").unwrap();
    let calls = (0..2 * limits::MAX_UNVERIFIED_CALLS).map(|_| unknown.status_of(addr, SOON));
    for result in futures::future::join_all(calls).await {
        assert_eq!(result.unwrap_err().reason(), "NO_LEADER");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_cluster_starts_locked_and_a_lost_admin_token_is_recovered() {
    let files = tempfile::tempdir().unwrap();
    let topology = files.path().join("topology.toml");
    std::fs::write(&topology, "[queue.declared]").unwrap();
    let flags = Arc::new(move |_| vec!["--bootstrap".into(), topology.clone().into()]);
    let ctx = TestContext::with(Options { flags, ..secured::options(3) }).await;
    fails(ctx.sh("wharf queue list --ca tls/ca.crt").await, 77, "requires authentication");
    until("the bootstrap topology", || async { ctx.client.get_queue("declared").await.ok() }).await;

    let stored = || async { ctx.client.list_tokens().await.unwrap().pop() };
    until("the admin principal", stored).await;
    ctx.sh_as("admin", "wharf token rotate admin --overlap 0s > /dev/null").await.ok();
    fails(ctx.sh_as("admin", "wharf queue list").await, 77, "UNAUTHENTICATED");

    let reload_all = async |message| {
        for node in 1..=3 {
            ctx.reload(node, message).await;
        }
    };
    let configure =
        r#"for file in node-*/wharf.toml; do echo "auth.recovery_token_file = '$PWD/recovery.token'" >> $file; done"#;
    ctx.sh(&format!("wharf token generate > recovery.token; cp recovery.token kept.token; {configure}")).await.ok();
    reload_all("reloaded log.level").await;
    ctx.sh_as("recovery", "wharf token rotate admin --overlap 0s > new.token").await.ok();
    ctx.sh_as("new", "wharf token list").await.ok();

    // Deleting the file is enough to withdraw the token.
    ctx.sh("rm recovery.token").await.ok();
    reload_all("reloaded log.level").await;
    fails(ctx.sh_as("kept", "wharf queue list").await, 77, "UNAUTHENTICATED");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_worker_follows_its_token_file_and_stops_when_it_is_revoked() {
    let ctx = secured::start(1).await;
    ctx.token("worker", "work:jobs").await;
    let handler = "touch started; while [ ! -e finish ]; do sleep 0.05; done";
    let mut command = Command::new(binary());
    command.args(["work", QUEUE, "--exec", handler, "--ca", "tls/ca.crt", "--token-file", "worker.token"]);
    command.env("WHARF_ADDR", ctx.cluster.addrs()).current_dir(ctx.cluster.dir());
    let mut worker = command.stderr(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
    let mut notes = BufReader::new(worker.stderr.take().unwrap()).lines();
    ctx.client.submit(NewPackage::new(QUEUE, "x").with_id("a")).await.unwrap();
    until("the handler", || async { ctx.path("started").exists().then_some(()) }).await;

    ctx.sh_as("admin", "wharf token rotate worker --overlap 3s > next && mv next worker.token").await.ok();
    while !timeout(SOON, notes.next_line()).await.unwrap().unwrap().expect("a log line").contains("reconnected") {}
    ctx.sh("touch finish").await.ok();
    let package = ctx.client.wait_package(QUEUE, "a", SOON).await.unwrap();
    assert_eq!((package.state(), package.attempts), (wharf::client::State::Completed, 1));

    ctx.sh_as("admin", "wharf token revoke worker").await.ok();
    assert_eq!(timeout(SOON, worker.wait()).await.unwrap().unwrap().code(), Some(77));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn metrics_name_only_the_queues_that_the_caller_may_read() {
    let ctx = secured::start(1).await;
    ctx.client.create_queue("payroll", Default::default()).await.unwrap();
    ctx.token("reader", "read:jobs").await;
    let (reader, admin) = (ctx.read("reader.token"), ctx.read("admin.token"));
    for path in ["/metrics", "/stats.json"] {
        for (token, expected) in
            [(None, [false, false]), (Some(&*reader), [true, false]), (Some(&*admin), [true, true])]
        {
            let response = ctx.https(path, token).await;
            assert!(response.starts_with("HTTP/1.1 200"), "{response}");
            assert_eq!(["\"jobs\"", "payroll"].map(|queue| response.contains(queue)), expected, "{path}");
        }
        assert!(ctx.https(path, Some("wrong")).await.starts_with("HTTP/1.1 401"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_webhook_is_signed_and_no_secret_is_shown_or_logged() {
    let configure = Arc::new(|config: &mut wharf::config::Config| config.log.level = "debug".into());
    let ctx = TestContext::with(Options { configure, ..secured::options(3) }).await;
    let mut listener = Env::real().net.bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/SECRET-path?key=SECRET-query", listener.local_addr().unwrap());
    let key = "SECRET-signing-key";
    let mut expect_call = async |alert: &str| {
        ctx.sh_as("admin", &format!("wharf alert test {alert}")).await.ok();
        let (mut stream, _) = timeout(SOON, listener.accept()).await.unwrap().unwrap();
        let mut request = Vec::new();
        while !request.ends_with(b"}") {
            assert_ne!(stream.read_buf(&mut request).await.unwrap(), 0);
        }
        stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\nconnection: close\r\n\r\n").await.unwrap();
        let request = String::from_utf8(request).unwrap();
        let (head, body) = request.split_once("\r\n\r\n").unwrap();
        for line in
            ["POST /SECRET-path?key=SECRET-query HTTP/1.1", "x-team: SECRET: team", "authorization: SECRET-auth"]
        {
            assert!(head.lines().any(|found| found == line), "{line}: {head}");
        }
        let signature = head.lines().find_map(|line| line.strip_prefix("wharf-signature: t=")).unwrap();
        let (time, hex) = signature.split_once(",v1=").unwrap();
        let sha256 = TLS13_AES_128_GCM_SHA256.tls13().unwrap().hkdf_provider;
        let hmac = sha256.hmac_sign(&OkmBlock::new(key.as_bytes()), format!("{time}.{body}").as_bytes());
        assert_eq!(hex, hmac.as_ref().iter().map(|byte| format!("{byte:02x}")).collect::<String>());
    };

    ctx.sh(&format!("mkdir hooks; echo {key} > hooks/key; echo SECRET-auth > hooks/auth; : > hooks/empty")).await.ok();
    let create = format!("wharf alert create flags --on worker-lost --webhook '{url}'");
    fails(ctx.sh_as("admin", &format!("{create} --webhook-secret-file hooks/empty")).await, 2, "empty");
    let secrets = "--webhook-header 'X-Team: SECRET: team' --webhook-header-file Authorization=hooks/auth";
    let mut shown = vec![ctx.sh_as("admin", &format!("{create} {secrets} --webhook-secret-file hooks/key")).await];
    let topology = format!(
        "[alert.file]\non = 'worker-lost'\nwebhook = '{url}'\nwebhook_secret_file = 'key'
        webhook_headers = {{ X-Team = 'SECRET: team' }}\nwebhook_header_files = {{ Authorization = 'auth' }}"
    );
    std::fs::write(ctx.path("hooks/topology.toml"), topology).unwrap();
    shown.push(ctx.sh_as("admin", "wharf apply -f hooks/topology.toml").await);
    let again = ctx.sh_as("admin", "wharf export | tee exported | wharf apply --prune -f -; cat exported").await;
    assert!(again.err.contains("no changes") && again.ok().contains("<redacted>"), "{}", again.err);
    shown.push(again);
    expect_call("flags").await;
    expect_call("file").await;
    let moved = "sed 's|http://127.0.0.1|http://localhost|' exported | wharf apply -f -";
    fails(ctx.sh_as("admin", moved).await, 2, "give the real value");

    ctx.token("app", "read:*").await;
    let follower = ctx.cluster.addr(ctx.cluster.follower().await.unwrap()).unwrap();
    let show = "wharf alert list; wharf alert list -o json; wharf alert show file; wharf list wharf/alerts -o json";
    shown.push(ctx.sh_as("app", &format!("WHARF_ADDR={follower}; {show}")).await);
    shown.push(ctx.sh_as("admin", &format!("{show}; wharf config show --config node-1/wharf.toml")).await);
    shown.push(ctx.sh_as("admin", "WHARF_TOKEN=SECRET-wrong-token-0123456789 wharf queue list || true").await);
    shown.push(ctx.sh_as("admin", &format!("{create} --webhook-header SECRET-malformed || true")).await);
    let denied = || async { (1..=3).flat_map(|n| audit(&ctx, n)).find(|line| line["outcome"] == "UNAUTHENTICATED") };
    until("the denial", denied).await;

    let files = (1..=3).flat_map(|node| [format!("node-{node}/log.txt"), format!("node-{node}/data/audit.log")]);
    let texts = files.map(|file| ctx.read(&file)).chain(shown.iter().map(|ran| format!("{}\n{}", ran.ok(), ran.err)));
    let private_key = ctx.read("tls/node-1/tls.key").lines().nth(2).unwrap().to_owned();
    let secrets = ["SECRET".to_owned(), ctx.read("admin.token"), ctx.read("app.token"), private_key];
    for text in texts {
        assert_eq!(text.lines().find(|line| secrets.iter().any(|secret| line.contains(secret.trim()))), None);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_secure_dev_cluster_prints_its_environment_and_keeps_it_in_its_directory() {
    let _claim = super::harness::Claim::shared();
    let dir = tempfile::tempdir().unwrap();
    // Below the ephemeral range, where other tests get their ports.
    let port = (20_000 + std::process::id() % 1_000 * 10).to_string();
    let mut first = None;
    for (flags, script) in [(&["--secure"][..], "wharf queue create kept"), (&[], "wharf queue show kept")] {
        let mut dev = Command::new(binary());
        dev.args(["dev", "--nodes", "1", "--port", &port, "--dir"]).arg(dir.path()).args(flags);
        let mut dev = dev.stdout(Stdio::null()).stderr(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
        let (mut notes, mut text) = (BufReader::new(dev.stderr.take().unwrap()), String::new());
        while !text.contains("Ctrl-C") {
            assert_ne!(timeout(SOON, notes.read_line(&mut text)).await.unwrap().unwrap(), 0, "{text}");
        }
        let exports = text.lines().filter(|line| line.contains("export ")).collect::<Vec<_>>().join("\n");
        shell("", dir.path(), &format!("{exports}\n{script}")).await.ok();
        shell("", dir.path(), &format!("{exports}\nWHARF_TOKEN_FILE= {script}")).await.fails(77);
        assert_eq!(*first.get_or_insert(exports.clone()), exports);
        let pid = rustix::process::Pid::from_raw(dev.id().unwrap() as i32).unwrap();
        rustix::process::kill_process(pid, rustix::process::Signal::TERM).unwrap();
        assert!(timeout(SOON, dev.wait()).await.unwrap().unwrap().success());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_benchmark_runs_on_a_secured_cluster() {
    let _claim = super::harness::Claim::shared();
    let flags = "bench --secure --nodes 1 --count 200 --waiting 10 --listeners 1 --chores 100ms --json";
    assert_eq!(wharf("", &flags.split(' ').collect::<Vec<_>>()).await.json()["count"], 200);
}
