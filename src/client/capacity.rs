//! [`Client`] methods for what happens when a quota or a subscriber is full.

use wharf_base::proto::v1::{
    ListQuotaPoliciesRequest, ListRoutePoliciesRequest, UpdateQuotaPolicyRequest, UpdateRoutePolicyRequest,
};

use super::call::Repeat;
use super::error::malformed;
use super::{Client, Error, QuotaPolicy, RateLimit, RoutePolicy};

impl Client {
    /// Sets the size at which a quota's accepted work is parked. `None` restores the default of four times its `max_bytes`.
    /// Requires the permission `admin`.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(client: wharf_client::Client) -> Result<(), wharf_client::Error> {
    /// client.set_ceiling("billing/*", Some(10 << 30)).await?;
    /// # Ok(()) }
    /// ```
    pub async fn set_ceiling(&self, pattern: &str, bytes: Option<u64>) -> Result<QuotaPolicy, Error> {
        let (pattern, ceiling_bytes) = (pattern.to_owned(), Some(bytes.unwrap_or(0)));
        self.update_quota_policy(UpdateQuotaPolicyRequest { pattern, ceiling_bytes, submit_rate: None }).await
    }

    /// Limits the rate of a quota's new packages, or removes that limit. Requires the permission `admin`.
    pub async fn set_submit_rate(&self, pattern: &str, rate: Option<RateLimit>) -> Result<QuotaPolicy, Error> {
        let (pattern, submit_rate) = (pattern.to_owned(), Some(rate.unwrap_or_default()));
        self.update_quota_policy(UpdateQuotaPolicyRequest { pattern, ceiling_bytes: None, submit_rate }).await
    }

    async fn update_quota_policy(&self, request: UpdateQuotaPolicyRequest) -> Result<QuotaPolicy, Error> {
        self.call(Repeat::Safe, request).await?.policy.ok_or_else(|| malformed("the policy is missing"))
    }

    /// Returns the ceilings and submit rates of the quotas that the caller may read.
    pub async fn list_quota_policies(&self) -> Result<Vec<QuotaPolicy>, Error> {
        Ok(self.call(Repeat::Read, ListQuotaPoliciesRequest::default()).await?.policies)
    }

    /// Sets whether a route's queue can refuse another team's publish, instead of missing its copy. Requires the permission
    /// `admin`.
    pub async fn set_route_required(&self, name: &str, required: bool) -> Result<RoutePolicy, Error> {
        let request = UpdateRoutePolicyRequest { name: name.to_owned(), required };
        self.call(Repeat::Safe, request).await?.policy.ok_or_else(|| malformed("the policy is missing"))
    }

    /// Returns the routes with this prefix that are required or have missed a copy.
    pub async fn list_route_policies(&self, prefix: &str) -> Result<Vec<RoutePolicy>, Error> {
        let request = ListRoutePoliciesRequest { prefix: prefix.to_owned(), stale_ok: false };
        Ok(self.call(Repeat::Read, request).await?.policies)
    }
}
