//! Indirect access, filtered responses, and credentials that change while they are in use.

use tonic::Code;
use wharf_base::proto::Unary;
use wharf_base::proto::codec::Raw;
use wharf_machine::version;

use super::*;
use crate::api::{convert, errors};

pub const ADMIN: &str = "the-first-admin-token";

pub fn authorized<T>(message: T, token: &str) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("authorization", format!("Bearer {token}").parse().unwrap());
    request
}

pub async fn call<Q: Unary>(node: &Node, token: &str, request: Q) -> Result<Q::Response, Status> {
    let mut grpc = tonic::client::Grpc::new(node.channel.clone());
    grpc.ready().await.expect("a connection");
    let message = Bytes::from(request.encode_to_vec());
    let mut request = if token.is_empty() { Request::new(message) } else { authorized(message, token) };
    // Without one, the node would end a large change at its default deadline.
    request.set_timeout(Duration::from_secs(300));
    let response = grpc.unary(request, Q::PATH.parse().unwrap(), Raw).await?;
    Ok(prost::Message::decode(response.into_inner()).expect("a response"))
}

#[track_caller]
fn assert_denied<T: std::fmt::Debug>(result: Result<T, Status>, needs: &str) {
    let status = result.expect_err(needs);
    assert!(status.message().contains("permission denied") && status.message().contains(needs), "{needs}: {status}");
}

/// A cluster with authentication. Its leader is first.
pub struct Secured(Vec<Node>);

impl Secured {
    pub async fn start(size: usize) -> Self {
        let mut nodes = nodes_of_version(size, size, version::CURRENT).await;
        let is_current = |node: &Node| node.raft.view(wharf_machine::Machine::version) == version::CURRENT;
        eventually("the current machine version", async || nodes.iter().all(is_current)).await;
        nodes.sort_by_key(|node| node.raft.standing().borrow().leading.is_none());
        call(&nodes[0], "", v1::EnableAuthRequest { token: ADMIN.into() }).await.expect("enabled");
        Self(nodes)
    }

    pub fn leader(&self) -> &Node {
        &self.0[0]
    }

    pub fn follower(&self) -> &Node {
        self.0.last().expect("a node")
    }

    /// Calls through a follower, if there is one.
    pub async fn call<Q: Unary>(&self, token: &str, request: Q) -> Result<Q::Response, Status> {
        call(self.follower(), token, request).await
    }

    pub async fn token(&self, name: &str, allow: &[impl AsRef<str>]) -> String {
        let allow = allow.iter().map(|one| one.as_ref().to_owned()).collect();
        let request = v1::CreateTokenRequest { name: name.into(), allow, ..Default::default() };
        call(self.leader(), ADMIN, request).await.expect("created").token
    }

    pub async fn queues(&self, names: &[&str]) {
        for name in names {
            self.call(ADMIN, v1::CreateQueueRequest { legacy_defaults: false, name: (*name).into(), settings: None })
                .await
                .expect("created");
        }
    }

    pub async fn submit(&self, token: &str, packages: Vec<v1::NewPackage>) -> Result<Vec<Code>, Status> {
        let results = self.call(token, v1::SubmitRequest { packages, atomic: false }).await?.results;
        Ok(results.iter().map(|result| result.error.as_ref().map_or(Code::Ok, |error| error.code.into())).collect())
    }

    pub(super) async fn worker(&self, token: &str, hello: v1::Hello) -> Worker {
        let (requests, outbound) = mpsc::channel(64);
        let mut client = WorkerServiceClient::new(self.follower().channel.clone());
        let responses =
            client.work(authorized(ReceiverStream::new(outbound), token)).await.expect("a stream").into_inner();
        let mut worker = Worker { requests, responses, received: 0, passed: Vec::new() };
        worker.send(WorkerRequest::Hello(hello)).await;
        worker
    }

    async fn watch(&self, token: &str) -> Streaming<v1::WatchResponse> {
        let request = authorized(v1::WatchRequest::default(), token);
        self.follower().packages.clone().watch(request).await.expect("a stream").into_inner()
    }
}

async fn end_of<T>(mut stream: Streaming<T>) -> String {
    loop {
        if let Err(status) = timeout(WAIT, stream.message()).await.expect("an end") {
            return errors::reason(&status).expect("a reason");
        }
    }
}

#[tokio::test]
async fn packages_reach_only_permitted_destinations() {
    let cluster = Secured::start(1).await;
    cluster.queues(&["a/in", "secret"]).await;
    let token = &cluster.token("a", &["submit,work:a/*", "publish:a.>"]).await;
    let good = |id| package("a/in", id);
    let mixed = cluster.submit(token, vec![good("1"), package("default/secret", "2")]).await.unwrap();
    assert_eq!(mixed, [Code::Ok, Code::PermissionDenied]);
    let atomic = v1::SubmitRequest { packages: vec![good("3"), package("secret", "3")], atomic: true };
    assert_denied(cluster.call(token, atomic).await, "submit:secret");
    for (package, needs) in [
        (v1::NewPackage { reply_to: "secret".into(), ..good("4") }, "submit:secret"),
        (v1::NewPackage { forward_to: "secret".into(), ..good("4") }, "submit:secret"),
        (v1::NewPackage { forward_to: "b.c".into(), ..good("4") }, "publish:b.c"),
    ] {
        assert_denied(cluster.submit(token, vec![package]).await, needs);
    }
    let publish = v1::PublishRequest { subject: "a.b".into(), queues: vec!["secret".into()], ..Default::default() };
    assert_denied(cluster.call(token, publish).await, "submit:secret");

    let settings = Some(v1::ClusterSettings { auto_create_queues: Some(true), ..Default::default() });
    cluster.call(ADMIN, v1::SetClusterRequest { settings }).await.unwrap();
    assert_denied(cluster.submit(token, vec![package("a/new", "5")]).await, "manage:a/new");

    let mut worker = cluster.worker(token, hello("s", "a/in")).await;
    let fence = worker.delivered().await[0].fence;
    let children = vec![package("secret", "child")];
    let completion = v1::Completion { queue: "a/in".into(), id: "1".into(), fence, children, ..Default::default() };
    worker.send(WorkerRequest::Done(v1::Done { completions: vec![completion.clone()] })).await;
    assert!(worker.settled().await[0].status.as_ref().unwrap().message.contains("submit:secret"));
    assert_denied(
        cluster.call(token, v1::CompletePackageRequest { completion: Some(completion) }).await,
        "submit:secret",
    );
    let secret = cluster.call(ADMIN, v1::GetQueueRequest { name: "secret".into(), stale_ok: false }).await.unwrap();
    assert_eq!(secret.queue.unwrap().stats.unwrap().ready, 0);
}

#[tokio::test]
async fn a_manager_cannot_configure_a_way_to_other_queues_or_payloads() {
    let cluster = Secured::start(1).await;
    cluster.queues(&["a/in", "a/dead", "a/mine", "secret"]).await;
    let token = &cluster.token("a", &["manage:a/*", "work:a/mine", "subscribe:a.>"]).await;
    let dead_letters = |to: &str| Some(v1::QueueSettings { dead_letter_queue: to.into(), ..Default::default() });
    let create = |name: &str, to| v1::CreateQueueRequest {
        legacy_defaults: false,
        name: name.into(),
        settings: dead_letters(to),
    };
    assert_denied(cluster.call(token, create("a/x", "secret")).await, "submit:secret");
    assert_denied(cluster.call(token, create("a/x", "a/mine")).await, "read-payload:a/x");
    assert_denied(cluster.call(token, create("", "")).await, "manage:private/*");
    let redrive = |to: &str| v1::RedriveQueueRequest { from: "a/dead".into(), to: to.into(), max: 0 };
    cluster.call(token, redrive("")).await.unwrap();
    cluster.call(ADMIN, create("b", "a/dead")).await.unwrap();
    assert_denied(cluster.call(token, redrive("")).await, "every queue that uses this dead-letter queue");
    assert_denied(cluster.call(token, redrive("a/mine")).await, "read-payload:a/dead");

    use v1::route::Pattern::{Glob, Regex};
    let route = |queue: &str, pattern| v1::Route {
        name: "a/r".into(),
        queue: queue.into(),
        pattern: Some(pattern),
        ..Default::default()
    };
    for (route, needs) in [
        (route("secret", Glob("a.>".into())), "submit:secret"),
        (route("a/in", Glob("*.b".into())), "subscribe:*.b"),
        (route("a/in", Regex("^a".into())), "subscribe:>"),
    ] {
        assert_denied(cluster.call(token, v1::CreateRouteRequest { route: Some(route.clone()) }).await, needs);
        let topology = Some(v1::Topology { routes: vec![route], ..Default::default() });
        assert_denied(cluster.call(token, v1::ApplyTopologyRequest { topology, ..Default::default() }).await, needs);
    }
    assert_denied(
        cluster.call(token, v1::ApplyTopologyRequest { prune: true, ..Default::default() }).await,
        "manage:*",
    );
    let when = Some(v1::alert::When::PackageDied(Default::default()));
    let alert = Some(v1::Alert { name: "a/all".into(), queue: "a/in".into(), when, ..Default::default() });
    assert_denied(cluster.call(token, v1::CreateAlertRequest { alert }).await, "read:*");
}

#[tokio::test]
async fn a_session_and_its_leases_belong_to_one_principal() {
    let cluster = Secured::start(1).await;
    cluster.queues(&["q"]).await;
    let (owner, other) = (&cluster.token("owner", &["work:q"]).await, &cluster.token("other", &["work:q"]).await);
    cluster.submit(ADMIN, vec![package("q", "p")]).await.unwrap();
    let mut worker = cluster.worker(owner, hello("s", "q")).await;
    let fence = worker.delivered().await[0].fence;

    assert_eq!(cluster.worker(other, hello("s", "q")).await.refused().await.code(), Code::PermissionDenied);
    let lease =
        v1::LeasePackagesRequest { session: "s".into(), queues: vec!["q".into()], max: 1, ..Default::default() };
    assert_denied(cluster.call(other, lease).await, "own the worker session");
    let release =
        |fence| v1::ReleasePackageRequest { held: Some(v1::Held { queue: "default/q".into(), id: "p".into(), fence }) };
    assert_denied(cluster.call(other, release(fence)).await, "own the worker session");
    let mut thief = cluster.worker(other, hello("t", "q")).await;
    thief.done("q", "p", fence).await;
    assert!(thief.settled().await[0].status.is_some());

    worker.done("q", "p", fence).await;
    assert_eq!(worker.settled().await[0].status, None);
}

#[tokio::test]
async fn responses_show_only_what_the_caller_may_read() {
    let cluster = Secured::start(1).await;
    cluster.queues(&["a", "b", "c", "d", "e"]).await;
    let token = &cluster.token("reader", &["read:b", "read:e", "read-attribute:open/*"]).await;
    let page = |page_token| v1::ListQueuesRequest { page_size: 1, page_token, ..Default::default() };
    let first = cluster.call(token, page(String::new())).await.unwrap();
    let second = cluster.call(token, page(first.next_page_token)).await.unwrap();
    assert_eq!([&first.queues[0].name, &second.queues[0].name, &second.next_page_token], ["b", "e", ""]);

    let mut watch = cluster.watch(token).await;
    cluster.submit(ADMIN, vec![package("a", "p"), package("b", "p")]).await.unwrap();
    let mut worker = cluster.worker(ADMIN, v1::Hello { queues: vec!["a".into(), "b".into()], ..hello("s", "") }).await;
    let leases = worker.delivered().await;
    let mut of_b = leases.into_iter().find(|delivery| delivery.package.as_ref().unwrap().queue == "b");
    while of_b.is_none() {
        of_b = worker.delivered().await.pop();
    }
    worker.done("b", "p", of_b.unwrap().fence).await;
    let (queue, id) = ("b".to_owned(), "p".to_owned());
    let waited = cluster.call(token, v1::WaitPackageRequest { queue: queue.clone(), id: id.clone() }).await.unwrap();
    let get = v1::GetPackageRequest { queue: queue.clone(), id, with_payload: true, stale_ok: false };
    assert_eq!(cluster.call(ADMIN, get.clone()).await.unwrap().package.unwrap().result, "result");
    let mut seen: Vec<_> =
        [waited.package, cluster.call(token, get).await.unwrap().package].into_iter().flatten().collect();
    seen.extend(cluster.call(token, v1::ListPackagesRequest { queue, ..Default::default() }).await.unwrap().packages);
    loop {
        if let Some(v1::watch_response::Update::Event(event)) = watch.message().await.unwrap().unwrap().update {
            seen.extend(event.package);
            if seen.last().unwrap().state() == v1::State::Completed {
                break;
            }
        }
    }
    assert!(
        seen.iter().all(|one| one.queue == "b" && one.redacted && one.payload.is_empty() && one.result.is_empty()),
        "{seen:?}"
    );
    assert_eq!(cluster.call(token, v1::ListWorkersRequest::default()).await.unwrap().workers[0].queues, ["b"]);

    for name in ["hidden", "open/x"] {
        cluster.call(ADMIN, v1::SetAttributeRequest { name: name.into(), ..Default::default() }).await.unwrap();
    }
    let listed = cluster.call(token, v1::ListAttributesRequest::default()).await.unwrap().attributes;
    assert_eq!(listed.iter().map(|attribute| &attribute.name).collect::<Vec<_>>(), ["open/x"]);
}

#[tokio::test]
async fn webhook_secrets_are_redacted_and_stay_with_their_url() {
    let cluster = Secured::start(1).await;
    let create = async |alert: v1::Alert| cluster.call(ADMIN, v1::CreateAlertRequest { alert: Some(alert) }).await;
    let alert = v1::Alert {
        name: "hook".into(),
        when: Some(v1::alert::When::PackageDied(Default::default())),
        webhook: "http://127.0.0.1:1/s3cret".into(),
        webhook_headers: [("x-key".into(), "s3cret".into())].into(),
        webhook_secret: "s3cret-s3cret-s3cret".into(),
        ..Default::default()
    };
    let created = create(alert.clone()).await.unwrap();
    let listed = cluster.call(ADMIN, v1::ListAlertsRequest::default()).await.unwrap().alerts.remove(0);
    assert!(!format!("{created:?} {listed:?}").contains("s3cret"));
    create(listed.clone()).await.expect("it stands for the same definition");
    let too_many = (0..=limits::MAX_WEBHOOK_HEADERS).map(|n| (format!("x{n}"), String::new())).collect();
    for bad in [
        v1::Alert { webhook: "http://127.0.0.1:2/".into(), ..listed },
        v1::Alert { webhook_headers: [("x".into(), "s3cret\r\ny: z".into())].into(), ..alert.clone() },
        v1::Alert { webhook_headers: too_many, ..alert },
    ] {
        let status = create(bad).await.unwrap_err();
        assert!(status.code() == Code::InvalidArgument && !status.message().contains("s3cret"), "{status}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn streams_end_when_their_credential_does() {
    let cluster = Secured::start(3).await;
    cluster.queues(&["q"]).await;
    let whoami = async |token: &str| cluster.call(token, v1::GetAuthRequest {}).await.map(|auth| auth.principal);
    let old = &cluster.token("w", &["work,read:q"]).await;
    let rotate = |overlap_ms: Option<u64>| v1::RotateTokenRequest {
        name: "w".into(),
        overlap: overlap_ms.map(convert::duration),
        expires: None,
    };
    let rotated = cluster.call(ADMIN, rotate(None)).await.unwrap();
    let (created, until) =
        rotated.principal.map(|w| (w.create_time.unwrap(), w.previous_expire_time.unwrap())).unwrap();
    assert!((until.seconds - created.seconds) as u64 >= limits::TOKEN_OVERLAP_MS / 1_000);
    assert_eq!((whoami(old).await.unwrap(), whoami(&rotated.token).await.unwrap()), ("w".into(), "w".into()));

    let watch = cluster.watch(&rotated.token).await;
    let token = &cluster.call(ADMIN, rotate(Some(0))).await.unwrap().token;
    assert_eq!(end_of(watch).await, "CREDENTIALS_CHANGED");
    assert_eq!(whoami(old).await.unwrap_err().code(), Code::Unauthenticated);

    let (watch, mut worker) = (cluster.watch(token).await, cluster.worker(token, hello("s", "q")).await);
    worker.welcome().await;
    let wait = cluster.call(token, v1::WaitQueueRequest { name: "q".into() });
    let (waited, revoked) = tokio::join!(wait, cluster.call(ADMIN, v1::RevokeTokenRequest { name: "w".into() }));
    assert_eq!((waited.unwrap_err().code(), revoked.is_ok()), (Code::Unauthenticated, true));
    assert_eq!([end_of(watch).await, end_of(worker.responses).await], ["UNAUTHENTICATED"; 2]);

    let permit = |allow: &[&str]| v1::SetPermissionsRequest {
        name: "anonymous".into(),
        allow: allow.iter().map(|one| (*one).into()).collect(),
    };
    cluster.call(ADMIN, permit(&["read:q"])).await.unwrap();
    assert_eq!((whoami("").await.unwrap(), whoami(old).await.is_err()), ("anonymous".into(), true));
    let watch = cluster.follower().packages.clone().watch(v1::WatchRequest::default()).await.unwrap().into_inner();
    cluster.call(ADMIN, permit(&[])).await.unwrap();
    assert_eq!(end_of(watch).await, "UNAUTHENTICATED");

    let expires = Some(convert::duration(3_000));
    let brief =
        v1::CreateTokenRequest { name: "brief".into(), allow: vec!["read:q".into()], expires, certificate_only: false };
    let token = cluster.call(ADMIN, brief).await.unwrap().token;
    let brief = authorized(v1::WatchRequest::default(), &token);
    // On a stalled machine it may have expired already.
    let reason = match cluster.follower().packages.clone().watch(brief).await {
        Ok(watch) => end_of(watch.into_inner()).await,
        Err(status) => errors::reason(&status).unwrap(),
    };
    assert_eq!(reason, "TOKEN_EXPIRED");

    // A late rotation is a renewal, for which workers wait. One without an overlap revokes the token.
    for (overlap_ms, expected) in [(60_000, "TOKEN_EXPIRED"), (0, "UNAUTHENTICATED")] {
        let overlap = Some(convert::duration(overlap_ms));
        cluster.call(ADMIN, v1::RotateTokenRequest { name: "brief".into(), overlap, expires: None }).await.unwrap();
        let refusal = cluster.call(&token, v1::ListQueuesRequest::default()).await.unwrap_err();
        assert_eq!(errors::reason(&refusal).unwrap(), expected);
    }
}

#[tokio::test]
async fn a_call_right_after_the_cluster_formed_waits_for_the_machine_version() {
    let nodes = nodes_of_version(3, 3, version::CURRENT).await;
    let request = v1::CreateTokenRequest { name: "first".into(), allow: vec!["read:q".into()], ..Default::default() };
    call(&nodes[0], "", request).await.expect("the version was awaited");
}

#[tokio::test]
async fn enabling_authentication_checks_its_token() {
    let node = single().await;
    let enable = async |token: &str| call(&node, "", v1::EnableAuthRequest { token: token.into() }).await.unwrap_err();
    assert_eq!(enable(&ADMIN[..*limits::TOKEN_BYTES.start() - 1]).await.code(), Code::InvalidArgument);
    let service = "s".repeat(limits::MAX_PUBLIC_REQUEST_BYTES);
    let mut health = tonic_health::pb::health_client::HealthClient::new(node.channel.clone());
    assert_eq!(
        health.check(tonic_health::pb::HealthCheckRequest { service }).await.unwrap_err().code(),
        Code::OutOfRange
    );
}
