//! Packages that a release suspended resume with the steps and signals that it recorded.
//!
//! `record_worker.py` ran them up to their last wait. Each has used the signal `approved`, and has `note` in its buffer.

use std::time::Duration;

use serde_json::Value;
use wharf::client::{Delivery, Failure, NewPackage};

use crate::node::Node;

/// Longer than the test may take, so a sleep that starts again fails it.
const DAY: Duration = Duration::from_secs(86_400);

async fn handle(job: Delivery) -> Result<String, Failure> {
    let Some(team) = job.queue.strip_suffix("/orders") else { return Ok("printed".to_owned()) };
    let charge: String = job.step("charge", || async { Err(Failure::permanent("the step ran again")) }).await?;
    if charge != job.idempotency_key("charge") {
        return Err(Failure::permanent("the idempotency key has changed"));
    }
    job.sleep("pause", DAY).await?;
    let approved: u32 = job.wait_signal("approved", None).await?.decode()?;
    let last = match job.id.as_str() {
        "waiting" => job.wait_signal("paid", None).await?,
        "parent" => job.call("label", NewPackage::new(format!("{team}/labels"), "address")).await?,
        _ => return Err(Failure::permanent("the sleep ended early")),
    };
    let last: String = last.decode()?;
    let note: String = job.wait_signal("note", None).await?.decode()?;
    Ok(format!("{approved}, {last}, {note}, attempt {}", job.attempt))
}

/// `half` is `snapshot` or `tail`.
pub async fn assert_suspended_packages_resume(node: &Node, half: &str) {
    let (orders, labels) = (format!("{half}-team/orders"), format!("{half}-team/labels"));
    let submit = format!("submit {orders} --id refused no");
    let refused = node.attempt(&submit).await;
    assert!(!refused.status.success() && String::from_utf8_lossy(&refused.stderr).contains("quota"), "{refused:?}");

    let again = node.run(&format!("signal {orders} waiting approved --json 7 -o json")).await;
    assert_eq!(serde_json::from_str::<Value>(&again).unwrap()["duplicate"], true, "{again}");

    let read_sleeping = format!("get {orders} sleeping -o json");
    let sleeping = node.run(&read_sleeping).await;
    let finish = async {
        node.run(&format!("signal {orders} waiting paid yes")).await;
        for (id, last) in [("waiting", "yes"), ("parent", "printed")] {
            let result = node.run(&format!("wait {orders} {id} --result")).await;
            assert_eq!(result.trim(), format!("7, {last}, {half} note, attempt 1"));
        }
    };
    let client = node.client();
    tokio::select! {
        () = finish => {}
        ended = client.worker([orders.as_str(), labels.as_str()]).run(handle) => panic!("the worker ended: {ended:?}"),
    }
    assert_eq!(node.run(&read_sleeping).await, sleeping);

    // The finished packages have left the quota.
    node.run(&submit).await;
}
