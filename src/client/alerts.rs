//! Alert methods of [`Client`].

use wharf_base::proto::v1::{
    CreateAlertRequest, DeleteAlertRequest, GetAlertRequest, ListAlertsRequest, TestAlertRequest,
};

use super::call::{Repeat, deleted, pages};
use super::error::malformed;
use super::queues::unless_conditional;
use super::{Alert, Client, Error};

impl Client {
    /// Creates an alert. Succeeds if an identical alert exists, and fails with `ALERT_EXISTS` if its definition
    /// differs.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use wharf_client::Client;
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use wharf_client::{Alert, alert::{PackageDied, When}};
    ///
    /// let when = When::PackageDied(PackageDied { queue: "mail".into(), ..Default::default() });
    /// let alert = Alert { name: "dead-mail".into(), when: Some(when), queue: "ops".into(), ..Default::default() };
    /// client.create_alert(alert).await?;
    /// # Ok(()) }
    /// ```
    pub async fn create_alert(&self, alert: Alert) -> Result<Alert, Error> {
        let request = CreateAlertRequest { alert: Some(alert) };
        self.call(Repeat::Safe, request).await?.alert.ok_or_else(|| malformed("the alert is missing"))
    }

    /// Returns an alert and its current status, or fails with `ALERT_NOT_FOUND`.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use wharf_client::Client;
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// println!("fired {} times", client.get_alert("dead-mail").await?.fired);
    /// # Ok(()) }
    /// ```
    pub async fn get_alert(&self, name: &str) -> Result<Alert, Error> {
        let request = GetAlertRequest { name: name.to_owned(), stale_ok: false };
        self.call(Repeat::Read, request).await?.alert.ok_or_else(|| malformed("the alert is missing"))
    }

    /// Returns all alerts whose names start with `prefix`, in name order.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use wharf_client::Client;
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let raised = client.list_alerts("").await?.into_iter().filter(|alert| alert.raised).count();
    /// # Ok(()) }
    /// ```
    pub async fn list_alerts(&self, prefix: &str) -> Result<Vec<Alert>, Error> {
        pages(|page_token| async move {
            let request = ListAlertsRequest { prefix: prefix.to_owned(), page_token, ..Default::default() };
            let page = self.call(Repeat::Read, request).await?;
            Ok((page.alerts, page.next_page_token))
        })
        .await
    }

    /// Deletes an alert. With `if_revision`, fails with `REVISION_MISMATCH` unless the alert is at that revision.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use wharf_client::Client;
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// client.delete_alert("dead-mail", None).await?;
    /// # Ok(()) }
    /// ```
    pub async fn delete_alert(&self, name: &str, if_revision: Option<u64>) -> Result<(), Error> {
        let request = DeleteAlertRequest { name: name.to_owned(), if_revision };
        deleted(self.call(unless_conditional(if_revision), request).await)
    }

    /// Fires an alert once, to test its destination. The client retries after a lost response, so it can fire twice.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use wharf_client::Client;
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// client.test_alert("dead-mail").await?;
    /// # Ok(()) }
    /// ```
    pub async fn test_alert(&self, name: &str) -> Result<Alert, Error> {
        let request = TestAlertRequest { name: name.to_owned() };
        self.call(Repeat::Safe, request).await?.alert.ok_or_else(|| malformed("the alert is missing"))
    }
}
