//! Runs one day of orders: starts workers, submits the orders, waits for their outcomes and builds a report.

use std::fmt;
use std::time::Duration;

use tokio::task::JoinSet;
use wharf::client::{Client, Delivery, Failure};

use super::dispatcher::{Dispatcher, Kind, Order};
use super::notifier::{End, Notifier};
use super::state::{Counts, Status};

type Error = Box<dyn std::error::Error + Send + Sync>;

/// Timeout for the whole run.
const DAY: Duration = Duration::from_secs(120);
const WORKERS: usize = 3;

/// The result of a run.
#[derive(Debug)]
pub struct Report {
    pub orders: usize,
    pub done: usize,
    pub failed: usize,
    /// Orders whose reported outcome differs from their state in the cluster.
    pub misreported: Vec<String>,
    pub counts: Counts,
}

impl Report {
    /// Whether every order finished and was reported correctly.
    pub fn is_good(&self) -> bool {
        self.done + self.failed == self.orders && self.misreported.is_empty() && self.counts.open() == 0
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { orders, done, failed, misreported, counts } = self;
        write!(f, "{orders} orders: {done} done, {failed} failed, {} misreported; {counts}", misreported.len())
    }
}

/// Submits and processes `orders` orders.
pub async fn run(client: &Client, orders: usize) -> Result<Report, Error> {
    let dispatcher = Dispatcher::open(client).await?;
    let status = Status::new(client);
    let notifier = Notifier::new(client);

    let mut workers = JoinSet::new();
    for n in 1..=WORKERS {
        let worker = client.worker(Kind::QUEUES).name(format!("worker-{n}")).concurrency(4).build();
        workers.spawn(async move { worker.run(process).await });
    }

    let mut ends = JoinSet::new();
    let mut ids = Vec::new();
    for number in 0..orders {
        let order = Order {
            number: format!("order-{number}"),
            kind: if number % 3 == 0 { Kind::Invoice } else { Kind::Parcel },
            urgent: number % 10 == 0,
            text: if number % 25 == 24 { String::new() } else { format!("goods {number}") },
        };
        // Submit some orders twice, as a client would after a lost response. Each is stored once.
        let ticket = dispatcher.take(&order).await?;
        if number % 7 == 0 {
            assert_eq!(dispatcher.take(&order).await?, ticket);
        }
        // An order's status is readable as soon as it is accepted.
        status.of(&ticket).await?;
        ids.push(ticket.clone());
        let notifier = notifier.clone();
        ends.spawn(async move { notifier.end_of(ticket, DAY).await });
    }
    dispatcher.close().await?;

    let (mut done, mut failed, mut reported) = (0, 0, Vec::new());
    while let Some(end) = ends.join_next().await {
        let (ticket, end) = end??;
        match &end {
            End::Done(_) => done += 1,
            End::Failed(_) => failed += 1,
        }
        reported.push((ticket, end));
    }
    // The workers stop on their own once the sealed queues are empty.
    while let Some(worker) = workers.join_next().await {
        worker??;
    }
    let mut misreported = Vec::new();
    for (ticket, end) in reported {
        if !status.of(&ticket).await?.agrees_with(&end) {
            misreported.push(ticket.id);
        }
    }
    let counts = status.counts().await?;
    Ok(Report { orders: ids.len(), done, failed, misreported, counts })
}

/// The workers' handler. An empty order fails permanently.
async fn process(order: Delivery) -> Result<String, Failure> {
    tokio::time::sleep(Duration::from_millis(15)).await;
    let text = std::str::from_utf8(&order.payload)?;
    if text.is_empty() {
        return Err(Failure::permanent("the order is empty").with_code("EMPTY"));
    }
    Ok(format!("{text}: sent"))
}
