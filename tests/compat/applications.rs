//! The server keeps what `populate_tasks` and `populate_beat` in `record` left. `half` is `snapshot` or `tail`.
//!
//! `test_python_sdk.py` continues the same applications with the current SDK.

use serde_json::Value;
use tokio::sync::mpsc;
use wharf::client::{Delivery, Failure};

use crate::node::Node;

/// The next holder of Celery's lock receives the checkpoint, and a task's call still has its marks.
pub async fn assert_workers_receive_what_was_stored(node: &Node, half: &str) {
    let (lock, call) =
        (first_delivery(node, &format!("{half}-celery/celery.beat.shop")).await, format!("{half}-app/updates"));
    let journal: Value = serde_json::from_slice(&lock.checkpoint).unwrap();
    assert!(journal["last_runs"]["report"].as_str().is_some_and(|time| time.starts_with("2027-")), "{journal}");

    let marks: Value = serde_json::from_str(&first_delivery(node, &call).await.labels["task.zones"]).unwrap();
    assert!(marks["defaults"][0] == "notify" && marks["unset"].is_string(), "{marks}");
}

/// Runs a worker until it gets a package.
async fn first_delivery(node: &Node, queue: &str) -> Delivery {
    let (client, (sender, mut delivered)) = (node.client(), mpsc::channel(1));
    let handle = move |job: Delivery| {
        let _ = sender.try_send(job);
        std::future::pending::<Result<String, Failure>>()
    };
    tokio::select! {
        Some(job) = delivered.recv() => job,
        ended = client.worker([queue]).run(handle) => panic!("the worker ended: {ended:?}"),
    }
}
