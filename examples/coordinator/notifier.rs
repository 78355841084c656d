//! Waits for each order to finish and reports its outcome. Waits are cheap and survive leader changes, so each order
//! gets its own.

use std::time::Duration;

use wharf::client::{Client, Error, Package, State};

use super::dispatcher::Ticket;

/// How an order ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum End {
    Done(String),
    /// Holds the error message.
    Failed(String),
}

impl End {
    /// Returns `None` if the package has not finished.
    pub fn of(package: &Package) -> Option<Self> {
        let reason = || package.last_failure.as_ref().map(|failure| failure.message.clone()).unwrap_or_default();
        match package.state() {
            State::Completed => Some(End::Done(String::from_utf8_lossy(&package.result).into_owned())),
            State::Dead | State::Cancelled | State::Expired => Some(End::Failed(reason())),
            _ => None,
        }
    }
}

#[derive(Clone)]
pub struct Notifier {
    client: Client,
}

impl Notifier {
    pub fn new(client: &Client) -> Self {
        Self { client: client.clone() }
    }

    /// Waits for an order to finish, and notifies the customer if it failed.
    pub async fn end_of(&self, ticket: Ticket, within: Duration) -> Result<(Ticket, End), Error> {
        let package = self.client.wait_package(&ticket.queue, &ticket.id, within).await?;
        let end = End::of(&package).unwrap_or(End::Failed("the order has not finished".into()));
        if let End::Failed(why) = &end {
            println!("to the customer of {}: we are sorry: {why}", ticket.id);
        }
        Ok((ticket, end))
    }
}
