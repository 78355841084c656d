//! Input that is well formed but cannot do what was meant is rejected on every path.

use prost_types::Timestamp;
use tonic::Code;
use tonic_types::StatusExt;
use wharf_base::proto::v1::alert::{NodeAlarm, When};
use wharf_base::proto::v1::alert_service_client::AlertServiceClient;
use wharf_base::proto::v1::new_package::{Expiry, Schedule};
use wharf_base::proto::v1::route::Pattern;
use wharf_base::types::alarms;

use super::*;
use crate::api::errors;

/// 10,000 years.
const FOREVER: prost_types::Duration = prost_types::Duration { seconds: 315_576_000_000, nanos: 0 };
const YEAR_10000: Timestamp = Timestamp { seconds: 253_402_300_800, nanos: 0 };
const OUT_OF_RANGE: &str = "is out of range";

#[track_caller]
fn assert_bad(status: Status, field: &str, problem: &str) {
    assert_eq!((status.code(), errors::reason(&status).as_deref()), (Code::InvalidArgument, Some("BAD_FIELD")));
    let violations = status.get_details_bad_request().expect("a bad request").field_violations;
    assert_eq!(violations.iter().map(|violation| &violation.field).collect::<Vec<_>>(), [field]);
    assert!(violations[0].description.contains(problem), "{}", violations[0].description);
}

fn route(name: &str, pattern: Pattern) -> v1::Route {
    v1::Route { name: name.into(), queue: "jobs".into(), pattern: Some(pattern), ..Default::default() }
}

fn apply(routes: Vec<v1::Route>, alerts: Vec<v1::Alert>) -> v1::ApplyTopologyRequest {
    v1::ApplyTopologyRequest {
        topology: Some(v1::Topology { routes, alerts, ..Default::default() }),
        ..Default::default()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_amqp_wildcard_is_rejected_in_globs_only() {
    const PROBLEM: &str = "`#` is not a wildcard; use `>`";
    let mut node = with_queue().await;
    for glob in ["#", "shop.#", "#.eu", "shop.#.eu"] {
        let route = route("r", Pattern::Glob(glob.into()));
        let created = node.routes.create_route(v1::CreateRouteRequest { route: Some(route.clone()) }).await;
        assert_bad(created.unwrap_err(), "route.glob", PROBLEM);
        let applied = node.topology.apply_topology(apply(vec![route], vec![])).await;
        assert_bad(applied.unwrap_err(), "topology.routes[0].glob", PROBLEM);
        let pattern = Some(v1::subscribe_request::Pattern::Glob(glob.into()));
        let subscribed = node.routes.subscribe(v1::SubscribeRequest { pattern, ..Default::default() }).await;
        assert_bad(subscribed.map(drop).unwrap_err(), "glob", PROBLEM);
    }
    let literal = vec![
        route("exact", Pattern::Exact("shop.#".into())),
        route("regex", Pattern::Regex("shop.#".into())),
        route("glob", Pattern::Glob("lang.c#.*".into())),
    ];
    let applied = node.topology.apply_topology(apply(literal, vec![])).await.unwrap();
    assert_eq!(applied.into_inner().differences.len(), 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unknown_alarm_is_rejected_with_the_valid_names() {
    let mut node = with_queue().await;
    let mut alerts = AlertServiceClient::new(node.channel.clone());
    let alert = |name: &str| v1::Alert {
        name: "disks".into(),
        queue: "jobs".into(),
        when: Some(When::NodeAlarm(NodeAlarm { names: vec!["CLOCK_SKEW".into(), name.into()] })),
        ..Default::default()
    };
    let problem = format!("unknown alarm `DISK_FUL`; the valid names are {}", alarms::NAMES.join(", "));
    let created = alerts.create_alert(v1::CreateAlertRequest { alert: Some(alert("DISK_FUL")) }).await;
    assert_bad(created.unwrap_err(), "alert.node_alarm.names[1]", &problem);
    let applied = node.topology.apply_topology(apply(vec![], vec![alert("DISK_FUL")])).await;
    assert_bad(applied.unwrap_err(), "topology.alerts[0].node_alarm.names[1]", &problem);

    let created = alerts.create_alert(v1::CreateAlertRequest { alert: Some(alert("disk_full")) }).await;
    assert_eq!(created.unwrap().into_inner().alert.unwrap().when, alert("DISK_FULL").when);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_package_cannot_be_due_after_the_year_9999() {
    let mut node = with_queue().await;
    node.submit(vec![package("jobs", "parent")]).await.unwrap();
    let mut worker = node.worker(hello("s", "jobs")).await;
    let fence = worker.delivered().await[0].fence;
    for (field, schedule, expiry) in [
        ("delay", Some(Schedule::Delay(FOREVER)), None),
        ("not_before", Some(Schedule::NotBefore(YEAR_10000)), None),
        ("ttl", None, Some(Expiry::Ttl(FOREVER))),
        ("expire_time", None, Some(Expiry::ExpireTime(YEAR_10000))),
    ] {
        let late = v1::NewPackage { schedule, expiry, ..package("jobs", "late") };
        assert_bad(node.submit(vec![late.clone()]).await.unwrap_err(), &format!("packages[0].{field}"), OUT_OF_RANGE);

        let call = v1::CallPackageRequest { package: Some(late.clone()), goes_on: false };
        assert_bad(node.packages.call_package(call).await.unwrap_err(), &format!("package.{field}"), OUT_OF_RANGE);

        let package = Some(v1::NewPackage { queue: String::new(), ..late.clone() });
        let publish = v1::PublishRequest { subject: "s".into(), package, unrouted_ok: true, ..Default::default() };
        assert_bad(node.routes.publish(publish).await.unwrap_err(), &format!("package.{field}"), OUT_OF_RANGE);

        let (queue, id) = ("jobs".into(), "parent".into());
        let completion = v1::Completion { queue, id, fence, children: vec![late], ..Default::default() };
        worker.send(WorkerRequest::Done(v1::Done { completions: vec![completion] })).await;
        let status = errors::of_message(worker.settled().await.remove(0).status.expect("an error"));
        assert_bad(status, &format!("done.completions[0].children[0].{field}"), OUT_OF_RANGE);
    }

    let (queue, id) = ("jobs".into(), "parent".into());
    let failed = v1::Failed { queue, id, fence, retry_delay: Some(FOREVER), ..Default::default() };
    worker.send(WorkerRequest::Fail(v1::Fail { failed: vec![failed] })).await;
    let status = errors::of_message(worker.settled().await.remove(0).status.expect("an error"));
    assert_bad(status, "fail.failed[0].retry_delay", OUT_OF_RANGE);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backoffs_route_ttls_and_retention_are_bounded() {
    let mut node = with_queue().await;
    let route = v1::Route { ttl: Some(FOREVER), ..route("r", Pattern::Exact("s".into())) };
    let created = node.routes.create_route(v1::CreateRouteRequest { route: Some(route.clone()) }).await;
    assert_bad(created.unwrap_err(), "route.ttl", OUT_OF_RANGE);
    let applied = node.topology.apply_topology(apply(vec![route], vec![])).await;
    assert_bad(applied.unwrap_err(), "topology.routes[0].ttl", OUT_OF_RANGE);

    let backoff = Some(v1::Backoff { max: Some(FOREVER), ..Default::default() });
    let created = node.create("slow", v1::QueueSettings { backoff, ..Default::default() }).await;
    assert_bad(created.unwrap_err(), "settings.backoff.max", OUT_OF_RANGE);
    let kept = node.create("kept", v1::QueueSettings { keep_finished: Some(FOREVER), ..Default::default() }).await;
    assert_bad(kept.unwrap_err(), "settings.keep_finished", "must be 0ms to 3650d");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retry_with_another_trace_context_is_a_duplicate() {
    let mut node = with_queue().await;
    let traced = |span| package("jobs", "a").with_label("wharf.traceparent", span).with_label("wharf.tracestate", span);
    let results = node.submit(vec![traced("first"), traced("second"), package("jobs", "a")]).await.unwrap();
    assert_eq!(results.iter().map(|result| result.duplicate).collect::<Vec<_>>(), [false, true, true]);
    assert_eq!(node.get("jobs", "a").await.unwrap().labels["wharf.traceparent"], "first");
}
