//! Dead packages, grouped by error.

use wharf_base::proto::v1::{ListFailuresRequest, PurgeFailuresRequest, RetryFailuresRequest};

use super::call::Repeat;
use super::{Client, Error, FailureSelector, Failures};

impl Client {
    /// Returns the largest groups of dead packages with the same error, in `queue` or, if that is empty, in all queues.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use wharf_client::{Client, FailureSelector};
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// for group in client.list_failures("").await?.groups {
    ///     if group.pattern.contains("timed out") {
    ///         let selector = FailureSelector { queue: group.queue, pattern: Some(group.pattern), max_revision: 0 };
    ///         client.retry_failures(selector).await?;
    ///     }
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn list_failures(&self, queue: &str) -> Result<Failures, Error> {
        self.call(Repeat::Read, ListFailuresRequest { queue: queue.to_owned() }).await
    }

    /// Counts the selected packages, and returns a selector for exactly those.
    pub async fn count_failures(&self, selector: FailureSelector) -> Result<(u64, FailureSelector), Error> {
        let request = PurgeFailuresRequest { selector: Some(selector.clone()), validate_only: true };
        let counted = self.call(Repeat::Read, request).await?;
        let max_revision = if selector.max_revision == 0 { counted.revision } else { selector.max_revision };
        Ok((counted.count, FailureSelector { max_revision, ..selector }))
    }

    /// Requeues the selected packages, and returns their number.
    pub async fn retry_failures(&self, selector: FailureSelector) -> Result<u64, Error> {
        let request = RetryFailuresRequest { selector: Some(selector), validate_only: false };
        Ok(self.call(Repeat::IfNotApplied, request).await?.count)
    }

    /// Removes the selected packages, and returns their number.
    pub async fn purge_failures(&self, selector: FailureSelector) -> Result<u64, Error> {
        let request = PurgeFailuresRequest { selector: Some(selector), validate_only: false };
        Ok(self.call(Repeat::IfNotApplied, request).await?.count)
    }
}
