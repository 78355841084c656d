//! [`Client`] methods for quotas, which limit the resources of a set of queues.

use wharf_base::proto::v1::{DeleteQuotaRequest, ListQuotasRequest, SetQuotaRequest};

use super::call::Repeat;
use super::error::malformed;
use super::{Client, Error, Quota};

impl Client {
    /// Creates a quota, or replaces all of its limits. Requires the permission `admin`.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use wharf_client::{Client, Quota};
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// client.set_quota(Quota { pattern: "billing/*".into(), max_packages: Some(100_000), ..Default::default() }).await?;
    /// # Ok(()) }
    /// ```
    pub async fn set_quota(&self, quota: Quota) -> Result<Quota, Error> {
        self.call(Repeat::Safe, SetQuotaRequest { quota: Some(quota) })
            .await?
            .quota
            .ok_or_else(|| malformed("the quota is missing"))
    }

    /// Deletes a quota, and returns whether it existed. Requires the permission `admin`.
    pub async fn delete_quota(&self, pattern: &str) -> Result<bool, Error> {
        Ok(self.call(Repeat::IfNotApplied, DeleteQuotaRequest { pattern: pattern.to_owned() }).await?.deleted)
    }

    /// Returns the quotas that the caller may read, with their usage.
    pub async fn list_quotas(&self) -> Result<Vec<Quota>, Error> {
        Ok(self.call(Repeat::Read, ListQuotasRequest::default()).await?.quotas)
    }
}
