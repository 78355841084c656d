//! Calls about alerts.

use wharf_base::proto::v1::{
    CreateAlertRequest, DeleteAlertRequest, GetAlertRequest, ListAlertsRequest, TestAlertRequest,
};

use super::call::{Repeat, gone, pages};
use super::error::malformed;
use super::queues::unless_conditional;
use super::{Alert, Client, Error};

impl Client {
    /// Creates an alert. The same name with the same content answers as the first time.
    pub async fn create_alert(&self, alert: Alert) -> Result<Alert, Error> {
        let request = CreateAlertRequest { alert: Some(alert) };
        self.call(Repeat::Safe, request).await?.alert.ok_or_else(|| malformed("an answer without its alert"))
    }

    pub async fn get_alert(&self, name: &str) -> Result<Alert, Error> {
        let request = GetAlertRequest { name: name.to_owned(), stale_ok: false };
        self.call(Repeat::Read, request).await?.alert.ok_or_else(|| malformed("an answer without its alert"))
    }

    /// All alerts whose name begins with `prefix`, by name.
    pub async fn list_alerts(&self, prefix: &str) -> Result<Vec<Alert>, Error> {
        pages(|page_token| async move {
            let request = ListAlertsRequest { prefix: prefix.to_owned(), page_token, ..Default::default() };
            let page = self.call(Repeat::Read, request).await?;
            Ok((page.alerts, page.next_page_token))
        })
        .await
    }

    pub async fn delete_alert(&self, name: &str, if_revision: Option<u64>) -> Result<(), Error> {
        let request = DeleteAlertRequest { name: name.to_owned(), if_revision };
        gone(self.call(unless_conditional(if_revision), request).await)
    }

    /// Fires it once by hand. A try whose answer was lost is repeated, so it may fire twice.
    pub async fn test_alert(&self, name: &str) -> Result<Alert, Error> {
        let request = TestAlertRequest { name: name.to_owned() };
        self.call(Repeat::Safe, request).await?.alert.ok_or_else(|| malformed("an answer without its alert"))
    }
}
