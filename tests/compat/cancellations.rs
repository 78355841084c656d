//! The cancellations that `populate_unwanted` in `record` left in progress finish. `half` is `snapshot` or `tail`.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::Value;
use wharf::client::{Delivery, Failure, NewPackage};

use crate::node::Node;

/// The undos that have run in each family, in order, by the id of its parent.
type Ledger = Arc<Mutex<BTreeMap<String, Vec<&'static str>>>>;

async fn handle(job: Delivery, ledger: Ledger) -> Result<String, Failure> {
    let namespace = job.queue.strip_suffix("/orders");
    let family = if namespace.is_some() { job.id.clone() } else { String::from_utf8_lossy(&job.payload).into_owned() };
    let undo = |name: &'static str| {
        let (ledger, family) = (ledger.clone(), family.clone());
        job.undo(name, move || {
            ledger.lock().entry(family.clone()).or_default().push(name);
            async { Ok(()) }
        });
    };
    if let Some(namespace) = namespace {
        if family.starts_with("undo-") {
            undo("refund");
        }
        job.call("ship", NewPackage::new(format!("{namespace}/parcels"), family.clone())).await?;
        undo("return");
        job.wait_signal("paid", None).await?;
    } else {
        undo("recall");
        job.wait_signal("delivered", None).await?;
    }
    Ok("done".to_owned())
}

/// An unfinished child undoes itself, and a completed one is undone by its parent. The parent's earlier undo runs last.
fn expected_undos() -> BTreeMap<String, Vec<&'static str>> {
    let mut expected = BTreeMap::new();
    for (parent, own_undo) in [("undo", Some("refund")), ("caller", None)] {
        for (child, first) in [("undoing", "recall"), ("unseen", "recall"), ("delivered", "return")] {
            for cancellation in ["plain", "graceful"] {
                expected
                    .insert(format!("{parent}-{cancellation}-{child}"), [first].into_iter().chain(own_undo).collect());
            }
        }
    }
    expected
}

/// Every parent ends cancelled, and each undo runs once, in order.
pub async fn assert_families_finish(node: &Node, half: &str) {
    let (orders, parcels) = (format!("{half}-unwanted/orders"), format!("{half}-unwanted/parcels"));
    let json =
        async |args: String| -> Value { serde_json::from_str(&node.run(&format!("{args} -o json")).await).unwrap() };
    let (ledger, expected) = (Ledger::default(), expected_undos());
    let finish = async {
        for id in expected.keys().filter(|id| id.ends_with("-undoing")) {
            let steps = json(format!("steps {orders} {id}")).await;
            let call = steps.as_array().unwrap().iter().find(|step| step["name"] == "ship").unwrap();
            node.run(&format!("wake {parcels} {} recall", call["child_id"].as_str().unwrap())).await;
        }
        for queue in [&orders, &parcels] {
            node.run(&format!("queue resume {queue}")).await;
        }
        for id in expected.keys() {
            node.attempt(&format!("wait {orders} {id}")).await;
            let order = json(format!("get {orders} {id}")).await;
            assert_eq!(order["state"], "CANCELLED", "{order}");
        }
    };
    let (client, shared) = (node.client(), ledger.clone());
    tokio::select! {
        () = finish => {}
        ended = client.worker([&orders, &parcels]).run(move |job| handle(job, shared.clone())) => panic!("the worker ended: {ended:?}"),
    }
    assert_eq!(*ledger.lock(), expected);
}
