//! A worker process of `wharf demo`. Its handler sleeps briefly, and it records every event in its ledger file.

use std::collections::HashSet;
use std::hash::{BuildHasher, Hasher};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use parking_lot::Mutex;
use wharf_client::worker::{Event, Kind};
use wharf_client::{Client, Delivery, Failure};

use super::ledger::{LeaseEvent, LedgerWriter};
use super::stale::{self, Stale};
use crate::exit::Exit;

/// Most packages take a few milliseconds. One in 50 takes long enough to be running when its worker is frozen.
const SHORT_MS: std::ops::Range<u64> = 2..16;
const LONG_MS: u64 = 200;
const LONG_EVERY: u64 = 50;
const CONCURRENCY: u32 = 8;
const MAX_IN_FLIGHT: u32 = 32;

/// A worker of `wharf demo`.
#[derive(Args, Debug)]
pub struct DemoWorker {
    #[arg(long)]
    queue: String,
    #[arg(long)]
    name: String,
    /// File to append the events to.
    #[arg(long)]
    file: PathBuf,
}

impl DemoWorker {
    pub async fn run(self, client: &Client) -> anyhow::Result<Exit> {
        let ledger = Arc::new(LedgerWriter::open(&self.file)?);
        let (stale, stale_leases) = stale::channel();
        let stale_task = tokio::spawn(stale::complete_all(client.clone(), ledger.clone(), stale_leases));
        let observer = Observer { ledger: ledger.clone(), started: Mutex::default(), stale };
        let worker = client
            .worker([self.queue])
            .name(self.name)
            .concurrency(CONCURRENCY)
            .max_in_flight(MAX_IN_FLIGHT)
            .on_event(move |event| observer.record(event));
        worker
            .run(move |delivery| {
                let ledger = ledger.clone();
                async move { work(&ledger, &delivery).await }
            })
            .await?;
        stale_task.await?;
        Ok(Exit::Ok)
    }
}

async fn work(ledger: &LedgerWriter, delivery: &Delivery) -> Result<String, Failure> {
    tokio::time::sleep(running_time(&delivery.package.id)).await;
    ledger.write(&delivery.package.id, delivery.fence, LeaseEvent::Executed);
    Ok(format!("fence {}", delivery.fence))
}

/// The running time of a package, derived from its id.
fn running_time(id: &str) -> Duration {
    let mut hasher = foldhash::fast::FixedState::default().build_hasher();
    hasher.write(id.as_bytes());
    let dice = hasher.finish();
    let short = SHORT_MS.start + dice % (SHORT_MS.end - SHORT_MS.start);
    Duration::from_millis(if (dice >> 32) % LONG_EVERY == 0 { LONG_MS } else { short })
}

struct Observer {
    ledger: Arc<LedgerWriter>,
    /// The fences of packages that have started and are not yet settled.
    started: Mutex<HashSet<u64>>,
    stale: stale::Sender,
}

impl Observer {
    fn record(&self, event: &Event) {
        match event {
            Event::Delivered { lease, .. } => self.ledger.write(&lease.id, lease.fence, LeaseEvent::Delivered),
            Event::Started { lease } => {
                self.started.lock().insert(lease.fence);
                self.ledger.write(&lease.id, lease.fence, LeaseEvent::Started);
            }
            Event::Settled { lease, kind, result } => {
                self.started.lock().remove(&lease.fence);
                let what = match (kind, result) {
                    (Kind::Done, Ok(())) => LeaseEvent::Completed,
                    (Kind::Fail, Ok(())) => LeaseEvent::Failed,
                    (Kind::Release, Ok(())) => LeaseEvent::Released,
                    (_, Err(error)) => LeaseEvent::Refused { reason: error.reason().to_owned() },
                };
                self.ledger.write(&lease.id, lease.fence, what);
            }
            Event::Lost { lease, .. } => {
                self.ledger.write(&lease.id, lease.fence, LeaseEvent::Lost);
                if self.started.lock().remove(&lease.fence) {
                    // Complete it anyway, to show that the cluster rejects the stale fence.
                    self.stale.send(Stale::of(lease));
                }
            }
            _ => {}
        }
    }
}
