//! What `populate_flows` and `populate_provider` in `record` left is still usable. `half` is `snapshot` or `tail`.

use wharf::client::{Delivery, Failure};

use crate::node::{Node, read_fixture};

async fn handle(job: Delivery) -> Result<String, Failure> {
    match job.queue.rsplit_once('/').map(|(_, name)| name) {
        Some("reports") => {
            let first: String = job.step("first", || async { Err(Failure::permanent("the step ran again")) }).await?;
            let second: String = job.step("second", || async { Ok(first.clone()) }).await?;
            Ok(format!("{} bytes, attempt {}", second.len(), job.attempt))
        }
        Some("carts") => {
            let mut items: Vec<String> = vec![job.receive("item-0", "add", None).await?.decode()?];
            job.wait_signal("checkout", None).await?;
            for step in ["item-1", "item-2"] {
                items.push(job.receive(step, "add", None).await?.decode()?);
            }
            Ok(items.join(" "))
        }
        _ => Ok("done".to_owned()),
    }
}

/// The parked package, the mailbox, the paused group and the dead-lettered jobs all reach their ends.
pub async fn assert_work_continues(node: &Node, half: &str) {
    let reports = format!("{half}-full/reports");
    let [carts, tenants, payments] = ["carts", "tenants", "payments"].map(|name| format!("{half}-flows/{name}"));
    let finish = async {
        node.run(&format!("quota set {half}-full/* --ceiling 1MiB")).await;
        node.run(&format!("signal {carts} cart checkout")).await;
        node.run(&format!("group resume {tenants} paused")).await;
        node.run(&format!("retry {payments} dead")).await;
        for (queue, id, expected) in [
            (&reports, "parked", "20000 bytes, attempt 1"),
            (&carts, "cart", "socks shoes hat"),
            (&tenants, "paused", "done"),
            (&payments, "redriven", "done"),
            (&payments, "dead", "done"),
        ] {
            assert_eq!(node.run(&format!("wait {queue} {id} --result")).await.trim(), expected, "{id}");
        }
    };
    let client = node.client();
    tokio::select! {
        () = finish => {}
        ended = client.worker([&reports, &carts, &tenants, &payments]).run(handle) => panic!("the worker ended: {ended:?}"),
    }
}

/// A token that the provider signed has the permissions of its mapped principal.
pub async fn assert_provider_signs_in(node: &mut Node, release: &str, half: &str) {
    let admin = node.token.replace(read_fixture(&format!("{release}/{half}-provider.token")));
    node.run(&format!("get {half}-stored copy")).await;
    let denied = node.attempt(&format!("get {half}-copies copy")).await;
    assert_eq!(denied.status.code(), Some(77), "{denied:?}");
    node.token = admin;
}
