//! Scenarios for handlers' pauses, and for the limits of single kinds and groups.

use anyhow::Result;
use wharf_client::{Completion, Failure, GroupLimits, KindConcurrency, QueueSettings};

use crate::checkers::scheduling::{KIND_LIMIT, PAUSES};
use crate::workload::scheduling::trial::Trial;
use crate::workload::scheduling::{LIMITED_KIND, POLL_EVERY, SECOND};

impl Trial {
    /// In a group with a concurrency of its own, other kinds pass one that is at its limit.
    pub(super) async fn own_limits(&mut self) -> Result<()> {
        let kind_concurrency = Some(KindConcurrency { limits: [(LIMITED_KIND.to_owned(), 1)].into() });
        self.create(QueueSettings { kind_concurrency, ..Default::default() }).await?;
        self.client.set_group(&self.queue, "g", GroupLimits { concurrency: Some(2), rate_limit: None }).await?;
        self.worker = self.client.call_worker("own-limits", [&self.queue]);
        let [a, b] = ["a", "b"].map(|id| self.job(id).with_kind(LIMITED_KIND));
        self.submit([a, b, self.job("c")].map(|job| job.with_group("g"))).await?;
        let first = self.lease().await?;
        self.expect_deliveries(KIND_LIMIT, &["c"]).await?;
        self.worker.settle(&first, Ok(Completion::new(""))).await?;
        self.expect_deliveries(KIND_LIMIT, &["b"]).await.map(drop)
    }

    /// A short pause ends by itself, and an operator ends a long one. `a` keeps its place and its only attempt.
    pub(super) async fn handler_pause(&mut self, group: &str) -> Result<()> {
        self.create(QueueSettings { max_attempts: Some(1), ..Default::default() }).await?;
        self.submit(["a", "b"].map(|id| self.job(id).with_group(group))).await?;
        self.fail_next(Failure::pause_group(POLL_EVERY)).await?;
        self.fail_next(Failure::pause_group(SECOND * 3_600)).await?;
        self.submit([self.job("c").with_group("other")]).await?;
        if group.is_empty() {
            self.expect_deliveries(PAUSES, &[]).await?;
            self.client.resume_queue(&self.queue, None).await?;
            self.expect_deliveries(PAUSES, &["a", "b", "c"]).await.map(drop)
        } else {
            self.expect_deliveries(PAUSES, &["c"]).await?;
            self.client.resume_group(&self.queue, group).await?;
            self.expect_deliveries(PAUSES, &["a", "b"]).await.map(drop)
        }
    }
}
