//! Queue validation rules over gRPC: every way of submitting reports the field and the rule that was violated.

use tonic::Code;
use tonic_types::StatusExt;
use wharf_base::proto::v1::job_service_client::JobServiceClient;
use wharf_base::proto::v1::route::Pattern;
use wharf_base::proto::v1::route_service_client::RouteServiceClient;
use wharf_base::proto::v1::workflow_service_client::WorkflowServiceClient;
use wharf_base::types::limits;
use wharf_machine::version;

use super::*;
use crate::api::errors::reason;

const SCHEMA: &str = r#"{"type": "object", "required": ["price"], "properties": {"price": {"type": "number"}}}"#;
const GOOD: &str = r#"{"price": 1}"#;

fn rules(schema: &str, kinds: &[&str], labels: &[&str]) -> v1::QueueSettings {
    let names = |all: &[&str]| Some(v1::Names { names: all.iter().map(|name| (*name).to_owned()).collect() });
    v1::QueueSettings {
        payload_schema: Some(schema.to_owned()),
        allowed_kinds: names(kinds),
        required_labels: names(labels),
        ..Default::default()
    }
}

/// A node with the queues `free`, without rules, and `strict`, with a schema.
async fn strict() -> Node {
    let mut node = single().await;
    node.create("free", v1::QueueSettings::default()).await.unwrap();
    node.create("strict", rules(SCHEMA, &[], &[])).await.unwrap();
    node
}

fn with(queue: &str, id: &str, payload: &str) -> v1::NewPackage {
    v1::NewPackage { payload: payload.to_owned().into(), ..package(queue, id) }
}

fn status_of(error: Option<tonic_types::pb::Status>) -> Status {
    crate::api::errors::of_message(error.expect("refused"))
}

#[track_caller]
fn invalid(status: &Status, wanted: &[(&str, &str)]) {
    let got = (status.code(), reason(status));
    assert_eq!(got, (Code::InvalidArgument, Some("VALIDATION_FAILED".into())), "{}", status.message());
    broken(status, wanted);
}

#[track_caller]
fn broken(status: &Status, wanted: &[(&str, &str)]) {
    let bad = status.get_details_bad_request().expect("a bad request").field_violations;
    assert_eq!(bad.len(), wanted.len(), "{bad:?}");
    for (violation, (field, problem)) in bad.iter().zip(wanted) {
        assert_eq!(violation.field, *field);
        assert!(violation.description.contains(problem), "{}", violation.description);
    }
}

fn refused(node: &Node) -> Vec<(String, &'static str, u64)> {
    let each = node.raft.status().metrics.refused.into_iter();
    each.map(|refused| (refused.queue, refused.rule, refused.packages)).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refused_submit_names_field_and_rule() {
    let mut node = strict().await;
    let packages = vec![
        with("strict", "a", GOOD),
        with("strict", "b", r#"{"price": "1"}"#),
        with("free", "c", "no JSON"),
        with("strict", "d", "no JSON"),
    ];
    let results = node.submit(packages.clone()).await.unwrap();
    assert!(results[0].error.is_none() && results[2].error.is_none());
    let status = status_of(results[1].error.clone());
    invalid(
        &status,
        &[("packages[1].payload", "`/price`: expected number, got string (schema rule `/properties/price/type`)")],
    );
    let info = status.get_details_error_info().unwrap();
    assert_eq!((info.metadata["queue"].as_str(), info.metadata["rules"].as_str()), ("strict", "schema"));
    invalid(&status_of(results[3].error.clone()), &[("packages[3].payload", "must be JSON")]);
    assert_eq!(node.get("strict", "b").await.unwrap_err().code(), Code::NotFound);
    assert_eq!(refused(&node), [("strict".to_owned(), "schema", 2)]);

    // A request with only this package.
    let results = node.submit(vec![with("strict", "e", "{}")]).await.unwrap();
    invalid(&status_of(results[0].error.clone()), &[("packages[0].payload", "missing required property `price`")]);

    // One violation fails an atomic request.
    let atomic = v1::SubmitRequest { packages: vec![with("free", "x", "x"), with("strict", "y", "[]")], atomic: true };
    let status = node.packages.submit(atomic).await.unwrap_err();
    invalid(&status, &[("packages[1].payload", "expected object, got array")]);
    assert!(status.message().starts_with("package 1 of the atomic request"), "{}", status.message());
    assert_eq!(node.get("free", "x").await.unwrap_err().code(), Code::NotFound);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kind_content_type_and_label_errors_use_the_request_index() {
    let mut node = single().await;
    let settings = v1::QueueSettings {
        allowed_content_types: Some(v1::Names { names: vec!["application/json".into()] }),
        ..rules("", &["order", "refund"], &["user"])
    };
    let queue = node.create("strict", settings.clone()).await.unwrap();
    let shown = queue.settings.unwrap();
    assert_eq!((shown.payload_schema, shown.allowed_kinds), (None, settings.allowed_kinds.clone()));

    // The first package is not proposed, so the command's indexes differ from the request's.
    let packages = vec![package("no queue", "x"), package("strict", "a")];
    let results = node.submit(packages).await.unwrap();
    let status = status_of(results[1].error.clone());
    invalid(
        &status,
        &[
            ("packages[1].kind", "must be one of `order`, `refund`"),
            ("packages[1].content_type", "must be one of `application/json`"),
            ("packages[1].labels", "must have `user`"),
        ],
    );
    let violations = status.get_details_bad_request().unwrap().field_violations;
    let rules: Vec<&str> = violations.iter().map(|violation| violation.reason.as_str()).collect();
    assert_eq!(rules, ["KIND", "CONTENT_TYPE", "LABEL"]);
    let counts =
        [("strict".to_owned(), "kind", 1), ("strict".to_owned(), "content_type", 1), ("strict".to_owned(), "label", 1)];
    assert_eq!(refused(&node), counts);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_duplicate_is_accepted_after_the_schema_has_changed() {
    let mut node = strict().await;
    assert!(node.submit(vec![with("strict", "a", GOOD)]).await.unwrap()[0].error.is_none());
    let update = |settings, paths: &[&str]| v1::UpdateQueueRequest {
        queue: Some(v1::Queue { name: "strict".into(), settings: Some(settings), ..Default::default() }),
        update_mask: Some(prost_types::FieldMask { paths: paths.iter().map(|path| (*path).to_owned()).collect() }),
        if_revision: None,
    };
    let never = v1::QueueSettings { payload_schema: Some("false".into()), ..Default::default() };
    node.queues.update_queue(update(never, &["payload_schema"])).await.unwrap();
    let results = node.submit(vec![with("strict", "a", GOOD), with("strict", "b", GOOD)]).await.unwrap();
    assert!(results[0].duplicate && results[0].error.is_none());
    invalid(&status_of(results[1].error.clone()), &[("packages[1].payload", "is not allowed")]);
    // A masked field without a value clears the schema.
    node.queues.update_queue(update(v1::QueueSettings::default(), &["settings.payload_schema"])).await.unwrap();
    assert!(node.submit(vec![with("strict", "b", "no JSON")]).await.unwrap()[0].error.is_none());
    assert!(!node.raft.knows_schemas());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_invalid_schema_is_refused_when_it_is_set() {
    let mut node = strict().await;
    let outside = r#"{"$ref": "https://example.org/order.json"}"#;
    let status = node.create("bad", rules(outside, &[], &[])).await.unwrap_err();
    assert_eq!((status.code(), reason(&status).as_deref()), (Code::InvalidArgument, Some("BAD_FIELD")));
    broken(&status, &[("settings.payload_schema", "is an external reference")]);
    let large = " ".repeat(limits::MAX_SCHEMA_BYTES) + "true";
    broken(
        &node.create("bad", rules(&large, &[], &[])).await.unwrap_err(),
        &[("settings.payload_schema", "the limit is 65536")],
    );
    let wrong = v1::QueueSettings { payload_schema: Some(r#"{"type": 1}"#.into()), ..Default::default() };
    let update = v1::UpdateQueueRequest {
        queue: Some(v1::Queue { name: "strict".into(), settings: Some(wrong), ..Default::default() }),
        ..Default::default()
    };
    let status = node.queues.update_queue(update).await.unwrap_err();
    broken(&status, &[("queue.settings.payload_schema", "`/type`: must be")]);
    // The previous schema still applies.
    let results = node.submit(vec![with("strict", "a", "{}")]).await.unwrap();
    invalid(&status_of(results[0].error.clone()), &[("packages[0].payload", "missing required property `price`")]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn streams_and_calls_are_validated_alike() {
    let mut node = strict().await;
    let asked = |seq, packages, atomic| v1::SubmitStreamRequest { seq, packages, atomic };
    let requests = vec![
        asked(1, vec![with("strict", "a", "{}"), with("strict", "b", GOOD)], false),
        asked(2, vec![with("strict", "c", GOOD), with("strict", "d", "{}")], true),
        asked(3, vec![with("strict", "e", "{}")], false),
    ];
    let mut responses = node.packages.submit_stream(tokio_stream::iter(requests)).await.unwrap().into_inner();
    let mut by_seq = std::collections::BTreeMap::new();
    while let Some(response) = timeout(WAIT, responses.message()).await.expect("in time").unwrap() {
        by_seq.insert(response.seq, response.results);
    }
    invalid(&status_of(by_seq[&1][0].error.clone()), &[("packages[0].payload", "missing required property `price`")]);
    assert!(by_seq[&1][1].error.is_none());
    for result in &by_seq[&2] {
        invalid(&status_of(result.error.clone()), &[("packages[1].payload", "missing required property `price`")]);
    }
    invalid(&status_of(by_seq[&3][0].error.clone()), &[("packages[0].payload", "missing required property `price`")]);
    assert_eq!(node.get("strict", "c").await.unwrap_err().code(), Code::NotFound);

    let call = v1::CallPackageRequest { package: Some(with("strict", "f", "[]")), ..Default::default() };
    let status = node.packages.call_package(call).await.unwrap_err();
    invalid(&status, &[("package.payload", "expected object")]);
    assert!(status.message().contains("`package.payload`: expected object"), "{}", status.message());
    let info = status.get_details_error_info().unwrap();
    assert_eq!((info.metadata["queue"].as_str(), info.metadata["rules"].as_str()), ("strict", "schema"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_publish_must_satisfy_every_destination_schema() {
    let mut node = strict().await;
    let mut routes = RouteServiceClient::new(node.channel.clone());
    for queue in ["free", "strict"] {
        let pattern = Some(Pattern::Glob("news.>".into()));
        let route = v1::Route { name: queue.into(), queue: queue.into(), pattern, ..Default::default() };
        routes.create_route(v1::CreateRouteRequest { route: Some(route) }).await.unwrap();
    }
    let publish = |id: &str, payload: &str| v1::PublishRequest {
        subject: "news.today".into(),
        package: Some(with("", id, payload)),
        ..Default::default()
    };
    let status = routes.publish(publish("a", "{}")).await.unwrap_err();
    invalid(&status, &[("package.payload", "missing required property `price`")]);
    assert!(status.message().starts_with("nothing was published because of queue `strict`"), "{}", status.message());
    assert_eq!(node.get("free", "a").await.unwrap_err().code(), Code::NotFound);
    assert_eq!(routes.publish(publish("b", GOOD)).await.unwrap().into_inner().results.len(), 2);
    assert_eq!(refused(&node), [("strict".to_owned(), "schema", 1)]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_child_that_breaks_the_schema_refuses_its_completion() {
    let mut node = strict().await;
    node.submit(vec![package("free", "parent")]).await.unwrap();
    let mut worker = node.worker(hello("w", "free")).await;
    worker.welcome().await;
    let fence = worker.delivered().await[0].fence;
    let completion = |payload: &str| v1::Completion {
        queue: "free".into(),
        id: "parent".into(),
        fence,
        children: vec![with("strict", "x", GOOD), with("strict", "y", payload)],
        ..Default::default()
    };
    worker.send(WorkerRequest::Done(v1::Done { completions: vec![completion("{}")] })).await;
    let status = status_of(worker.settled().await.remove(0).status);
    assert_eq!((status.code(), reason(&status).as_deref()), (Code::FailedPrecondition, Some("CHILD_REJECTED")));
    broken(&status, &[("done.completions[0].children[1].payload", "missing required property `price`")]);

    // The unary RPC behaves the same. The lease remains, so the worker can retry with valid children.
    let mut client = WorkerServiceClient::new(node.channel.clone());
    let by_call = |payload| v1::CompletePackageRequest { completion: Some(completion(payload)) };
    let status = client.complete_package(by_call("[]")).await.unwrap_err();
    assert_eq!(reason(&status).as_deref(), Some("CHILD_REJECTED"));
    broken(&status, &[("completion.children[1].payload", "expected object")]);
    assert_eq!(node.get("strict", "x").await.unwrap_err().code(), Code::NotFound);
    client.complete_package(by_call(GOOD)).await.unwrap();
    assert_eq!(node.get("strict", "y").await.unwrap().state(), v1::State::Ready);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn errors_of_a_replacement_or_a_start_name_that_field() {
    let mut node = nodes_of_version(1, 1, version::CURRENT).await.remove(0);
    eventually("the current version", async || node.raft.has_version(version::CURRENT)).await;
    node.create("free", v1::QueueSettings::default()).await.unwrap();
    node.create("strict", rules(SCHEMA, &[], &[])).await.unwrap();
    node.create("orders", rules("", &["order"], &[])).await.unwrap();
    node.submit(vec![package("free", "old")]).await.unwrap();
    // Refused by the conversion, the schema and the state machine.
    let refused =
        [(package("no queue", "a"), "queue"), (with("strict", "a", "{}"), "payload"), (package("orders", "a"), "kind")];
    for (new, field) in refused {
        let (queue, id, replacement) = ("free".into(), "old".into(), Some(new.clone()));
        let request = v1::ReplacePackageRequest { queue, id, replacement, ..Default::default() };
        let status = JobServiceClient::new(node.channel.clone()).replace_package(request).await.unwrap_err();
        broken(&status, &[(&format!("replacement.{field}"), "")]);

        let request = v1::SendMessageRequest { start: Some(new), name: "go".into(), ..Default::default() };
        let status = WorkflowServiceClient::new(node.channel.clone()).send_message(request).await.unwrap_err();
        broken(&status, &[(&format!("start.{field}"), "")]);
    }
    assert_eq!(node.get("free", "old").await.unwrap().state(), v1::State::Ready);
}

/// Requests beyond `MAX_CONCURRENT_SCHEMA_CHECKS` wait for their turn.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_or_large_payloads_are_checked_on_blocking_threads() {
    let mut node = strict().await;
    let large = format!(r#"{{"price": 1, "note": "{}"}}"#, "x".repeat(limits::SCHEMA_INLINE_BYTES));
    let bad = large.replace("1,", "true,");
    assert!(node.submit(vec![with("strict", "large", &large)]).await.unwrap()[0].error.is_none());
    invalid(
        &status_of(node.submit(vec![with("strict", "bad", &bad)]).await.unwrap().remove(0).error),
        &[("packages[0].payload", "expected number, got boolean")],
    );
    let many = |from: usize| -> Vec<_> {
        (0..limits::SCHEMA_INLINE_PACKAGES * 4)
            .map(|n| with("strict", &format!("p{from}.{n}"), if n % 2 == 0 { GOOD } else { "{}" }))
            .collect()
    };
    let calls = (0..limits::MAX_CONCURRENT_SCHEMA_CHECKS * 3).map(|from| {
        let mut packages = node.packages.clone();
        let request = v1::SubmitRequest { packages: many(from), atomic: false };
        async move { packages.submit(request).await.unwrap().into_inner().results }
    });
    for results in futures::future::join_all(calls).await {
        let refused: Vec<bool> = results.iter().map(|result| result.error.is_some()).collect();
        let wanted: Vec<bool> = (0..refused.len()).map(|n| n % 2 == 1).collect();
        assert_eq!(refused, wanted);
    }
}
