//! Alerts over gRPC, with a running notifier and mock webhooks.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::Semaphore;
use tonic::Code;
use wharf_base::env::Env;
use wharf_base::proto::v1::alert::{NodeAlarm, PackageDied, QueueDepth, SubmitRefused, When};
use wharf_base::proto::v1::alert_service_client::AlertServiceClient;
use wharf_base::types::limits;

use super::forwarding::three;
use super::*;
use crate::notify::{Counts, Notifier};

const WEBHOOKS: &str = wharf_machine::alerts::WEBHOOKS;

fn alert(name: &str, when: When) -> v1::Alert {
    v1::Alert { name: name.into(), when: Some(when), queue: "ops".into(), ..Default::default() }
}

fn died() -> When {
    When::PackageDied(PackageDied::default())
}

impl Node {
    fn alerts(&self) -> AlertServiceClient<Channel> {
        AlertServiceClient::new(self.channel.clone())
    }

    async fn create_alert(&self, alert: v1::Alert) -> Result<v1::Alert, Status> {
        let request = v1::CreateAlertRequest { alert: Some(alert) };
        Ok(self.alerts().create_alert(request).await?.into_inner().alert.expect("an alert"))
    }

    async fn alert(&self, name: &str) -> v1::Alert {
        let request = v1::GetAlertRequest { name: name.into(), stale_ok: false };
        self.alerts().get_alert(request).await.expect("the alert exists").into_inner().alert.expect("an alert")
    }

    async fn test(&self, name: &str) -> Result<v1::Alert, Status> {
        let request = v1::TestAlertRequest { name: name.into() };
        Ok(self.alerts().test_alert(request).await?.into_inner().alert.expect("an alert"))
    }

    fn notify(&self) -> Counts {
        let counts = Counts::default();
        let notifier = Notifier::new(self.raft.clone(), self.dispatch.clone(), Env::real(), counts.clone());
        tokio::spawn(notifier.run(self.stop.clone()));
        counts
    }

    async fn payload_of(&self, queue: &str, id: &str) -> serde_json::Value {
        let request =
            v1::GetPackageRequest { queue: queue.into(), id: id.into(), with_payload: true, ..Default::default() };
        let package =
            self.packages.clone().get_package(request).await.expect("the package exists").into_inner().package;
        serde_json::from_slice(&package.expect("a package").payload).expect("a payload is JSON")
    }

    /// Waits until the alert's firings in `ops` add up to `wanted` events. Returns the number of firings.
    async fn await_events(&self, name: &str, wanted: u64) -> u64 {
        let mut fired = 0;
        let mut count = 0;
        eventually("all events are reported", async || {
            let now = self.alert(name).await.fired;
            while fired < now {
                fired += 1;
                count += self.payload_of("ops", &format!("{name}#{fired}")).await["count"].as_u64().unwrap();
            }
            count == wanted
        })
        .await;
        fired
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn alerts_are_created_fired_listed_and_deleted() {
    let mut node = single().await;
    node.create("ops", v1::QueueSettings::default()).await.unwrap();
    node.create("jobs", v1::QueueSettings::default()).await.unwrap();
    let depth = When::QueueDepth(QueueDepth { queue: "jobs".into(), above: 1 });
    let backlog = node.create_alert(alert("backlog", depth.clone())).await.unwrap();
    assert_eq!((backlog.raised, backlog.fired, backlog.when), (false, 0, Some(depth.clone())));
    assert_eq!(node.create_alert(alert("backlog", depth)).await.unwrap().revision, backlog.revision);
    refused(node.create_alert(alert("backlog", died())).await, Code::AlreadyExists, "ALERT_EXISTS");
    refused(node.create_alert(v1::Alert::default()).await, Code::InvalidArgument, "BAD_FIELD");

    node.submit(vec![package("jobs", "a"), package("jobs", "b")]).await.unwrap();
    let raised = node.alert("backlog").await;
    assert!(raised.raised && raised.fired == 1 && raised.last_fire_time.is_some(), "{raised:?}");
    let got = node.payload_of("ops", "backlog#1").await;
    assert_eq!((&got["state"], &got["value"], &got["threshold"]), (&"raised".into(), &2.into(), &1.into()));
    assert_eq!(node.test("backlog").await.unwrap().fired, 2);
    assert_eq!(node.payload_of("ops", "backlog#2").await["event"], "test");
    refused(node.test("nobody").await, Code::NotFound, "ALERT_NOT_FOUND");

    let deleted = node.queues.delete_queue(v1::DeleteQueueRequest { name: "ops".into(), force: true }).await;
    refused(deleted, Code::FailedPrecondition, "QUEUE_ALERTED");
    for n in 0..3 {
        node.create_alert(alert(&format!("more-{n}"), died())).await.unwrap();
    }
    let mut request = v1::ListAlertsRequest { prefix: "more".into(), page_size: 2, ..Default::default() };
    let first = node.alerts().list_alerts(request.clone()).await.unwrap().into_inner();
    request.page_token = first.next_page_token;
    let second = node.alerts().list_alerts(request).await.unwrap().into_inner();
    assert_eq!((first.alerts.len(), second.alerts.len(), second.next_page_token.as_str()), (2, 1, ""));
    let delete = v1::DeleteAlertRequest { name: "backlog".into(), if_revision: None };
    let other = v1::DeleteAlertRequest { if_revision: Some(backlog.revision + 1), ..delete.clone() };
    refused(node.alerts().delete_alert(other).await, Code::Aborted, "REVISION_MISMATCH");
    node.alerts().delete_alert(delete.clone()).await.unwrap();
    refused(node.alerts().delete_alert(delete).await, Code::NotFound, "ALERT_NOT_FOUND");
}

/// The alert fires once per second, however many submits are invalid.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_refused_submits_are_counted_in_few_firings() {
    const SUBMITS: usize = 500;
    let mut node = single().await;
    for queue in ["ops", "jobs", "other"] {
        node.create(queue, v1::QueueSettings::default()).await.unwrap();
    }
    node.create_alert(alert("refused", When::SubmitRefused(SubmitRefused { queue: "jobs".into() }))).await.unwrap();
    let bad = |queue: &str| v1::NewPackage { priority: Some(10), ..package(queue, "bad") };
    let began = Instant::now();
    for _ in 0..SUBMITS {
        node.submit(vec![bad("jobs"), bad("other"), package("jobs", "good")]).await.unwrap();
    }
    // The state machine's rejections count too.
    let large = v1::NewPackage { payload: vec![7; (1 << 20) + 1].into(), ..package("jobs", "large") };
    node.submit(vec![large.clone()]).await.unwrap();
    let atomic = v1::SubmitRequest { packages: vec![large], atomic: true };
    assert_eq!(node.packages.submit(atomic).await.unwrap_err().code(), Code::InvalidArgument);
    // So do schema violations.
    let never = v1::QueueSettings { payload_schema: Some("false".into()), ..Default::default() };
    let queue = Some(v1::Queue { name: "jobs".into(), settings: Some(never), ..Default::default() });
    node.queues.update_queue(v1::UpdateQueueRequest { queue, ..Default::default() }).await.unwrap();
    assert!(node.submit(vec![package("jobs", "new")]).await.unwrap()[0].error.is_some());
    let atomic = v1::SubmitRequest { packages: vec![package("jobs", "new")], atomic: true };
    assert_eq!(node.packages.submit(atomic).await.unwrap_err().code(), Code::InvalidArgument);
    let fired = node.await_events("refused", SUBMITS as u64 + 4).await;
    let seconds = began.elapsed().as_secs();
    assert!(fired <= seconds + 5, "{fired} firings in {seconds} s");
}

#[tokio::test]
async fn an_unmonitored_refusal_does_not_wait_for_other_reports() {
    let mut node = single().await;
    for queue in ["ops", "jobs", "other"] {
        node.create(queue, v1::QueueSettings::default()).await.unwrap();
    }
    node.create_alert(alert("refused", When::SubmitRefused(SubmitRefused { queue: "jobs".into() }))).await.unwrap();
    let bad = |queue: &str| v1::NewPackage { priority: Some(10), ..package(queue, "bad") };
    node.disk.hang(true);
    let (mut packages, request) =
        (node.packages.clone(), v1::SubmitRequest { packages: vec![bad("jobs")], atomic: false });
    let monitored = tokio::spawn(async move { packages.submit(request).await });
    eventually("its report is in flight", async || node.raft.status().metrics.proposals_in_flight > 0).await;
    let other = with_stopped_clock(node.submit(vec![bad("other")])).await;
    refused(other, Code::InvalidArgument, "BAD_FIELD");
    assert!(!monitored.is_finished(), "the error waits until its report is committed");
    node.disk.hang(false);
    refused(timeout(WAIT, monitored).await.unwrap().unwrap(), Code::InvalidArgument, "BAD_FIELD");
}

/// Covers a plain submit, an atomic one, a call and a publish.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn schema_violations_are_reported_on_every_path() {
    let mut node = single().await;
    node.create("ops", v1::QueueSettings::default()).await.unwrap();
    let strict = v1::QueueSettings { payload_schema: Some(r#"{"type": "object"}"#.into()), ..Default::default() };
    node.create("strict", strict).await.unwrap();
    node.create_alert(alert("refused", When::SubmitRefused(SubmitRefused { queue: "strict".into() }))).await.unwrap();
    let bad = package("strict", "bad");
    assert!(node.submit(vec![bad.clone()]).await.unwrap()[0].error.is_some());
    node.await_events("refused", 1).await;
    let atomic = v1::SubmitRequest { packages: vec![bad.clone()], atomic: true };
    refused(node.packages.submit(atomic).await, Code::InvalidArgument, "VALIDATION_FAILED");
    node.await_events("refused", 2).await;
    let call = v1::CallPackageRequest { package: Some(bad), goes_on: false };
    refused(node.packages.call_package(call).await, Code::InvalidArgument, "VALIDATION_FAILED");
    node.await_events("refused", 3).await;
    let publish = v1::PublishRequest {
        subject: "news.today".into(),
        package: Some(package("", "bad")),
        queues: vec!["strict".into()],
        ..Default::default()
    };
    refused(node.routes.publish(publish).await, Code::InvalidArgument, "VALIDATION_FAILED");
    node.await_events("refused", 4).await;
}

/// An empty submit, which names no queue, is reported too.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_invalid_call_is_reported_from_any_node() {
    let (mut leader, mut follower, _other) = three().await;
    leader.create("ops", v1::QueueSettings::default()).await.unwrap();
    leader.create_alert(alert("refused", When::SubmitRefused(SubmitRefused::default()))).await.unwrap();
    let bad = v1::NewPackage { priority: Some(10), ..package("jobs", "bad") };
    let call = v1::CallPackageRequest { package: Some(bad), goes_on: false };
    let got = refused(follower.packages.call_package(call.clone()).await, Code::InvalidArgument, "BAD_FIELD");
    assert!(got.message().contains("`package.priority`"), "{got}");
    leader.await_events("refused", 1).await;
    refused(leader.packages.call_package(call).await, Code::InvalidArgument, "BAD_FIELD");
    leader.await_events("refused", 2).await;
    refused(leader.submit(Vec::new()).await, Code::InvalidArgument, "BAD_FIELD");
    leader.await_events("refused", 3).await;
}

/// A mock webhook server.
#[derive(Clone)]
struct Hook {
    url: String,
    shared: Arc<Shared>,
}

struct Shared {
    /// Whether to respond with 204 instead of 500.
    succeeds: std::sync::atomic::AtomicBool,
    /// Each response takes one permit.
    responses: Semaphore,
    /// The current and the peak number of requests that wait for a response.
    waiting: AtomicUsize,
    most: AtomicUsize,
    /// The number of requests for each firing.
    calls: Mutex<BTreeMap<String, usize>>,
}

impl Hook {
    async fn new(responses: usize) -> Self {
        let mut listener = Env::real().net.bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/hook", listener.local_addr().unwrap());
        let shared = Arc::new(Shared {
            succeeds: true.into(),
            responses: Semaphore::new(responses),
            waiting: AtomicUsize::new(0),
            most: AtomicUsize::new(0),
            calls: Mutex::default(),
        });
        let serving = shared.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let shared = serving.clone();
                tokio::spawn(async move { shared.respond(stream).await });
            }
        });
        Self { url, shared }
    }
}

impl Shared {
    async fn respond(&self, mut stream: wharf_base::env::BoxStream) {
        let mut request = Vec::new();
        // The body is a JSON object without nested objects.
        while !request.ends_with(b"}") {
            if stream.read_buf(&mut request).await.unwrap_or(0) == 0 {
                return;
            }
        }
        let text = String::from_utf8_lossy(&request).into_owned();
        let firing =
            text.lines().find_map(|line| line.strip_prefix("wharf-firing: ")).expect("the firing header").to_owned();
        *self.calls.lock().entry(firing).or_default() += 1;
        let waiting = self.waiting.fetch_add(1, Ordering::SeqCst) + 1;
        self.most.fetch_max(waiting, Ordering::SeqCst);
        self.responses.acquire().await.expect("open").forget();
        self.waiting.fetch_sub(1, Ordering::SeqCst);
        let code = if self.succeeds.load(Ordering::SeqCst) { "204 No Content" } else { "500 Oh" };
        // The caller may be gone.
        let _ = stream.write_all(format!("HTTP/1.1 {code}\r\ncontent-length: 0\r\n\r\n").as_bytes()).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_webhook_is_retried_until_it_succeeds() {
    let mut node = single().await;
    let counts = node.notify();
    let hook = Hook::new(1_000).await;
    hook.shared.succeeds.store(false, Ordering::SeqCst);
    node.create_alert(v1::Alert { queue: String::new(), webhook: hook.url.clone(), ..alert("dead", died()) })
        .await
        .unwrap();
    node.test("dead").await.unwrap();
    eventually("a call that fails", async || counts.failed() > 0).await;
    // The counter is updated before the failure is committed.
    eventually("its reason", async || {
        let package = node.get(WEBHOOKS, "dead#1").await.unwrap();
        assert_eq!(package.kind, "wharf.alert");
        package.attempts > 0 && package.last_failure.is_some_and(|failure| failure.message.contains("HTTP 500"))
    })
    .await;
    assert_eq!(counts.delivered(), 0);
    hook.shared.succeeds.store(true, Ordering::SeqCst);
    eventually("a successful call", async || counts.delivered() == 1).await;
    eventually("the end", async || node.get(WEBHOOKS, "dead#1").await.unwrap().state() == v1::State::Completed).await;
    // Every retry has the same firing id. It includes a time, because a recreated alert counts from 1 again.
    let calls = hook.shared.calls.lock().clone();
    let is_retried = |(firing, times): (&String, &usize)| firing.starts_with("dead#1@") && *times > 1;
    assert!(calls.len() == 1 && calls.iter().all(is_retried), "{calls:?}");

    // A firing for an unreachable webhook goes to the next alert with the same name.
    let delete = v1::DeleteAlertRequest { name: "dead".into(), if_revision: None };
    let nowhere = |url: &str| v1::Alert { queue: String::new(), webhook: url.into(), ..alert("dead", died()) };
    node.alerts().delete_alert(delete.clone()).await.unwrap();
    node.create_alert(nowhere("http://127.0.0.1:1/?key=secret")).await.unwrap();
    let failed = counts.failed();
    node.test("dead").await.unwrap();
    eventually("the call fails", async || counts.failed() > failed).await;
    node.alerts().delete_alert(delete.clone()).await.unwrap();
    node.create_alert(nowhere(&hook.url)).await.unwrap();
    eventually("the new webhook is called", async || counts.delivered() == 2).await;
    // The notifier closes its session when no alerts or packages remain.
    node.alerts().delete_alert(delete).await.unwrap();
    eventually("the session closes", async || node.raft.view(|machine| machine.summary().sessions) == 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_webhook_calls_are_limited() {
    const LIMIT: usize = limits::NOTIFY_IN_FLIGHT as usize;
    let node = single().await;
    let hook = Hook::new(0).await;
    // Each alert has only a share of the calls.
    for number in 0..2 * LIMIT {
        let name = format!("dead-{number}");
        node.create_alert(v1::Alert { queue: String::new(), webhook: hook.url.clone(), ..alert(&name, died()) })
            .await
            .unwrap();
        node.test(&name).await.unwrap();
    }
    // The calls start together, or the first would time out while the alerts are created.
    let counts = node.notify();
    eventually("the limit is reached", async || hook.shared.waiting.load(Ordering::SeqCst) == LIMIT).await;
    hook.shared.responses.add_permits(1_000);
    eventually("all are delivered", async || counts.delivered() == 2 * LIMIT as u64).await;
    assert_eq!(hook.shared.most.load(Ordering::SeqCst), LIMIT);
    assert_eq!(hook.shared.calls.lock().len(), 2 * LIMIT);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_webhook_that_is_called_while_effects_are_lost_is_called_once() {
    let node = single().await;
    let counts = node.notify();
    let hook = Hook::new(0).await;
    node.create_alert(v1::Alert { queue: String::new(), webhook: hook.url.clone(), ..alert("dead", died()) })
        .await
        .unwrap();
    node.test("dead").await.unwrap();
    eventually("it is called", async || hook.shared.waiting.load(Ordering::SeqCst) == 1).await;
    node.feed.send(Feed::Gap).await.unwrap();
    eventually("dispatch has seen the gap", async || node.feed.capacity() == node.feed.max_capacity()).await;
    hook.shared.responses.add_permits(1_000);
    eventually("it is delivered", async || counts.delivered() == 1).await;
    node.test("dead").await.unwrap();
    eventually("so is the next", async || counts.delivered() == 2).await;
    let calls = hook.shared.calls.lock().clone();
    assert!(calls.len() == 2 && calls.values().all(|times| *times == 1), "{calls:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_alarm_fires_when_raised_and_when_cleared() {
    let mut node = single().await;
    node.create("ops", v1::QueueSettings::default()).await.unwrap();
    node.notify();
    let names = vec!["DISK_FULL".to_owned()];
    node.create_alert(alert("disks", When::NodeAlarm(NodeAlarm { names }))).await.unwrap();
    let used = (1 << 40) - node.raft.status().disk.free_bytes;
    node.disk.set_capacity(Some(used + limits::DISK_RESERVE_BYTES - 1));
    eventually("it is raised", async || node.alert("disks").await.fired == 1).await;
    let got = node.payload_of("ops", "disks#1").await;
    assert_eq!((&got["state"], &got["id"]), (&"raised".into(), &"DISK_FULL".into()), "{got}");
    assert!(got["detail"].as_str().unwrap().contains("node 1"), "{got}");
    assert!(node.alert("disks").await.raised);
    node.disk.set_capacity(None);
    eventually("it is cleared", async || node.alert("disks").await.fired == 2).await;
    assert_eq!(node.payload_of("ops", "disks#2").await["state"], "cleared");
}
