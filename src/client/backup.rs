//! [`Client`] methods for backups, restores and finalizing upgrades.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep, timeout};
use tonic::Streaming;
use wharf_base::proto::v1::backup_service_client::BackupServiceClient;
use wharf_base::proto::v1::{
    ConfirmBackupRequest, CreateBackupRequest, CreateBackupResponse, FinalizeUpgradeRequest, FinalizeUpgradeResponse,
    RestorePackagesRequest, RestoredPackage,
};
use wharf_base::types::limits;

use super::backoff::Backoff;
use super::call::Repeat;
use super::{Client, Error};

const STALL: Duration = Duration::from_millis(limits::BACKUP_STALL_MS);

/// A backup file that is being streamed. See [`Client::backup`].
pub struct Backup {
    stream: Streaming<CreateBackupResponse>,
    percent: u32,
}

impl Backup {
    /// The next bytes of the file, or `None` once it is complete. After an error, start a new backup.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Error> {
        let next = timeout(STALL, self.stream.message()).await;
        let next = next.map_err(|_| Error::deadline(format!("the node sent nothing for {STALL:?}")).certain())?;
        let response = next.map_err(|status| Error::from_status(&status).certain())?;
        self.percent = response.as_ref().map_or(100, |response| response.percent);
        Ok(response.map(|response| response.data))
    }

    /// Estimated progress, from 0 to 100.
    pub fn percent(&self) -> u32 {
        self.percent
    }
}

impl Client {
    /// Starts a backup that contains everything confirmed so far.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use std::io::Write;
    /// # async fn example(client: wharf_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let (mut backup, mut file) = (client.backup().await?, std::fs::File::create("wharf.backup")?);
    /// while let Some(data) = backup.next().await? {
    ///     file.write_all(&data)?;
    /// }
    /// file.sync_all()?;
    /// client.confirm_backup().await?;
    /// # Ok(()) }
    /// ```
    pub async fn backup(&self) -> Result<Backup, Error> {
        let (deadline, mut backoff) = (Instant::now() + self.timeout, Backoff::new(self.nodes.env().random.clone()));
        // A node streams one backup at a time, and it may still start an attempt whose response did not arrive.
        let mut has_abandoned = false;
        loop {
            let error = match self.open_backup().await {
                Ok(stream) => return Ok(Backup { stream, percent: 0 }),
                Err(error) => error,
            };
            has_abandoned |= error.is_unknown();
            let can_retry = error.is_transient() || (has_abandoned && error.reason() == "BACKUP_UNDER_WAY");
            let pause = backoff.pause(error.retry_after());
            if !can_retry || Instant::now() + pause >= deadline {
                return Err(error.certain());
            }
            sleep(pause).await;
        }
    }

    async fn open_backup(&self) -> Result<Streaming<CreateBackupResponse>, Error> {
        let node = self.nodes.pick().await?;
        let within = self.timeout.min(Duration::from_millis(limits::CLIENT_TRY_MS));
        let mut service = BackupServiceClient::new(node.channel.clone());
        let error = match timeout(within, service.create_backup(CreateBackupRequest {})).await {
            Ok(Ok(response)) => return Ok(response.into_inner()),
            Ok(Err(status)) => Error::from_status(&status),
            Err(_) => Error::deadline(format!("{} did not respond within {within:?}", node.addr)),
        };
        self.report_error(&node, &error);
        Err(error)
    }

    /// Records that a backup has been stored, for `wharf doctor` and the metrics.
    pub async fn confirm_backup(&self) -> Result<(), Error> {
        self.call(Repeat::Safe, ConfirmBackupRequest {}).await.map(drop)
    }

    /// Submits packages from a backup. Each result is true if the package was restored, and false if it was skipped.
    pub async fn restore_packages(&self, packages: Vec<RestoredPackage>) -> Result<Vec<Result<bool, Error>>, Error> {
        let results = self.restore_packages_with_reasons(packages).await?;
        Ok(results.into_iter().map(|result| result.map(|skipped| skipped.is_none())).collect())
    }

    /// Like [`Client::restore_packages`]. Each result is `None` if the package was restored, or else why it was skipped.
    pub async fn restore_packages_with_reasons(
        &self,
        packages: Vec<RestoredPackage>,
    ) -> Result<Vec<Result<Option<String>, Error>>, Error> {
        let response = self.call(Repeat::Safe, RestorePackagesRequest { packages }).await?;
        let results = response.results.iter().zip(response.skip_reasons).map(|(result, reason)| match &result.error {
            Some(error) => Err(Error::from_rpc(error)),
            None => Ok(result.duplicate.then_some(reason)),
        });
        Ok(results.collect())
    }

    /// Raises the machine version to the highest that every member supports. An upgrade cannot be rolled back afterwards.
    pub async fn finalize_upgrade(&self) -> Result<FinalizeUpgradeResponse, Error> {
        self.call(Repeat::Safe, FinalizeUpgradeRequest {}).await
    }
}
