//! Alert webhooks: delivery despite webhook failures and a leader failover, and certificate verification for HTTPS.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tonic::Code;
use wharf::client::alert::{PackageDied, SubmitRefused, When};
use wharf::client::{Alert, BackoffSettings, Client, Completion, Delivery, Failure, NewPackage, QueueSettings, State};
use wharf::env::{BoxStream, Env};
use wharf::types::limits;
use wharf_testkit::cluster::Options;
use wharf_testkit::wait;

use super::harness::{QUEUE, SOON, TestContext, binary, duration};

/// A mock webhook that records its requests.
#[derive(Default)]
struct Hook {
    is_healthy: AtomicBool,
    /// Accepted payloads, by firing id.
    received: Mutex<BTreeMap<String, Value>>,
    refused: Mutex<u64>,
}

impl Hook {
    /// Starts the server and returns its URL.
    async fn start(tls: Option<TlsAcceptor>) -> (Arc<Self>, String) {
        let mut listener = Env::real().net.bind("127.0.0.1:0").await.expect("bind a free port");
        let scheme = if tls.is_some() { "https" } else { "http" };
        let url = format!("{scheme}://{}/hook?key=secret", listener.local_addr().expect("get the local address"));
        let hook = Arc::new(Self::default());
        let serving = hook.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let (hook, tls) = (serving.clone(), tls.clone());
                tokio::spawn(async move {
                    match tls {
                        None => hook.answer(stream).await,
                        Some(tls) => {
                            // A client that does not trust the certificate aborts the handshake.
                            let Ok(stream) = tls.accept(stream).await else { return };
                            hook.answer(Box::pin(stream)).await;
                        }
                    }
                });
            }
        });
        (hook, url)
    }

    async fn answer(&self, mut stream: BoxStream) {
        let mut request = Vec::new();
        // The payload is a flat JSON object, so the first closing brace ends it.
        while !request.ends_with(b"}") {
            if stream.read_buf(&mut request).await.unwrap_or(0) == 0 {
                return;
            }
        }
        let text = String::from_utf8(request).expect("valid UTF-8");
        let (head, body) = text.split_once("\r\n\r\n").expect("a head and a body");
        let firing = head.lines().find_map(|line| line.strip_prefix("wharf-firing: ")).expect("a wharf-firing header");
        let (firing, _) = firing.split_once('@').expect("a firing time");
        let code = if self.is_healthy.load(Ordering::SeqCst) {
            self.received.lock().insert(firing.to_owned(), serde_json::from_str(body).expect("a payload is JSON"));
            "200 OK"
        } else {
            *self.refused.lock() += 1;
            "500 Internal Server Error"
        };
        // The caller may have been killed.
        let _ = stream.write_all(format!("HTTP/1.1 {code}\r\ncontent-length: 0\r\n\r\n").as_bytes()).await;
        let _ = stream.flush().await;
    }

    /// The number of packages that the accepted firings report.
    fn reported(&self) -> u64 {
        self.received.lock().values().filter_map(|payload| payload["count"].as_u64()).sum()
    }
}

/// Shortens the webhook retry backoff to speed up the test.
async fn shorten_backoff(client: &Client) {
    let backoff = BackoffSettings {
        initial: duration(Duration::from_millis(100)),
        max: duration(Duration::from_millis(500)),
        multiplier: Some(2.0),
    };
    let settings = QueueSettings { backoff: Some(backoff), ..QueueSettings::default() };
    client.update_queue("wharf/alerts", settings, &["backoff"], None).await.expect("update the queue");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_firing_arrives_despite_webhook_failures_and_a_leader_kill() {
    const FIRINGS: u64 = 6;
    let mut ctx = TestContext::new().await;
    let client = ctx.client.clone();
    ctx.queue(QUEUE, QueueSettings::default()).await;
    ctx.queue("ops", QueueSettings::default()).await;
    let (hook, url) = Hook::start(None).await;
    let when = When::PackageDied(PackageDied { queue: QUEUE.to_owned(), kinds: Vec::new() });
    let alert = Alert { name: "dead".into(), when: Some(when), queue: "ops".into(), webhook: url, ..Alert::default() };
    client.create_alert(alert).await.expect("create the alert");
    shorten_backoff(&client).await;

    let work = |_: Delivery| async { Err::<wharf::client::Completion, _>(Failure::permanent("no such page")) };
    let worker = tokio::spawn(client.worker([QUEUE]).name("unlucky").build().run(work));
    let mut reported = 0;
    for n in 1..=FIRINGS {
        client.submit(NewPackage::new(QUEUE, "").with_id(format!("p{n}"))).await.expect("submit");
        let fired = || async { client.get_alert("dead").await.ok().filter(|alert| alert.fired >= n) };
        reported = wait::until("the alert fires", SOON, fired).await.unwrap_or_else(|error| panic!("{error}")).fired;
        if n == FIRINGS / 2 {
            wait::until("failed webhook calls", SOON, || async { (*hook.refused.lock() > 2).then_some(()) })
                .await
                .unwrap_or_else(|error| panic!("{error}"));
            let leader = ctx.cluster.leader().await.expect("find the leader");
            ctx.cluster.kill(leader).await.expect("kill the process");
            hook.is_healthy.store(true, Ordering::SeqCst);
            ctx.cluster.restart(leader).await.expect("restart the node");
        }
    }
    wait::until("all firings", SOON * 4, || async { (hook.reported() >= FIRINGS).then_some(()) })
        .await
        .unwrap_or_else(|error| panic!("{error}: {:?}", hook.received.lock()));
    assert_eq!(reported, FIRINGS, "each dead package fires the alert once");
    assert!(*hook.refused.lock() > 0);
    for n in 1..=FIRINGS {
        let id = format!("dead#{n}");
        let payload = hook.received.lock()[&id].clone();
        assert_eq!((&payload["id"], &payload["detail"]), (&format!("p{n}").into(), &"no such page".into()));
        // The queue and the webhook received the same firing.
        let package = client.get_package("ops", &id).await.expect("get the package");
        assert_eq!(serde_json::from_slice::<Value>(&package.payload).expect("JSON"), payload);
        let done = || async {
            let package = client.get_package("wharf/alerts", &id).await.ok()?;
            (package.state() == State::Completed).then_some(())
        };
        wait::until("it is completed", SOON, done).await.unwrap_or_else(|error| panic!("{error}"));
    }
    worker.abort();
    for node in ctx.cluster.ids() {
        assert!(!ctx.cluster.log(node).expect("read the node's log").contains("secret"), "a secret is logged");
    }
    ctx.cluster.check_agreement().await.expect("the nodes agree");
}

/// Once a client has seen its submit rejected, the alert fires even if the leader dies immediately.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rejected_submit_fires_its_alert_despite_a_leader_kill() {
    let mut ctx = TestContext::new().await;
    let client = ctx.client.clone();
    ctx.queue(QUEUE, QueueSettings::default()).await;
    ctx.queue("ops", QueueSettings::default()).await;
    let when = When::SubmitRefused(SubmitRefused { queue: QUEUE.into() });
    let alert = Alert { name: "refused".into(), when: Some(when), queue: "ops".into(), ..Alert::default() };
    client.create_alert(alert).await.expect("create the alert");
    let mut reported = BTreeMap::new();
    for refusals in 1..=3 {
        let long = "x".repeat(limits::MAX_IDENTIFIER_BYTES + 1);
        let refused = client.submit(NewPackage::new(QUEUE, "").with_kind(long)).await;
        assert_eq!(refused.expect_err("a rejected submit").code(), Code::InvalidArgument);
        let leader = ctx.cluster.leader().await.expect("find the leader");
        ctx.cluster.kill(leader).await.expect("kill the process");
        let mut reader = client.call_worker("reader", ["ops"]);
        while reported.values().sum::<u64>() < refusals {
            for lease in reader.lease(4, SOON).await.expect("lease packages").leases {
                let firing: Value = serde_json::from_slice(&lease.package.payload).expect("JSON");
                reported.insert(lease.package.id.clone(), firing["count"].as_u64().expect("a number"));
                reader.settle(&lease, Ok(Completion::new(""))).await.expect("settle the lease");
            }
        }
        assert_eq!(reported.values().sum::<u64>(), refusals, "each is counted once");
        ctx.cluster.restart(leader).await.expect("restart the node");
    }
}

/// Also covers a new cluster, where the client waits until the machine version has been raised.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_https_webhook_is_called_once_its_certificate_is_trusted() {
    let certificate = || rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).expect("generate a certificate");
    let (own, another) = (certificate(), certificate());
    let pem = own.cert.pem();
    #[expect(deprecated, reason = "see src/server/notify/tls.rs")]
    let config = ServerConfig::builder()
        .with_no_client_auth()
        .with_single_cert(vec![own.cert.der().clone()], own.signing_key.into())
        .expect("the key matches the certificate");
    let (hook, url) = Hook::start(Some(TlsAcceptor::from(Arc::new(config)))).await;
    hook.is_healthy.store(true, Ordering::SeqCst);

    let dir = tempfile::tempdir().expect("create a temporary directory");
    let trusted = dir.path().join("trusted.pem");
    std::fs::write(&trusted, another.cert.pem()).expect("write the file");
    let env = vec![("SSL_CERT_FILE".to_owned(), trusted.clone().into_os_string())];
    let ctx = TestContext::with(Options { nodes: 1, env, ..Options::new(binary()) }).await;
    let client = &ctx.client;
    let when = When::PackageDied(PackageDied::default());
    let alert = Alert { name: "dead".into(), when: Some(when), webhook: url, ..Alert::default() };
    client.create_alert(alert).await.expect("create the alert");
    shorten_backoff(client).await;
    client.test_alert("dead").await.expect("fire the alert");

    let last_failure = || async { client.get_package("wharf/alerts", "dead#1").await.ok()?.last_failure };
    let failure = wait::until("a call that fails", SOON, last_failure).await.unwrap_or_else(|error| panic!("{error}"));
    assert!(failure.message.contains("certificate is not trusted"), "{}", failure.message);
    let log = ctx.cluster.log(1).expect("read the node's log");
    assert!(log.contains("certificate is not trusted") && !log.contains("secret"), "{log}");
    assert!(hook.received.lock().is_empty());

    std::fs::write(&trusted, pem).expect("write the file");
    let received = || async { hook.received.lock().get("dead#1").cloned() };
    let payload = wait::until("the firing", SOON, received).await.unwrap_or_else(|error| panic!("{error}"));
    assert_eq!(payload["event"], "test");
}
