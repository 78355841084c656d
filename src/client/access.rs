//! [`Client`] methods for the objects that send packages to queues, their owners, and client certificates.

use wharf_base::proto::v1::{AdoptReferencesRequest, GetCertificatePolicyRequest, RemoveReferenceRequest};

use super::call::{Repeat, pages};
use super::{CertificatePolicy, Client, Error, Reference, ReferenceQuery, ReferenceType};

impl Client {
    /// Returns the routes, alerts, schedules, batches and dead-letter settings that match a query.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use wharf_client::{Client, ReferenceQuery};
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// for found in client.list_references(&ReferenceQuery { queue: "inbox".into(), ..Default::default() }).await? {
    ///     client.remove_reference("inbox", found.r#type(), &found.name).await?;
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn list_references(&self, query: &ReferenceQuery) -> Result<Vec<Reference>, Error> {
        pages(|page_token| async move {
            let page = self.call(Repeat::Read, ReferenceQuery { page_token, ..query.clone() }).await?;
            Ok((page.references, page.next_page_token))
        })
        .await
    }

    /// Deletes an object that sends to `queue`, or clears another queue's `dead_letter_queue`. Returns whether it existed.
    pub async fn remove_reference(&self, queue: &str, r#type: ReferenceType, name: &str) -> Result<bool, Error> {
        let request = RemoveReferenceRequest { queue: queue.to_owned(), r#type: r#type.into(), name: name.to_owned() };
        Ok(self.call(Repeat::IfNotApplied, request).await?.removed)
    }

    /// Takes over a principal's references, and returns their number. Requires the permission `admin`.
    pub async fn adopt_references(&self, owner: &str) -> Result<u64, Error> {
        Ok(self.call(Repeat::IfNotApplied, AdoptReferencesRequest { owner: owner.to_owned() }).await?.adopted)
    }

    /// Returns which client certificates one of the nodes accepts. Requires the permission `admin`.
    pub async fn certificate_policy(&self) -> Result<CertificatePolicy, Error> {
        self.call(Repeat::Read, GetCertificatePolicyRequest {}).await
    }
}
