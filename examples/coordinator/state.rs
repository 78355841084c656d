//! Reads the status of orders from the cluster. There is no local state that could be stale or lost.

use std::fmt;

use wharf::client::{Client, Error, Package, State};

use super::dispatcher::{Kind, Ticket};
use super::notifier::End;

/// The current state of one order.
pub struct OrderState(Package);

impl OrderState {
    /// Whether the cluster has the same outcome as was reported.
    pub fn agrees_with(&self, end: &End) -> bool {
        End::of(&self.0).as_ref() == Some(end)
    }
}

/// The number of orders in each state.
#[derive(Clone, Copy, Debug, Default)]
pub struct Counts {
    pub waiting: usize,
    pub running: usize,
    pub done: usize,
    pub failed: usize,
}

impl Counts {
    /// The number of unfinished orders.
    pub fn open(&self) -> usize {
        self.waiting + self.running
    }
}

impl fmt::Display for Counts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { waiting, running, done, failed } = self;
        write!(f, "the cluster has {waiting} waiting, {running} running, {done} done, {failed} failed")
    }
}

pub struct Status {
    client: Client,
}

impl Status {
    pub fn new(client: &Client) -> Self {
        Self { client: client.clone() }
    }

    /// Reads one order.
    pub async fn of(&self, ticket: &Ticket) -> Result<OrderState, Error> {
        self.client.get_package(&ticket.queue, &ticket.id).await.map(OrderState)
    }

    /// Counts all orders page by page. They can change state meanwhile.
    pub async fn counts(&self) -> Result<Counts, Error> {
        let mut counts = Counts::default();
        for queue in Kind::QUEUES {
            let mut orders = self.client.list_packages(queue).page_size(500);
            while let Some(page) = orders.page().await? {
                for order in page {
                    match order.state() {
                        State::Leased => counts.running += 1,
                        State::Completed => counts.done += 1,
                        State::Dead | State::Cancelled | State::Expired => counts.failed += 1,
                        _ => counts.waiting += 1,
                    }
                }
            }
        }
        Ok(counts)
    }
}
