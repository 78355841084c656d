//! Accepts orders and submits each to the queue for its kind.

use wharf::client::{Client, Error, NewPackage, QueueSettings};

/// The kind of an order, which selects its queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Invoice,
    Parcel,
}

impl Kind {
    pub const QUEUES: [&'static str; 2] = ["invoices", "parcels"];

    fn queue(self) -> &'static str {
        match self {
            Kind::Invoice => Self::QUEUES[0],
            Kind::Parcel => Self::QUEUES[1],
        }
    }
}

#[derive(Clone, Debug)]
pub struct Order {
    /// The customer's order number. It becomes the package id, so duplicates are ignored.
    pub number: String,
    pub kind: Kind,
    pub urgent: bool,
    pub text: String,
}

/// Identifies a submitted order.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ticket {
    pub queue: String,
    pub id: String,
}

pub struct Dispatcher {
    client: Client,
}

impl Dispatcher {
    /// Creates the queues if necessary, and unseals them.
    pub async fn open(client: &Client) -> Result<Self, Error> {
        for queue in Kind::QUEUES {
            client.create_queue(queue, QueueSettings::default()).await?;
            client.unseal_queue(queue, None).await?;
        }
        Ok(Self { client: client.clone() })
    }

    /// Returns once a quorum has stored the order on disk.
    pub async fn take(&self, order: &Order) -> Result<Ticket, Error> {
        let package = NewPackage::new(order.kind.queue(), order.text.clone())
            .with_id(&order.number)
            .with_priority(if order.urgent { 9 } else { 4 })
            .with_content_type("text/plain");
        let submitted = self.client.submit(package).await?;
        Ok(Ticket { queue: submitted.queue, id: submitted.id })
    }

    /// Seals the queues. The workers are notified once all orders have finished.
    pub async fn close(&self) -> Result<(), Error> {
        for queue in Kind::QUEUES {
            self.client.seal_queue(queue, None).await?;
        }
        Ok(())
    }
}
