//! Declared topologies under load: two queues, a route and an alert, each time others, and what is not declared any more goes.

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

/// All that is declared begins so.
const PREFIX: &str = "declared/";
const APPLY_EVERY: Duration = Duration::from_millis(300);
/// What a call may take: an apply is not said twice.
const WITHIN: Duration = Duration::from_secs(2);

/// Applies until it is stopped, and reads after each time what is there; in the end once more, until that is answered.
pub async fn declare(client: Client, recorder: Recorder, stopped: watch::Receiver<bool>) {
    let client = client.with_timeout(WITHIN);
    for number in 0_u64.. {
        let is_last = *stopped.borrow();
        let id = format!("{}-{number:06}", recorder.who());
        let topology = topology(&id, number);
        recorder.record(Event::Apply { id: id.clone(), parts: parts(&topology) });
        let options = ApplyOptions { prune: true, prefix: PREFIX.to_owned(), ..ApplyOptions::default() };
        let answer = client.apply_topology_once(topology, options).await;
        let (verdict, reason) = (verdict(&answer), reason(&answer));
        let revision = answer.map_or(0, |applied| applied.revision);
        recorder.record(Event::Applied { id, verdict, revision, reason });
        if look(&client, &recorder).await && is_last {
            return;
        }
        sleep(APPLY_EVERY).await;
    }
}

/// All of it is for the kind `id` alone, so each part tells of which topology it is. One of the queues comes and goes.
fn topology(id: &str, number: u64) -> Topology {
    let below = |name: &str| format!("{PREFIX}{name}");
    let kinds = vec![id.to_owned()];
    let (stays, other) = (below("stays"), below(if number.is_multiple_of(2) { "even" } else { "odd" }));
    let queue = |name: &str| {
        let allowed_kinds = Some(Names { names: kinds.clone() });
        let settings = QueueSettings { allowed_kinds, ..QueueSettings::default() };
        DeclaredQueue { name: name.to_owned(), settings: Some(settings) }
    };
    let route = Route {
        name: below("route"),
        pattern: Some(Pattern::Exact("declared".to_owned())),
        queue: other.clone(),
        kinds: kinds.clone(),
        ..Route::default()
    };
    let when = Some(When::PackageDied(PackageDied { queue: other.clone(), kinds: kinds.clone() }));
    let alert = Alert { name: below("alert"), when, queue: stays.clone(), ..Alert::default() };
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

/// Reads what is there, all at one revision: it is what would go if nothing was declared. False: nobody answered.
async fn look(client: &Client, recorder: &Recorder) -> bool {
    let asked_us = recorder.now_us();
    let options = ApplyOptions { prune: true, prefix: PREFIX.to_owned(), dry_run: true, ..ApplyOptions::default() };
    let Ok(found) = client.apply_topology_once(Topology::default(), options).await else { return false };
    let parts = found.differences.into_iter().filter_map(declared).collect();
    recorder.record(Event::Declared { parts, revision: found.revision, asked_us });
    true
}

/// A part that is there, with the topology that it is of.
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
