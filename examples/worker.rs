//! Processes the queue `mails`, four packages at a time, until SIGTERM, Ctrl-C or the end of the queue.
//!
//! cargo run --example worker -- 127.0.0.1:7411

use std::time::Duration;

use wharf::client::{Client, Delivery, Failure};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let addrs = std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1:7411".into());
    let worker = Client::new(&addrs)?
        .worker(["mails"])
        .name("example")
        .concurrency(4)
        // On a signal, release prefetched packages, finish the running ones and return.
        .drain_on_signals()
        .build();
    let summary = worker.run(send).await?;
    println!("{summary:?}");
    Ok(())
}

/// `Ok` completes the package with a result, and an error is retried after the queue's backoff. The worker extends the
/// lease while this runs.
async fn send(mail: Delivery) -> Result<String, Failure> {
    let text = std::str::from_utf8(&mail.payload)?;
    if text.is_empty() {
        return Err(Failure::permanent("an empty mail is never sent"));
    }
    tokio::select! {
        () = tokio::time::sleep(Duration::from_millis(10)) => {}
        // The package was cancelled or given to another worker, so the result would be discarded.
        () = mail.cancelled().cancelled() => return Err(Failure::release()),
    }
    // Pass the fence to other systems, so that they can reject writes with an older one.
    println!("sent {} (attempt {}, fence {}): {text}", mail.id, mail.attempt, mail.fence);
    Ok(format!("sent {} bytes", text.len()))
}
