//! Queue and worker administration methods of [`Client`].

use std::time::Duration;

use wharf_base::proto::durations::duration;
use wharf_base::proto::v1::{
    CreateQueueRequest, DeleteQueueRequest, DrainWorkerRequest, GetQueueRequest, ListQueuesRequest, ListWorkersRequest,
    PauseQueueRequest, RedriveQueueRequest, ResumeQueueRequest, SealQueueRequest, UnsealQueueRequest,
    UpdateQueueRequest, WaitQueueRequest,
};
use wharf_base::types::{QueueName, limits};

use super::call::{Repeat, deleted, pages};
use super::error::malformed;
use super::{Client, Error, Queue, QueueSettings, WorkerInfo};

/// A conditional request is not idempotent: if the first attempt changed the revision, a retry would be rejected.
pub(super) fn unless_conditional(if_revision: Option<u64>) -> Repeat {
    if if_revision.is_none() { Repeat::Safe } else { Repeat::IfNotApplied }
}

impl Client {
    /// Creates a queue. Unset settings take their defaults. Succeeds if an identical queue exists, and fails with
    /// `QUEUE_EXISTS` if its settings differ.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use wharf_client::{Client, QueueSettings};
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// client.create_queue("mail", QueueSettings { max_attempts: Some(3), ..Default::default() }).await?;
    /// # Ok(()) }
    /// ```
    pub async fn create_queue(&self, name: &str, settings: QueueSettings) -> Result<Queue, Error> {
        self.create_queue_with_defaults(name, settings, false).await
    }

    /// For restoring a queue. See `CreateQueueRequest.legacy_defaults`.
    #[doc(hidden)]
    pub async fn create_queue_with_defaults(
        &self,
        name: &str,
        settings: QueueSettings,
        legacy_defaults: bool,
    ) -> Result<Queue, Error> {
        let request = CreateQueueRequest { name: name.to_owned(), settings: Some(settings), legacy_defaults };
        let response = self.call(Repeat::Safe, request).await?;
        some(response.queue)
    }

    /// Creates a temporary queue with a unique name, for example to receive replies. Several workers can share it.
    ///
    /// The queue and its packages are deleted after `expire_after_idle` without workers. Default: 5 minutes.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use wharf_client::{Client, NewPackage, QueueSettings};
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let replies = client.create_private_queue(QueueSettings::default()).await?;
    /// client.submit(NewPackage::new("square", "12").with_reply_to(replies.name)).await?;
    /// # Ok(()) }
    /// ```
    pub async fn create_private_queue(&self, mut settings: QueueSettings) -> Result<Queue, Error> {
        let idle = || duration(Duration::from_millis(limits::PRIVATE_QUEUE_IDLE_MS));
        settings.expire_after_idle.get_or_insert_with(idle);
        // The client chooses the name, so that a retry does not create a second queue.
        self.create_queue(&QueueName::private(&self.mint_id()), settings).await
    }

    /// Returns a queue with its settings and statistics, or fails with `QUEUE_NOT_FOUND`.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use wharf_client::Client;
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let backlog = client.get_queue("mail").await?.stats.unwrap_or_default().ready;
    /// # Ok(()) }
    /// ```
    pub async fn get_queue(&self, name: &str) -> Result<Queue, Error> {
        let request = GetQueueRequest { name: name.to_owned(), stale_ok: false };
        let response = self.call(Repeat::Read, request).await?;
        some(response.queue)
    }

    /// Returns all queues whose names start with `prefix`, in name order.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use wharf_client::Client;
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// for queue in client.list_queues("billing/").await? {
    ///     println!("{}", queue.name);
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn list_queues(&self, prefix: &str) -> Result<Vec<Queue>, Error> {
        pages(|page_token| async move {
            let request = ListQueuesRequest { prefix: prefix.to_owned(), page_token, ..Default::default() };
            let page = self.call(Repeat::Read, request).await?;
            Ok((page.queues, page.next_page_token))
        })
        .await
    }

    /// Updates the settings named in `paths`, such as `lease`, or all that are set if `paths` is empty.
    ///
    /// With `if_revision`, fails with `REVISION_MISMATCH` unless the queue is at that revision. Without it, a delayed
    /// attempt can overwrite a newer update.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use wharf_client::{Client, QueueSettings};
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let revision = client.get_queue("mail").await?.revision;
    /// let settings = QueueSettings { max_attempts: Some(10), ..Default::default() };
    /// client.update_queue("mail", settings, &["max_attempts"], Some(revision)).await?;
    /// # Ok(()) }
    /// ```
    pub async fn update_queue(
        &self,
        name: &str,
        settings: QueueSettings,
        paths: &[&str],
        if_revision: Option<u64>,
    ) -> Result<Queue, Error> {
        let queue = Queue { name: name.to_owned(), settings: Some(settings), ..Default::default() };
        let paths = paths.iter().map(ToString::to_string).collect();
        let update_mask = Some(prost_types::FieldMask { paths });
        let request = UpdateQueueRequest { queue: Some(queue), update_mask, if_revision };
        let response = self.call(unless_conditional(if_revision), request).await?;
        some(response.queue)
    }

    /// Deletes a queue and its packages. Without `force`, fails with `QUEUE_NOT_EMPTY` if it holds unfinished or DEAD
    /// packages. A delayed attempt can delete a newer queue with the same name.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use wharf_client::Client;
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// client.delete_queue("mail", false).await?;
    /// # Ok(()) }
    /// ```
    pub async fn delete_queue(&self, name: &str, force: bool) -> Result<(), Error> {
        let request = DeleteQueueRequest { name: name.to_owned(), force };
        let answer = self.call(Repeat::Safe, request).await;
        deleted(answer)
    }

    /// Stops deliveries from a queue. Existing leases continue. Without `if_revision`, a delayed attempt can take
    /// effect after a later [`Self::resume_queue`].
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use wharf_client::Client;
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// client.pause_queue("mail", None).await?;
    /// # Ok(()) }
    /// ```
    pub async fn pause_queue(&self, name: &str, if_revision: Option<u64>) -> Result<Queue, Error> {
        let request = PauseQueueRequest { name: name.to_owned(), if_revision };
        let response = self.call(unless_conditional(if_revision), request).await?;
        some(response.queue)
    }

    /// Resumes deliveries from a paused queue. With `if_revision`, the queue must be at that revision.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use wharf_client::Client;
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// client.resume_queue("mail", None).await?;
    /// # Ok(()) }
    /// ```
    pub async fn resume_queue(&self, name: &str, if_revision: Option<u64>) -> Result<Queue, Error> {
        let request = ResumeQueueRequest { name: name.to_owned(), if_revision };
        let response = self.call(unless_conditional(if_revision), request).await?;
        some(response.queue)
    }

    /// Makes a queue reject new submits. The queue ends once it has no SCHEDULED, READY or LEASED packages. Without
    /// `if_revision`, a delayed attempt can take effect after a later [`Self::unseal_queue`].
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use wharf_client::Client;
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// client.seal_queue("import", None).await?;
    /// # Ok(()) }
    /// ```
    pub async fn seal_queue(&self, name: &str, if_revision: Option<u64>) -> Result<Queue, Error> {
        let request = SealQueueRequest { name: name.to_owned(), if_revision };
        let response = self.call(unless_conditional(if_revision), request).await?;
        some(response.queue)
    }

    /// Makes a sealed queue accept submits again. With `if_revision`, the queue must be at that revision.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use wharf_client::Client;
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// client.unseal_queue("import", None).await?;
    /// # Ok(()) }
    /// ```
    pub async fn unseal_queue(&self, name: &str, if_revision: Option<u64>) -> Result<Queue, Error> {
        let request = UnsealQueueRequest { name: name.to_owned(), if_revision };
        let response = self.call(unless_conditional(if_revision), request).await?;
        some(response.queue)
    }

    /// Waits up to `within` for a sealed queue to end, across leader changes. Returns it with its final statistics.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # use wharf_client::Client;
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// client.seal_queue("import", None).await?;
    /// let queue = client.wait_queue("import", Duration::from_secs(3600)).await?;
    /// println!("{} failed", queue.stats.unwrap_or_default().dead);
    /// # Ok(()) }
    /// ```
    pub async fn wait_queue(&self, name: &str, within: Duration) -> Result<Queue, Error> {
        let request = WaitQueueRequest { name: name.to_owned() };
        let response = self.call_long(within, request).await?;
        some(response.queue)
    }

    /// Requeues up to `max` DEAD packages and dead letters of `from` in `to`, and returns their number. An empty `to`
    /// means each package's original queue, and a `max` of 0 means all.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use wharf_client::Client;
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let redriven = client.redrive_queue("mail-dead", "", 0).await?;
    /// # Ok(()) }
    /// ```
    pub async fn redrive_queue(&self, from: &str, to: &str, max: u64) -> Result<u64, Error> {
        let request = RedriveQueueRequest { from: from.to_owned(), to: to.to_owned(), max };
        let response = self.call(Repeat::IfNotApplied, request).await?;
        Ok(response.redriven)
    }

    /// Returns the worker sessions of `queue`, or of all queues if `queue` is empty.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use wharf_client::Client;
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// for worker in client.list_workers("mail").await? {
    ///     println!("{} holds {} leases", worker.worker, worker.leased);
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn list_workers(&self, queue: &str) -> Result<Vec<WorkerInfo>, Error> {
        pages(|page_token| async move {
            let request = ListWorkersRequest { queue: queue.to_owned(), page_token, ..Default::default() };
            let page = self.call(Repeat::Read, request).await?;
            Ok((page.workers, page.next_page_token))
        })
        .await
    }

    /// Asks a worker session to finish its running packages and disconnect. Does not wait for it to do so.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use wharf_client::Client;
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// for worker in client.list_workers("mail").await? {
    ///     client.drain_worker(&worker.session).await?;
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn drain_worker(&self, session: &str) -> Result<WorkerInfo, Error> {
        let request = DrainWorkerRequest { session: session.to_owned() };
        let response = self.call(Repeat::Safe, request).await?;
        response.worker.ok_or_else(|| malformed("the worker is missing"))
    }
}

fn some(queue: Option<Queue>) -> Result<Queue, Error> {
    queue.ok_or_else(|| malformed("the queue is missing"))
}
