//! Follows a job through dead-letter queues and redrives.

use bytes::Bytes;
use wharf_base::proto::v1::{GetJobRequest, GetJobResponse, JobIdentity, RetryJobRequest};

use super::call::Repeat;
use super::{Client, Error, Package, State};

/// A submitted package, or the dead letter or redriven copy that now stands for it.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Job {
    /// The latest record that the caller may read, with its payload.
    pub current: Package,
    /// DEAD if `current` is a dead letter, and otherwise the state of `current`.
    pub state: State,
    /// Where and when the job was submitted, if `current` is a copy.
    pub original: Option<JobIdentity>,
    /// Whether [`Client::retry_job`] applies to it.
    pub retriable: bool,
    /// It was cancelled because a dependency died, and returns when that is retried.
    pub stranded: bool,
}

impl Client {
    /// Returns the current record of the job that was submitted with this id, or that has a copy with it.
    ///
    /// ```no_run
    /// # async fn example(client: wharf_client::Client) -> Result<(), wharf_client::Error> {
    /// println!("it is now in {}", client.get_job("orders", "order-7").await?.current.queue);
    /// # Ok(()) }
    /// ```
    pub async fn get_job(&self, queue: &str, id: &str) -> Result<Job, Error> {
        self.find_job(queue, id, false).await
    }

    /// Returns the job that [`Client::retry_job`] would find. Unlike [`Client::get_job`], that can be a dead one whose id was
    /// removed before the upgrade to 0.3, although another job may have had the id since.
    ///
    /// ```no_run
    /// # async fn example(client: wharf_client::Client) -> Result<(), wharf_client::Error> {
    /// println!("retriable: {}", client.get_job_to_retry("orders", "order-7").await?.retriable);
    /// # Ok(()) }
    /// ```
    pub async fn get_job_to_retry(&self, queue: &str, id: &str) -> Result<Job, Error> {
        self.find_job(queue, id, true).await
    }

    async fn find_job(&self, queue: &str, id: &str, for_retry: bool) -> Result<Job, Error> {
        let (queue, id) = (queue.to_owned(), id.to_owned());
        let request = GetJobRequest { queue, id, stale_ok: false, with_payload: true, for_retry };
        let GetJobResponse { package, state, original, retriable, stranded, resubmission: _, revision: _ } =
            self.call(Repeat::Safe, request).await?;
        let state = State::try_from(state).unwrap_or_default();
        Ok(Job { current: package.unwrap_or_default(), state, original, retriable, stranded })
    }

    /// Runs a dead job again, also from a dead-letter queue, and returns the record that will run. `payload` replaces its
    /// payload, which needs the permission `read-payload`. `if_revision` is that of the current record.
    ///
    /// ```no_run
    /// # async fn example(client: wharf_client::Client) -> Result<(), wharf_client::Error> {
    /// client.retry_job("mail", "welcome-7", Some("ada@example.com".into()), None).await?;
    /// # Ok(()) }
    /// ```
    pub async fn retry_job(
        &self,
        queue: &str,
        id: &str,
        payload: Option<Bytes>,
        if_revision: Option<u64>,
    ) -> Result<Package, Error> {
        let request = RetryJobRequest { queue: queue.to_owned(), id: id.to_owned(), payload, if_revision };
        Ok(self.call(Repeat::IfNotApplied, request).await?.package.unwrap_or_default())
    }
}
