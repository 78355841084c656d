//! Controls long-lived packages: messages, graceful cancellation and repair.

use std::time::Duration;

use bytes::Bytes;
use wharf_base::proto::durations::duration;
use wharf_base::proto::v1::{EndSleepRequest, RequestCancellationRequest, RetryFromStepRequest, SendMessageRequest};

use super::call::{FOREVER, Repeat};
use super::selection::{Action, Filter};
use super::{Client, Error, NewPackage, Package};

/// A message for a package's mailbox, which its handler takes with [`Delivery::receive`](crate::Delivery::receive).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct NewMessage {
    /// The name that the handler asks for. Several messages can have the same one.
    pub name: String,
    /// At most 256 KiB.
    pub value: Bytes,
    /// Default: none.
    pub content_type: String,
    /// The idempotency key. Default: a new one for each call, which covers the client's own retries.
    pub key: String,
}

impl NewMessage {
    /// Creates a message without a content type or a key.
    pub fn new(name: impl Into<String>, value: impl Into<Bytes>) -> Self {
        Self { name: name.into(), value: value.into(), content_type: String::new(), key: String::new() }
    }

    /// Sets the content type of the value.
    pub fn with_content_type(mut self, content_type: impl Into<String>) -> Self {
        self.content_type = content_type.into();
        self
    }

    /// Makes a repeat of the call a duplicate. A package remembers its last 1,024 keys.
    pub fn with_key(mut self, key: impl Into<String>) -> Self {
        self.key = key.into();
        self
    }
}

/// Confirms that a quorum has stored a message on disk.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Sent {
    /// The id of the package that has the message.
    pub id: String,
    /// True if the package already had a message with the key that you set.
    pub duplicate: bool,
    /// True if the package was submitted with the message.
    pub started: bool,
}

impl Client {
    /// Appends a message to the mailbox of an unfinished or DEAD package. A full mailbox fails with `MAILBOX_FULL`.
    ///
    /// ```no_run
    /// # use wharf_client::NewMessage;
    /// # async fn example(client: wharf_client::Client) -> Result<(), wharf_client::Error> {
    /// client.send("carts", "cart-7", NewMessage::new("add", "socks").with_key("click-1")).await?;
    /// # Ok(()) }
    /// ```
    pub async fn send(&self, queue: &str, id: &str, message: NewMessage) -> Result<Sent, Error> {
        let to = SendMessageRequest { queue: queue.to_owned(), id: id.to_owned(), ..Default::default() };
        self.send_message(to, message).await
    }

    /// [Sends](Self::send) a message to the package that has the id or the unique key of `package`. If there is none, it submits
    /// `package` with the message, atomically.
    ///
    /// ```no_run
    /// # use wharf_client::{NewMessage, NewPackage};
    /// # async fn example(client: wharf_client::Client) -> Result<(), wharf_client::Error> {
    /// client.submit_with_message(NewPackage::new("carts", "[]").with_id("cart-7"), NewMessage::new("add", "socks")).await?;
    /// # Ok(()) }
    /// ```
    pub async fn submit_with_message(&self, mut package: NewPackage, message: NewMessage) -> Result<Sent, Error> {
        self.mint_missing(std::slice::from_mut(&mut package));
        self.send_message(SendMessageRequest { start: Some(package), ..Default::default() }, message).await
    }

    async fn send_message(&self, to: SendMessageRequest, message: NewMessage) -> Result<Sent, Error> {
        let NewMessage { name, value, content_type, key } = message;
        let has_key = !key.is_empty();
        let key = if has_key { key } else { self.mint_id() };
        let request = SendMessageRequest { name, value, content_type, key, ..to };
        let sent = self.call(Repeat::Safe, request).await?;
        Ok(Sent { id: sent.id, duplicate: sent.duplicate && has_key, started: sent.started })
    }

    /// Cancels any package after its [undos](crate::Delivery::undo) have run, or its handler has
    /// [cleaned up](crate::Failure::is_cancelled). Returns the package without waiting for that. After `deadline` (default: 10
    /// minutes), it is cancelled by force, or DEAD if it has something to undo.
    ///
    /// ```no_run
    /// # async fn example(client: wharf_client::Client) -> Result<(), wharf_client::Error> {
    /// client.cancel_gracefully("orders", "order-7", "ordered twice", None).await?;
    /// # Ok(()) }
    /// ```
    pub async fn cancel_gracefully(
        &self,
        queue: &str,
        id: &str,
        why: &str,
        deadline: Option<Duration>,
    ) -> Result<Package, Error> {
        let deadline = deadline.map(|deadline| duration(deadline.min(FOREVER)));
        let request =
            RequestCancellationRequest { queue: queue.to_owned(), id: id.to_owned(), reason: why.to_owned(), deadline };
        let answer = self.call(Repeat::Safe, request).await;
        self.cancelled_package(queue, id, answer.map(|response| response.package)).await
    }

    /// Retries a DEAD package or its dead letter without `step` and the later steps, which run again with new idempotency keys.
    /// Returns the number of forgotten steps.
    ///
    /// ```no_run
    /// # async fn example(client: wharf_client::Client) -> Result<(), wharf_client::Error> {
    /// client.retry_from_step("orders", "order-7", "quote").await?;
    /// # Ok(()) }
    /// ```
    pub async fn retry_from_step(&self, queue: &str, id: &str, step: &str) -> Result<u32, Error> {
        let [queue, id, step] = [queue, id, step].map(str::to_owned);
        let response = self.call(Repeat::IfNotApplied, RetryFromStepRequest { queue, id, step }).await;
        Ok(response?.forgotten)
    }

    /// Ends a sleep, or the backoff of a step. Returns false if it had already ended.
    ///
    /// ```no_run
    /// # async fn example(client: wharf_client::Client) -> Result<(), wharf_client::Error> {
    /// client.end_sleep("orders", "order-7", "cooling-off").await?;
    /// # Ok(()) }
    /// ```
    pub async fn end_sleep(&self, queue: &str, id: &str, step: &str) -> Result<bool, Error> {
        let [queue, id, step] = [queue, id, step].map(str::to_owned);
        let response = self.call(Repeat::Safe, EndSleepRequest { queue, id, step }).await;
        Ok(response?.ended)
    }

    /// Runs the handler of a suspended package again, so that new code can change what it waits for. Its timers and children
    /// keep running. Returns false if no such package is suspended. [`Action::Wake`] wakes many packages.
    ///
    /// ```no_run
    /// # async fn example(client: wharf_client::Client) -> Result<(), wharf_client::Error> {
    /// client.wake("orders", "order-7").await?;
    /// # Ok(()) }
    /// ```
    pub async fn wake(&self, queue: &str, id: &str) -> Result<bool, Error> {
        let mut report = self.change_packages(&Filter::queue(queue).ids([id]), &Action::Wake).await?;
        report.reasons.pop().map_or(Ok(report.count > 0), |(_, error)| Err(error))
    }
}
