//! The HTTP API on real nodes, through curl.

use std::process::Stdio;
use std::sync::Arc;

use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};
use tokio::time::timeout;
use wharf::client::NewPackage;
use wharf::types::limits;
use wharf_testkit::cluster::Options;

use super::harness::{QUEUE, SOON, TestContext, binary};
use super::secured::{self, until};

struct Response {
    status: u16,
    headers: Value,
    body: String,
}

impl Response {
    #[track_caller]
    fn json(&self, status: u16) -> Value {
        assert_eq!((self.status, self.header("content-type")), (status, "application/json"), "{}", self.body);
        serde_json::from_str(&self.body).unwrap()
    }

    #[track_caller]
    fn fails(&self, status: u16, reason: &str) -> Value {
        let error = self.json(status);
        assert_eq!(error["reason"], reason, "{error}");
        error
    }

    fn header(&self, name: &str) -> &str {
        self.headers[name][0].as_str().unwrap_or_default()
    }
}

/// curl, pointed at one node.
struct Curl<'a>(&'a TestContext, String);

impl<'a> Curl<'a> {
    fn at(ctx: &'a TestContext, node: u64) -> Self {
        let scheme = if ctx.path("tls").exists() { "https" } else { "http" };
        Self(ctx, format!("{scheme}://{}", ctx.cluster.admin_addr(node).unwrap()))
    }

    fn command(&self, path: &str, args: &[&str]) -> Command {
        let mut curl = Command::new("curl");
        curl.args(["-sN", "--noproxy", "*", "--path-as-is"]).args(args).arg(format!("{}{path}", self.1));
        if self.1.starts_with("https") {
            curl.args(["--cacert", "tls/ca.crt"]);
        }
        curl.current_dir(self.0.cluster.dir()).kill_on_drop(true);
        curl
    }

    async fn send(&self, path: &str, args: &[&str]) -> Response {
        let mut curl = self.command(path, args);
        let output =
            timeout(SOON, curl.args(["-w", "%{stderr}%{http_code} %{header_json}"]).output()).await.unwrap().unwrap();
        let written = String::from_utf8(output.stderr).unwrap();
        let (status, headers) = written.split_once(' ').unwrap();
        let body = String::from_utf8_lossy(&output.stdout).into_owned();
        Response { status: status.parse().unwrap(), headers: serde_json::from_str(headers).unwrap(), body }
    }

    async fn rpc(&self, method: &str, body: impl ToString, args: &[&str]) -> Response {
        std::fs::write(self.0.path("body"), body.to_string()).unwrap();
        self.send(&format!("/wharf.v1.{method}"), &[args, &["--data-binary", "@body"]].concat()).await
    }

    fn watch(&self, query: &str, args: &[&str]) -> Events {
        let mut curl = self.command(&format!("/v1/watch?{query}"), args).stdout(Stdio::piped()).spawn().unwrap();
        Events(BufReader::new(curl.stdout.take().unwrap()).lines(), curl)
    }
}

struct Events(Lines<BufReader<ChildStdout>>, #[expect(dead_code, reason = "it is killed when dropped")] Child);

impl Events {
    /// The id and the data of the next event of this type.
    async fn next(&mut self, wanted: &str) -> (String, Value) {
        let (mut id, mut kind) = (String::new(), "message".to_owned());
        loop {
            let line = timeout(SOON, self.0.next_line()).await.unwrap().unwrap().expect("another event");
            match line.split_once(": ") {
                Some(("id", value)) => id = value.into(),
                Some(("event", value)) => kind = value.into(),
                Some(("data", value)) if kind == wanted => return (id, serde_json::from_str(value).unwrap()),
                _ => kind = "message".into(),
            }
        }
    }
}

async fn start(nodes: u64) -> TestContext {
    let ctx = TestContext::with(Options { nodes, ..Options::new(binary()) }).await;
    ctx.queue(QUEUE, Default::default()).await;
    ctx
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_documented_rpc_is_served_and_forwarded() {
    // curl does not repeat a call, so the leader must not change when the machine is busy.
    let configure = std::sync::Arc::new(|config: &mut wharf::config::Config| {
        (config.raft.election_min, config.raft.election_max) =
            (std::time::Duration::from_secs(10), std::time::Duration::from_secs(12));
    });
    let ctx = TestContext::with(Options { configure, ..Options::new(binary()) }).await;
    let curl = Curl::at(&ctx, ctx.cluster.follower().await.unwrap());
    let created = curl.rpc(
        "QueueService/CreateQueue",
        json!({"name": "a/b", "settings": {"max_attempts": 2, "lease": "1.5s"}}),
        &[],
    );
    let queue = &created.await.json(200)["queue"];
    assert!(
        queue["settings"]["maxAttempts"] == 2
            && queue["settings"]["lease"] == "1.500s"
            && queue["stats"]["ready"] == "0"
    );
    let packages = json!({"packages": [{"queue": "a/b", "id": "p", "payload": "aGk="}, {"queue": "nowhere"}]});
    let results = &curl.rpc("PackageService/Submit", packages, &[]).await.json(200)["results"];
    assert!(results[1]["error"]["details"].as_array().unwrap().iter().any(|info| info["reason"] == "QUEUE_NOT_FOUND"));
    assert_eq!(ctx.client.get_package("a/b", "p").await.unwrap().payload, "hi");

    curl.rpc("QueueService/GetQueue", json!({"name": "nowhere"}), &[]).await.fails(404, "QUEUE_NOT_FOUND");
    curl.rpc("QueueService/CreateQueue", json!({"name": "a/b"}), &[]).await.fails(409, "QUEUE_EXISTS");
    let wait = json!({"queue": "a/b", "id": "p"});
    curl.rpc("PackageService/WaitPackage", wait, &["-H", "Request-Timeout: 3s"]).await.fails(504, "DEADLINE");
    curl.rpc("WorkerService/Work", "", &[]).await.fails(501, "STREAMING_RPC");
    curl.send("/wharf.internal.v1.Listening/Applied", &["-d", ""]).await.fails(404, "NO_SUCH_PATH");
    curl.send("/wharf.v1.QueueService/ListQueues", &[]).await.fails(405, "METHOD_NOT_ALLOWED");
    curl.send("/assets/../../Cargo.toml", &[]).await.fails(404, "NO_SUCH_PATH");
    for (body, problem) in [
        (r#"{"packages": [{"priority": "high"}]}"#.to_owned(), "packages[0].priority"),
        (r#"{"pakages": []}"#.to_owned(), "pakages"),
        ("{} {}".to_owned(), "trailing"),
        ("[".repeat(limits::MAX_JSON_DEPTH + 1), "nested"),
        (String::new(), "packages"),
    ] {
        let error = curl.rpc("PackageService/Submit", body, &[]).await.fails(400, "BAD_FIELD");
        assert!(error["fields"].to_string().contains(problem), "{error}");
    }
    for body in [
        format!(r#"{{"packages": [{}{{}}]}}"#, "{},".repeat(limits::MAX_JSON_VALUES)),
        " ".repeat(limits::MAX_JSON_BYTES + 1),
    ] {
        curl.rpc("PackageService/Submit", &body, &[]).await.fails(413, "MESSAGE_TOO_LARGE");
        curl.rpc("PackageService/Submit", body, &["-H", "Transfer-Encoding: chunked"])
            .await
            .fails(413, "MESSAGE_TOO_LARGE");
    }

    let document = curl.send("/openapi.json", &[]).await;
    let openapi = document.json(200);
    for reference in document.body.split(r##""$ref":"#"##).skip(1) {
        let pointer = reference.split('"').next().unwrap();
        assert!(openapi.pointer(pointer).is_some_and(Value::is_object), "{pointer}");
    }
    let methods: Vec<_> =
        openapi["paths"].as_object().unwrap().keys().filter_map(|path| path.strip_prefix("/wharf.v1.")).collect();
    assert!(methods.contains(&"WorkerService/LeasePackages") && !methods.contains(&"WorkerService/Work"));
    for method in methods {
        curl.rpc(method, json!({"noSuchField": 1}), &[]).await.fails(400, "BAD_FIELD");
    }
    assert!(curl.send("/metrics", &[]).await.body.contains("wharf_http_responses_total{code=\"413\"} 4"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_raw_body_is_submitted_once_and_its_result_returned() {
    let mut ctx = start(3).await;
    ctx.queue("a/b", Default::default()).await;
    let follower = ctx.cluster.follower().await.unwrap();
    let curl = Curl::at(&ctx, follower);
    std::fs::write(ctx.path("payload"), b"\xff\x00\r\n").unwrap();
    let args = ["--data-binary", "@payload", "-H", "Idempotency-Key: k/1", "-H", "Content-Type: image/png"];
    let new = json!({"queue": "a/b", "id": "k/1", "duplicate": false});
    let repeated = json!({"queue": "a/b", "id": "k/1", "duplicate": true, "state": "READY"});
    for (queue, status, receipt) in [("a/b", 201, new), ("a%2Fb", 200, repeated)] {
        let response = curl.send(&format!("/v1/queues/{queue}/packages?kind=k&label=x=1&priority=7"), &args).await;
        assert_eq!(response.json(status), receipt);
    }
    let package = ctx.client.get_package("a/b", "k/1").await.unwrap();
    assert!(package.payload == b"\xff\x00\r\n"[..] && package.content_type == "image/png" && package.priority == 7);
    curl.send("/v1/queues/a/b/packages", &args).await.fails(409, "ID_CONFLICT");
    curl.send("/v1/queues/nowhere/packages", &args).await.fails(404, "QUEUE_NOT_FOUND");
    curl.send("/v1/queues/jobs/packages?wiat=1s", &args).await.fails(400, "BAD_FIELD");
    let late = curl.send("/v1/queues/a/b/packages?wait=1ms", &["-d", "x"]).await.json(202);
    assert_eq!(
        ctx.client.get_package("a/b", late["id"].as_str().unwrap()).await.unwrap().state().as_str_name(),
        "READY"
    );

    let worker = tokio::spawn(ctx.client.worker([QUEUE]).run(async |delivery| match &delivery.package.payload[..] {
        b"bad" => Err(wharf::client::Failure::permanent("boom")),
        text => Ok(wharf::client::Completion::new(text.to_ascii_uppercase()).with_content_type("text/html")),
    }));
    let done = curl.send("/v1/queues/jobs/packages?wait=40s", &["-d", "<b>"]).await;
    assert_eq!((done.status, done.body.as_str(), done.header("content-type")), (200, "<B>", "text/html"));
    assert!(done.header("content-security-policy").contains("sandbox") && !done.header("wharf-id").is_empty());
    let dead = curl.send("/v1/queues/jobs/packages?wait=40s", &["-d", "bad"]).await.fails(422, "NOT_COMPLETED");
    assert_eq!(dead["message"], "the package is DEAD: boom");
    worker.abort();
    assert_eq!(ctx.sh("wharf failures list -o json").await.json()[0]["pattern"], "boom");
    ctx.sh("wharf failures purge jobs --pattern boom").await.fails(2);
    assert_eq!(ctx.sh("wharf failures purge jobs --pattern boom --yes").await.ok(), "1");

    // Without a quorum nothing is acknowledged, and the node still reports its own state.
    for node in (1..=3).filter(|node| *node != follower) {
        ctx.cluster.kill(node).await.unwrap();
    }
    let curl = Curl::at(&ctx, follower);
    let lost = curl.send("/v1/queues/jobs/packages?wait=50ms", &["-d", "x", "-H", "Request-Timeout: 50ms"]).await;
    assert!(lost.status == 503 || lost.status == 504, "{}", lost.body);
    let nodes = &curl.rpc("InspectService/ListNodes", "", &[]).await.json(200)["nodes"];
    assert_eq!(nodes.as_array().unwrap().iter().filter(|node| node["error"] != "").count(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn events_resume_on_another_node() {
    let ctx = start(3).await;
    let mut events = Curl::at(&ctx, 1).watch("queue=jobs&states=ready,dead", &[]);
    events.next("bookmark").await;
    for id in ["a", "b\u{2028}data: x"] {
        ctx.client.submit(NewPackage::new(QUEUE, "x").with_id(id)).await.unwrap();
    }
    let (id, first) = events.next("message").await;
    assert!(first["event"]["package"]["id"] == "a" && first["revision"] == id, "{first}");
    let mut resumed = Curl::at(&ctx, 2).watch("start_revision=1", &["-H", &format!("Last-Event-ID: {id}")]);
    assert_eq!(resumed.next("message").await, events.next("message").await);
    Curl::at(&ctx, 1).send("/v1/watch?states=lost", &[]).await.fails(400, "BAD_FIELD");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn permissions_apply_as_over_grpc() {
    let ctx = secured::start(3).await;
    ctx.token("app", "submit,read:jobs").await;
    let curl = Curl::at(&ctx, ctx.cluster.follower().await.unwrap());
    let token = format!("Authorization: Bearer {}", ctx.read("app.token").trim());
    let app = ["-H", token.as_str(), "-d", "{}"];
    assert_eq!(curl.send("/", &[]).await.status, 200);
    for path in ["/wharf.v1.QueueService/ListQueues", "/v1/queues/jobs/packages"] {
        let response = curl.send(path, &["-d", "not JSON", "-H", "wharf-certificate: 99999999999999 admin"]).await;
        assert!(response.fails(401, "UNAUTHENTICATED").is_object() && response.header("www-authenticate") == "Bearer");
    }
    curl.send("/v1/watch", &[]).await.fails(401, "UNAUTHENTICATED");
    curl.send("/v1/queues/jobs/packages?wait=1s", &app).await.fails(403, "DENIED");
    curl.send("/v1/queues/jobs/packages", &app).await.json(201);
    curl.rpc("QueueService/DeleteQueue", json!({"name": QUEUE}), &app[..2]).await.fails(403, "DENIED");
    assert_eq!(ctx.client.get_queue(QUEUE).await.unwrap().stats.unwrap().ready, 1);

    ctx.sh("wharf tls issue --client app").await.ok();
    let certificate = ["--cert", "tls/client-app/tls.crt", "--key", "tls/client-app/tls.key"];
    assert_eq!(curl.rpc("AuthService/GetAuth", "", &certificate).await.json(200)["principal"], "app");
    let mut events = curl.watch("", &app[..2]);
    events.next("bookmark").await;
    ctx.client.revoke_token("app").await.unwrap();
    assert_eq!(events.next("error").await.1["reason"], "UNAUTHENTICATED");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn other_sites_and_host_names_are_refused() {
    let configure =
        Arc::new(|config: &mut wharf::config::Config| config.http.allowed_hosts = vec!["wharf.test".into()]);
    let ctx = TestContext::with(Options { nodes: 1, configure, ..Options::new(binary()) }).await;
    let curl = Curl::at(&ctx, 1);
    let own = format!("Origin: {}", curl.1);
    for (headers, refusal) in [
        (&["Host: rebound.test", "Origin: http://rebound.test"][..], "HOST_NOT_ALLOWED"),
        (&["Host: localhost.rebound.test", "X-Forwarded-Host: localhost"], "HOST_NOT_ALLOWED"),
        (&["Host:"], "HOST_NOT_ALLOWED"),
        (&["Origin: http://other.test"], "CROSS_SITE_REQUEST"),
        (&["Origin: null"], "CROSS_SITE_REQUEST"),
        (&["Host: localhost:7", "Origin: http://localhost:3000"], "CROSS_SITE_REQUEST"),
        (&["Sec-Fetch-Site: same-site"], "CROSS_SITE_REQUEST"),
        (&[&own], ""),
        (&["Host: [::1]:7"], ""),
        (&["Host: Wharf.Test.:8443"], ""),
        (&["Origin: http://wharf.test"], ""),
    ] {
        let args: Vec<_> = headers.iter().flat_map(|header| ["-H", header]).collect();
        let response = curl.rpc("QueueService/ListQueues", "", &args).await;
        assert_eq!(response.json(if refusal.is_empty() { 200 } else { 403 })["reason"].as_str().unwrap_or(""), refusal);
    }
    let page = curl.send("/", &["-H", "Sec-Fetch-Site: cross-site"]).await;
    assert!(page.status == 200 && page.header("content-security-policy").contains("script-src 'self';"));
    let script = page.body.split('"').find(|path| path.starts_with("assets/") && path.ends_with(".js")).unwrap();
    assert!(curl.send(&format!("/{script}"), &[]).await.header("cache-control").contains("immutable"));
    let other_release = format!("/assets/0123/{}", script.splitn(3, '/').nth(2).unwrap());
    assert_eq!(curl.send(&other_release, &[]).await.header("cache-control"), "no-cache");
    for path in ["/metrics", "/stats.json"] {
        assert_eq!(curl.send(path, &["-H", "Host: wharf.test"]).await.status, 200);
        assert_eq!(curl.send(path, &["-H", "Host: rebound.test"]).await.status, 403);
    }
    assert_eq!(curl.send("/readyz", &["-H", "Host: anything.test"]).await.status, 200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_listener_beyond_loopback_needs_authentication_or_a_setting() {
    let configure = Arc::new(|config: &mut wharf::config::Config| {
        config.http.enabled = [None, Some(true), Some(false)][config.node as usize - 1];
        config.advertise.admin = Some(config.listen.admin.clone());
        config.listen.admin = format!("0.0.0.0:{}", config.listen.admin.rsplit(':').next().unwrap());
        config.insecure = true;
    });
    let ctx = TestContext::with(Options { nodes: 3, configure, ..Options::new(binary()) }).await;
    let statuses = async |path: &str, args: &[&str]| {
        let curls = [1, 2, 3].map(|node| Curl::at(&ctx, node));
        futures::future::join_all(curls.iter().map(async |curl| curl.send(path, args).await.status)).await
    };
    let list = "/wharf.v1.QueueService/ListQueues";
    assert_eq!([statuses("/", &[]).await, statuses(list, &["-d", ""]).await], [[404, 200, 404]; 2]);
    assert_eq!(statuses("/metrics", &[]).await, [200; 3]);
    ctx.sh("wharf auth enable > admin.token").await.ok();
    until("the API", || async { (statuses(list, &["-d", ""]).await == [401, 401, 404]).then_some(()) }).await;
    ctx.sh("wharf auth disable --token-file admin.token").await.ok();
    until("no API", || async { (statuses(list, &["-d", ""]).await == [404, 200, 404]).then_some(()) }).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_console_demo_prints_its_address_and_keeps_working() {
    let mut demo = Command::new(binary());
    let mut demo = demo
        .args(["demo", "--console"])
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    let line =
        timeout(SOON, BufReader::new(demo.stdout.take().unwrap()).lines().next_line()).await.unwrap().unwrap().unwrap();
    let url = format!("{}wharf.v1.QueueService/GetQueue", line.strip_prefix("console ").unwrap());
    until("a shipped order", || async {
        let curl = Command::new("curl")
            .args(["-s", "--noproxy", "*", &url, "-d", r#"{"name": "orders/ship"}"#])
            .output()
            .await;
        let queue: Value = serde_json::from_slice(&curl.unwrap().stdout).ok()?;
        queue["queue"]["stats"]["completed"].as_str().filter(|count| *count != "0").map(drop)
    })
    .await;
    let pid = rustix::process::Pid::from_raw(demo.id().unwrap() as i32).unwrap();
    rustix::process::kill_process(pid, rustix::process::Signal::INT).unwrap();
    assert!(timeout(SOON, demo.wait()).await.unwrap().unwrap().success());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn json_errors_give_the_valid_form() {
    let ctx = start(1).await;
    let curl = Curl::at(&ctx, 1);
    let purge = |filter| ("SelectionService/ChangePackages", json!({"action": "PURGE", "filter": filter}));
    let create = |settings| ("QueueService/CreateQueue", json!({"name": "a", "settings": settings}));
    for ((method, body), form) in [
        (create(json!({"lease": "5m"})), r#""300s""#),
        (create(json!({"history": "everything"})), "NONE, FAILURES, ALL"),
        (create(json!({"max_bytes": "2MB"})), "whole number"),
        (purge(json!({"queue": QUEUE, "errorContain": "x"})), "errorContains"),
        (purge(json!({"queue": QUEUE, "states": ["dead"]})), "one of SCHEDULED"),
        (purge(json!({"queue": QUEUE, "conditions": "DEAD"})), "a list"),
        (purge(json!({"queue": QUEUE, "since": "1h"})), "RFC 3339"),
    ] {
        let error = curl.rpc(method, body, &[]).await.fails(400, "BAD_FIELD");
        assert!(error["message"].as_str().unwrap().contains(form), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn submits_keep_valid_trace_headers() {
    const PARENT: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
    let ctx = start(1).await;
    let curl = Curl::at(&ctx, 1);
    for (id, parent) in [("valid", PARENT), ("invalid", "00-0")] {
        let headers = ["-H", &format!("traceparent: {parent}"), "-H", "tracestate: a=1", "-H", "tracestate: b=2"];
        let raw = curl.send("/v1/queues/jobs/packages", &[&headers[..], &["-d", "x"]].concat()).await.json(201);
        curl.rpc("PackageService/Submit", json!({"packages": [{"queue": QUEUE, "id": id}]}), &headers).await.json(200);
        for id in [raw["id"].as_str().unwrap(), id] {
            let context = ctx.client.get_package(QUEUE, id).await.unwrap().trace_context();
            let expected =
                wharf::client::TraceContext { traceparent: PARENT.into(), tracestate: Some("a=1,b=2".into()) };
            assert_eq!(context, (parent == PARENT).then_some(expected));
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_signal_takes_the_body_and_a_token_beside_basic_credentials() {
    let ctx = secured::start(1).await;
    ctx.sh_as("admin", "wharf queue create a/packages; wharf submit a/packages x --id 'x/signals/#1'").await.ok();
    ctx.token("hook", "signal:a/*").await;
    let curl = Curl::at(&ctx, 1);
    let token = format!("Wharf-Token: {}", ctx.read("hook.token").trim());
    let path = |queue: &str| format!("/v1/queues/{queue}/packages/x%2Fsignals%2F%231/signals/ok");
    let send = async |queue, flag, value| curl.send(&path(queue), &["-u", "proxy:x", "-H", &token, flag, value]).await;
    curl.send(&path("a/packages"), &["-u", "proxy:x", "-d", "yes"]).await.fails(401, "UNAUTHENTICATED");
    send("a/packages", "--json", "yes").await.fails(400, "BAD_FIELD");
    let file = ctx.cluster.dir().join("cp1252");
    std::fs::write(&file, b"\"cr\xe8me\"").unwrap();
    let file = format!("@{}", file.display());
    send("a/packages", "--json", &file).await.fails(400, "BAD_FIELD");
    assert_eq!(send("a/packages", "-d", "yes").await.json(201)["duplicate"], false);
    assert_eq!(send("a%2Fpackages", "-d", "yes").await.json(200)["duplicate"], true);
    send("a/packages", "-d", "no").await.fails(409, "STEP_CONFLICT");
    send(QUEUE, "-d", "yes").await.fails(403, "DENIED");
    let signal = &ctx.client.steps("a/packages", "x/signals/#1").await.unwrap().steps[0];
    assert!(signal.name == "ok" && signal.value == "yes" && signal.content_type == "text/plain", "{signal:?}");

    let paths = &curl.send("/openapi.json", &[]).await.json(200)["paths"];
    for path in ["/v1/queues/{queue}/packages", "/v1/queues/{queue}/packages/{id}/signals/{name}"] {
        assert!(paths[path]["post"]["requestBody"]["content"]["application/octet-stream"].is_object(), "{path}");
    }
}
