//! Applies a series of topologies under load. Each has two queues, a route and an alert, and prunes the previous one.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::sleep;
use wharf_client::alert::{PackageDied, When};
use wharf_client::{
    Alert, ApplyOptions, Client, DeclaredQueue, Difference, DifferenceOf, Names, Pattern, QueueSettings, Route,
    Topology,
};

use super::{reason, verdict};
use crate::history::{Event, Recorder};

/// The prefix of all declared names.
const PREFIX: &str = "declared/";
const APPLY_EVERY: Duration = Duration::from_millis(300);
/// The timeout of each call. An apply is not retried.
const WITHIN: Duration = Duration::from_secs(2);

/// Alternates applies and reads until it is stopped and a final read has succeeded.
pub async fn declare(client: Client, recorder: Recorder, stopped: watch::Receiver<bool>) {
    let client = client.with_timeout(WITHIN);
    for number in 0_u64.. {
        let is_last = *stopped.borrow();
        let id = format!("{}-{number:06}", recorder.who());
        let topology = topology(&id, number);
        recorder.record(Event::Apply { id: id.clone(), parts: parts(&topology) });
        let options = ApplyOptions { prune: true, prefix: PREFIX.to_owned(), ..ApplyOptions::default() };
        let result = client.apply_topology_once(topology, options).await;
        let (verdict, reason) = (verdict(&result), reason(&result));
        let revision = result.map_or(0, |applied| applied.revision);
        recorder.record(Event::Applied { id, verdict, revision, reason });
        if read_parts(&client, &recorder).await && is_last {
            return;
        }
        sleep(APPLY_EVERY).await;
    }
}

/// Every part is restricted to the kind `id`, which identifies its topology. The second queue's name alternates.
fn topology(id: &str, number: u64) -> Topology {
    let prefixed = |name: &str| format!("{PREFIX}{name}");
    let kinds = vec![id.to_owned()];
    let (stays, other) = (prefixed("stays"), prefixed(if number.is_multiple_of(2) { "even" } else { "odd" }));
    let queue = |name: &str| {
        let allowed_kinds = Some(Names { names: kinds.clone() });
        let settings = QueueSettings { allowed_kinds, ..QueueSettings::default() };
        DeclaredQueue { name: name.to_owned(), settings: Some(settings) }
    };
    let route = Route {
        name: prefixed("route"),
        pattern: Some(Pattern::Exact("declared".to_owned())),
        queue: other.clone(),
        kinds: kinds.clone(),
        ..Route::default()
    };
    let when = Some(When::PackageDied(PackageDied { queue: other.clone(), kinds: kinds.clone() }));
    let alert = Alert { name: prefixed("alert"), when, queue: stays.clone(), ..Alert::default() };
    Topology {
        queues: vec![queue(&stays), queue(&other)],
        routes: vec![route],
        alerts: vec![alert],
        ..Topology::default()
    }
}

fn parts(topology: &Topology) -> BTreeSet<String> {
    let queues = topology.queues.iter().map(|queue| part("queue", &queue.name));
    let routes = topology.routes.iter().map(|route| part("route", &route.name));
    let alerts = topology.alerts.iter().map(|alert| part("alert", &alert.name));
    queues.chain(routes).chain(alerts).collect()
}

fn part(what: &str, name: &str) -> String {
    format!("{what} {name}")
}

/// Reads all parts at one revision, as the dry run of an empty topology that would prune them. Returns false on an error.
async fn read_parts(client: &Client, recorder: &Recorder) -> bool {
    let asked_us = recorder.now_us();
    let options = ApplyOptions { prune: true, prefix: PREFIX.to_owned(), dry_run: true, ..ApplyOptions::default() };
    let Ok(found) = client.apply_topology_once(Topology::default(), options).await else { return false };
    let parts = found.differences.into_iter().filter_map(declared).collect();
    recorder.record(Event::Declared { parts, revision: found.revision, asked_us });
    true
}

/// An existing part, with the id of its topology.
fn declared(difference: Difference) -> Option<(String, String)> {
    let (part, kinds) = match difference.of? {
        DifferenceOf::Queue(queue) => (part("queue", &queue.name), queue.before?.allowed_kinds?.names),
        DifferenceOf::Route(route) => (part("route", &route.name), route.before?.kinds),
        DifferenceOf::Schedule(_) => unreachable!("no schedule is declared"),
        DifferenceOf::Alert(alert) => match alert.before?.when? {
            When::PackageDied(when) => (part("alert", &alert.name), when.kinds),
            _ => return None,
        },
    };
    Some((part, kinds.join(",")))
}
