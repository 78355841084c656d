//! `wharf demo --console`: a simulated shop with varying load, a growing backlog and recurring errors.
#![expect(clippy::disallowed_methods, reason = "the demo never runs in the simulator")]

use std::io::Write;
use std::time::Duration;

use futures::future::{join_all, try_join_all};
use serde_json::json;
use wharf_client::{Client, Completion, Delivery, Failure, NewPackage};

use super::READY_WITHIN;
use crate::input::manifest::Manifest;
use crate::output;
use crate::tools::local::Cluster;

const TICK: Duration = Duration::from_millis(100);

/// Each queue with its number of workers and the usual time per package. `mail/newsletter` has none.
const WORKERS: [(&str, u32, u64); 7] = [
    ("orders/charge", 2, 200),
    ("orders/ship", 1, 80),
    ("mail/receipts", 2, 150),
    ("media/thumbnails", 2, 400),
    ("media/transcode", 1, 8000),
    ("search/index", 1, 10),
    ("ops", 1, 10),
];

/// Each subject with its kind and its mean number of packages per second.
const TRAFFIC: [(&str, &str, f64); 4] = [
    ("order.placed", "order", 30.0),
    ("upload.image", "image", 15.0),
    ("upload.video", "video", 1.5),
    ("user.subscribed", "subscription", 0.5),
];

/// Runs until a worker fails or the future is dropped. It continues if the visitor kills a node.
pub async fn run(cluster: &mut Cluster) -> anyhow::Result<()> {
    cluster.ready(READY_WITHIN).await?;
    let client = cluster.client()?;
    let manifest: Manifest = toml::from_str(include_str!("shop.toml"))?;
    client.apply_topology(manifest.topology(), Default::default()).await?;
    output::line(format_args!("console {}", cluster.console_url()))?;
    output::note_lines(format_args!(
        "\nOpen the console in a browser. For the command line:\n\n  export WHARF_ADDR={}\n\nPress Ctrl-C to stop.",
        cluster.addrs()
    ));
    let instances = WORKERS.into_iter().flat_map(|(queue, count, ms)| (1..=count).map(move |n| (queue, n, ms)));
    let workers = instances.map(|(queue, n, ms)| {
        let worker = client.worker([queue]).name(format!("{}-{n}", queue.replace('/', "-"))).concurrency(8);
        worker.run(move |delivery| handle(delivery, ms))
    });
    let traffic = async {
        for tick in 0..u64::MAX {
            tokio::join!(tokio::time::sleep(TICK), publish(&client, tick));
        }
        Ok(())
    };
    // A worker that the visitor drains just ends.
    tokio::try_join!(try_join_all(workers), traffic)?;
    Ok(())
}

async fn publish(client: &Client, tick: u64) {
    let seconds = tick as f64 * TICK.as_secs_f64();
    let load = 1.0 + 0.4 * (seconds / 37.0).sin() + 0.2 * (seconds / 11.0).sin();
    let published = TRAFFIC.into_iter().flat_map(|(subject, kind, rate)| {
        let count = (rate * load * TICK.as_secs_f64() + rand::random::<f64>()) as u64;
        (0..count).map(move |n| {
            let number = 100_000 + tick * 10 + n;
            let payload = json!({kind: number, "customer": rand::random_range(1..5000), "region": "eu"});
            let package = NewPackage::new("", payload.to_string()).with_id(format!("{kind}-{number}")).with_kind(kind);
            let package = package.with_content_type("application/json").with_label("region", "eu");
            client.publish(subject, if kind == "order" { package.with_forward_to("order.paid") } else { package })
        })
    });
    // Errors are expected: the visitor may seal a queue or stop the leader, and some queues fill up.
    join_all(published).await;
}

async fn handle(delivery: Delivery, usual_ms: u64) -> Result<Completion, Failure> {
    let customer =
        serde_json::from_slice::<serde_json::Value>(&delivery.payload).ok().and_then(|job| job["customer"].as_u64());
    let mut log = delivery.log();
    writeln!(log, "INFO attempt {} of {}", delivery.attempt, delivery.id)?;
    tokio::time::sleep(Duration::from_millis(rand::random_range(usual_ms / 2..usual_ms * 3 / 2))).await;
    let error = |summary: String, function: &str| {
        format!(
            "{summary}\nTraceback (most recent call last):\n  File \"shop/tasks.py\", line 42, in {function}\n{summary}"
        )
    };
    let (chance, number): (f64, u32) = (rand::random(), rand::random_range(1000..9999));
    match delivery.package.queue.as_str() {
        "orders/charge" if chance < 0.004 => {
            Err(Failure::permanent(error(format!("CardDeclined: card {number}"), "charge")))
        }
        "orders/charge" if chance < 0.08 => {
            Err(Failure::new(error("TimeoutError: the gateway took over 30s".into(), "charge")))
        }
        "mail/receipts" if chance < 0.05 => {
            Err(Failure::new(error("SMTPServerDisconnected: 421 try later".into(), "send")))
        }
        "media/thumbnails" if chance < 0.005 => {
            Err(Failure::permanent(error(format!("OSError: truncated at byte {number}"), "resize")))
        }
        queue => {
            match customer {
                Some(customer) if queue == "mail/receipts" && customer % 7 == 0 => {
                    writeln!(log, "WARNING sending no receipt: customer {customer} has unsubscribed")?;
                }
                _ => writeln!(log, "INFO done, with the reference {number}")?,
            }
            Ok(Completion::new(json!({"ok": true, "reference": number, "customer": customer}).to_string())
                .with_content_type("application/json"))
        }
    }
}
