//! What `populate_rollbacks` in `record` left is still usable. `half` is `snapshot` or `tail`.

use serde_json::Value;
use wharf::client::{Delivery, Failure};

use crate::node::Node;

async fn handle(job: Delivery) -> Result<String, Failure> {
    if job.queue.ends_with("/events") {
        return Ok("done".to_owned());
    }
    job.undo("release", || async { Ok(()) });
    let _: String = job.step("book", || async { Err(Failure::permanent("the step ran again")) }).await?;
    job.undo("refund", || async { Ok(()) });
    job.wait_signal("paid", None).await?;
    Err(Failure::roll_back("not paid"))
}

/// Both trips are rolled back, and the package that was parked on a presumption runs although the quota is still full.
pub async fn assert_work_continues(node: &Node, half: &str) {
    let (trips, events) = (format!("{half}-saga/trips"), format!("{half}-hub/events"));
    let finish = async {
        assert_eq!(node.run(&format!("wait {events} presumed --result")).await.trim(), "done");
        node.run(&format!("cancel {trips} booked --graceful")).await;
        node.run(&format!("wake {trips} undoing release")).await;
        for id in ["booked", "undoing"] {
            node.attempt(&format!("wait {trips} {id}")).await;
            let trip: Value = serde_json::from_str(&node.run(&format!("get {trips} {id} -o json")).await).unwrap();
            assert_eq!(trip["last_failure"]["code"], "ROLLED_BACK", "{trip}");
        }
    };
    let client = node.client();
    tokio::select! {
        () = finish => {}
        ended = client.worker([&trips, &events]).run(handle) => panic!("the worker ended: {ended:?}"),
    }
}
