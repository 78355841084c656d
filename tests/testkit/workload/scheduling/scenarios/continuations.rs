//! A pipeline whose handler cannot be parked, like Celery's: it submits a continuation, and then completes its package.

use std::collections::BTreeSet;

use anyhow::Result;
use wharf_client::{Completion, NewPackage, QueueSettings, Quota};

use super::outcome;
use crate::checkers::scheduling::DEPTH_FIRST;
use crate::workload::scheduling::trial::Trial;

const VALUE_BYTES: u64 = 4_000;
/// The payload of each stage.
const STAGES: [u64; 3] = [0, VALUE_BYTES, 0];
/// With a limit of one value, the documented bound is the midpoint of 3.5 values, plus 2 for the job.
const CEILING_VALUES: u64 = 6;
/// In the usual order all first stages run first, and the value of the last one is refused.
const JOBS: u64 = CEILING_VALUES + 1;

impl Trial {
    pub(super) async fn continuations(&mut self) -> Result<()> {
        self.create(QueueSettings::default()).await?;
        let quota = Quota { pattern: self.queue.clone(), max_bytes: Some(VALUE_BYTES), ..Default::default() };
        self.client.set_quota(quota).await?;
        self.client.set_ceiling(&self.queue, Some(CEILING_VALUES * VALUE_BYTES)).await?;
        self.submit((0..JOBS).map(|number| self.job(&number.to_string())).collect::<Vec<_>>()).await?;
        let mut completed = BTreeSet::new();
        while completed.len() < JOBS as usize * STAGES.len() {
            let lease = self.lease().await?;
            // The Rust client does not report `Delivery.depth`, so the number of the stage stands in for it.
            let id = format!("{}.next", lease.package.id);
            let stage = id.matches('.').count();
            if let Some(bytes) = STAGES.get(stage) {
                let payload = vec![0; *bytes as usize].into();
                let next = NewPackage { continuation: true, depth: stage as u32, payload, ..self.job(&id) };
                let submitted = outcome(self.client.submit(next).await, "QUOTA_EXCEEDED")?;
                self.expect(DEPTH_FIRST, &format!("submit of {id}"), submitted, "accepted");
                if submitted != "accepted" {
                    break;
                }
            }
            self.worker.settle(&lease, Ok(Completion::new(""))).await?;
            completed.insert(lease.package.id);
        }
        Ok(())
    }
}
