//! Validates a worker's identity, queues and kinds.

use std::collections::BTreeMap;

use wharf_base::proto::v1;
use wharf_base::types::limits;
use wharf_machine::command::{Names, OpenSession};

use super::settle;
use crate::api::admission::validate::{At, Problems};

pub fn checked(hello: v1::Hello, at: At, problems: &mut Problems) -> OpenSession {
    problems.word(at, "worker", &hello.worker);
    problems.word(at, "session", &hello.session);
    if hello.session.is_empty() {
        problems.bad(at, "session", "is required; generate an id, and send the same one to resume the session");
    }
    problems.items(
        &format!("{at}queues"),
        hello.queues.len(),
        limits::MAX_LANES_PER_CLASS,
        hello.subscriptions.is_empty(),
    );
    problems.items(&format!("{at}kinds"), hello.kinds.len(), limits::MAX_LANES_PER_CLASS, false);
    problems.labels(at, &hello.labels);
    let queues = hello.queues.iter().enumerate();
    let mut queues: Vec<_> =
        queues.map(|(index, queue)| problems.queue(At::Top, &format!("{at}queues[{index}]"), queue)).collect();
    // One subscription has one form: workers that want the same share a class.
    queues.sort_unstable();
    queues.dedup();
    for (index, kind) in hello.kinds.iter().enumerate() {
        problems.word(At::Top, &format!("{at}kinds[{index}]"), kind);
    }
    let mut kinds = hello.kinds;
    kinds.sort_unstable();
    kinds.dedup();
    if queues.len() * kinds.len().max(1) > limits::MAX_LANES_PER_CLASS {
        let limit = limits::MAX_LANES_PER_CLASS;
        problems.bad(at, "kinds", format_args!("multiplied by the number of queues must be at most {limit}"));
    }
    let mut queue_kinds = Vec::new();
    if !hello.subscriptions.is_empty() {
        if !queues.is_empty() || !kinds.is_empty() {
            problems.bad(at, "subscriptions", "cannot be combined with `queues` or `kinds`");
        }
        (queues, queue_kinds) = per_queue(hello.subscriptions, problems);
        if queue_kinds.windows(2).all(|pair| pair[0] == pair[1]) {
            kinds = std::mem::take(&mut queue_kinds).pop().unwrap_or_default().names;
        }
    }
    let held = hello.held.into_iter().enumerate();
    let held = held.map(|(index, held)| settle::held(held, At::Item("hello.held", index), problems)).collect();
    OpenSession {
        owner: String::new(),
        session: hello.session,
        worker: hello.worker,
        queues,
        kinds,
        queue_kinds,
        labels: hello.labels,
        max_in_flight: hello.max_in_flight,
        max_in_flight_bytes: hello.max_in_flight_bytes,
        concurrency: hello.concurrency,
        runs_batches: hello.runs_batches,
        rolls_back: hello.rolls_back,
        held,
        ..OpenSession::default()
    }
}

/// The queues of `Hello.subscriptions`, and the kinds of each.
fn per_queue(subscriptions: Vec<v1::QueueKinds>, problems: &mut Problems) -> (Vec<String>, Vec<Names>) {
    const FIELD: &str = "hello.subscriptions";
    problems.items(
        FIELD,
        subscriptions.iter().map(|one| one.kinds.len().max(1)).sum(),
        limits::MAX_LANES_PER_CLASS,
        true,
    );
    let mut by_queue = BTreeMap::new();
    for (index, v1::QueueKinds { queue, mut kinds }) in
        subscriptions.into_iter().enumerate().take(limits::MAX_LANES_PER_CLASS)
    {
        let at = At::Item(FIELD, index);
        kinds.iter().for_each(|kind| problems.word(at, "kinds", kind));
        kinds.sort_unstable();
        kinds.dedup();
        if by_queue.insert(problems.queue(at, "queue", &queue), Names { names: kinds }).is_some() {
            problems.bad(at, "queue", "is listed twice");
        }
    }
    by_queue.into_iter().unzip()
}
