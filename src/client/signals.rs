//! Sends signals to packages, and reads their durable steps.

use bytes::Bytes;
use wharf_base::proto::v1::{ListStepsRequest, ListStepsResponse, SignalPackageRequest};

use super::call::Repeat;
use super::{Client, Error};

impl Client {
    /// Stores a signal on a package, and wakes it if it waits for that signal. Returns true if it already had the signal.
    ///
    /// A name is written once: another value fails with `STEP_CONFLICT`.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(client: wharf_client::Client) -> Result<(), wharf_client::Error> {
    /// client.signal("orders", "order-7", "approved", "yes", "text/plain").await?;
    /// # Ok(()) }
    /// ```
    pub async fn signal(
        &self,
        queue: &str,
        id: &str,
        name: &str,
        value: impl Into<Bytes>,
        content_type: &str,
    ) -> Result<bool, Error> {
        let [queue, id, name, content_type] = [queue, id, name, content_type].map(str::to_owned);
        let request = SignalPackageRequest { queue, id, name, value: value.into(), content_type, key: self.mint_id() };
        Ok(self.call(Repeat::Safe, request).await?.duplicate)
    }

    /// Returns a package's steps, signals and unread messages, oldest first. Their values need the permission `read-payload`.
    /// An [undo](crate::Delivery::undo) has `undo` set, and a rollback is an entry of the type ROLLBACK with its cause in `error`.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(client: wharf_client::Client) -> Result<(), wharf_client::Error> {
    /// for step in client.steps("orders", "order-7").await?.steps {
    ///     println!("{}: {:?}", step.name, step.status());
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn steps(&self, queue: &str, id: &str) -> Result<ListStepsResponse, Error> {
        let request =
            ListStepsRequest { queue: queue.to_owned(), id: id.to_owned(), with_values: true, stale_ok: false };
        self.call(Repeat::Read, request).await
    }
}
