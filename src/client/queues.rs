//! Calls about queues and workers.

use std::time::Duration;

use wharf_base::proto::durations::duration;
use wharf_base::proto::v1::{
    CreateQueueRequest, DeleteQueueRequest, DrainWorkerRequest, GetQueueRequest, ListQueuesRequest, ListWorkersRequest,
    PauseQueueRequest, RedriveQueueRequest, ResumeQueueRequest, SealQueueRequest, UnsealQueueRequest,
    UpdateQueueRequest, WaitQueueRequest,
};
use wharf_base::types::{QueueName, limits};

use super::call::{Repeat, gone, pages};
use super::error::malformed;
use super::{Client, Error, Queue, QueueSettings, WorkerInfo};

/// What may be sent again when its outcome is not known: with a revision to match, the second try
/// would be refused for the first one's change.
pub(super) fn unless_conditional(if_revision: Option<u64>) -> Repeat {
    if if_revision.is_none() { Repeat::Safe } else { Repeat::IfNotApplied }
}

impl Client {
    /// Creates a queue. The same name with the same settings answers as the first time.
    pub async fn create_queue(&self, name: &str, settings: QueueSettings) -> Result<Queue, Error> {
        let request = CreateQueueRequest { name: name.to_owned(), settings: Some(settings) };
        let response = self.call(Repeat::Safe, request).await?;
        some(response.queue)
    }

    /// Creates a queue under a name that nobody else has: an address to listen at, such as for replies, which several
    /// workers may share. It goes, with all that is in it, once no worker has had it for `expire_after_idle`; 5 minutes
    /// if that is not set.
    pub async fn create_private_queue(&self, mut settings: QueueSettings) -> Result<Queue, Error> {
        let idle = || duration(Duration::from_millis(limits::PRIVATE_QUEUE_IDLE_MS));
        settings.expire_after_idle.get_or_insert_with(idle);
        // Named here, so that a second try makes no second queue.
        self.create_queue(&QueueName::private(&self.mint_id()), settings).await
    }

    pub async fn get_queue(&self, name: &str) -> Result<Queue, Error> {
        let request = GetQueueRequest { name: name.to_owned(), stale_ok: false };
        let response = self.call(Repeat::Read, request).await?;
        some(response.queue)
    }

    /// All queues whose name begins with `prefix`.
    pub async fn list_queues(&self, prefix: &str) -> Result<Vec<Queue>, Error> {
        pages(|page_token| async move {
            let request = ListQueuesRequest { prefix: prefix.to_owned(), page_token, ..Default::default() };
            let page = self.call(Repeat::Read, request).await?;
            Ok((page.queues, page.next_page_token))
        })
        .await
    }

    /// Changes the settings named by `paths`, such as `lease`. Without `if_revision` a try that was held up on its way may
    /// undo what others have changed since.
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

    /// Deletes a queue. Without `force` it must be empty but for finished packages. A try that was held up on its way deletes
    /// what was created under the name since.
    pub async fn delete_queue(&self, name: &str, force: bool) -> Result<(), Error> {
        let request = DeleteQueueRequest { name: name.to_owned(), force };
        let answer = self.call(Repeat::Safe, request).await;
        gone(answer)
    }

    /// Stops delivery. What is leased goes on. Without `if_revision` a try that was held up may come after the resume.
    pub async fn pause_queue(&self, name: &str, if_revision: Option<u64>) -> Result<Queue, Error> {
        let request = PauseQueueRequest { name: name.to_owned(), if_revision };
        let response = self.call(unless_conditional(if_revision), request).await?;
        some(response.queue)
    }

    pub async fn resume_queue(&self, name: &str, if_revision: Option<u64>) -> Result<Queue, Error> {
        let request = ResumeQueueRequest { name: name.to_owned(), if_revision };
        let response = self.call(unless_conditional(if_revision), request).await?;
        some(response.queue)
    }

    /// No new packages from outside. Once nothing is scheduled, ready or leased, the queue has ended. Without `if_revision`
    /// a try that was held up on its way may come after the unseal.
    pub async fn seal_queue(&self, name: &str, if_revision: Option<u64>) -> Result<Queue, Error> {
        let request = SealQueueRequest { name: name.to_owned(), if_revision };
        let response = self.call(unless_conditional(if_revision), request).await?;
        some(response.queue)
    }

    pub async fn unseal_queue(&self, name: &str, if_revision: Option<u64>) -> Result<Queue, Error> {
        let request = UnsealQueueRequest { name: name.to_owned(), if_revision };
        let response = self.call(unless_conditional(if_revision), request).await?;
        some(response.queue)
    }

    /// Waits until the queue has ended; answers with the counts. Survives changes of the leader.
    pub async fn wait_queue(&self, name: &str, within: Duration) -> Result<Queue, Error> {
        let request = WaitQueueRequest { name: name.to_owned() };
        let response = self.call_long(within, request).await?;
        some(response.queue)
    }

    /// Submits DEAD packages of `from` to `to` (empty: back to where they came from), at most `max`
    /// (0: all). Answers how many.
    pub async fn redrive_queue(&self, from: &str, to: &str, max: u64) -> Result<u64, Error> {
        let request = RedriveQueueRequest { from: from.to_owned(), to: to.to_owned(), max };
        let response = self.call(Repeat::IfNotApplied, request).await?;
        Ok(response.redriven)
    }

    /// The sessions that work on `queue` (empty: all).
    pub async fn list_workers(&self, queue: &str) -> Result<Vec<WorkerInfo>, Error> {
        pages(|page_token| async move {
            let request = ListWorkersRequest { queue: queue.to_owned(), page_token, ..Default::default() };
            let page = self.call(Repeat::Read, request).await?;
            Ok((page.workers, page.next_page_token))
        })
        .await
    }

    /// Tells a session to finish what it holds and go.
    pub async fn drain_worker(&self, session: &str) -> Result<WorkerInfo, Error> {
        let request = DrainWorkerRequest { session: session.to_owned() };
        let response = self.call(Repeat::Safe, request).await?;
        response.worker.ok_or_else(|| malformed("an answer without its worker"))
    }
}

fn some(queue: Option<Queue>) -> Result<Queue, Error> {
    queue.ok_or_else(|| malformed("an answer without its queue"))
}
