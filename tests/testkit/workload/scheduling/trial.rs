//! Runs a scenario while faults occur.
//!
//! A failed call abandons the trial, and the scenario starts again on new queues. It must run to its end once the faults
//! are healed. A request that the client resent can also arrive late and disturb a trial without any error, so a wrong
//! outcome is recorded only when several trials have had one.

use std::fmt::Debug;
use std::time::Duration;

use anyhow::{Context, Result};
use tokio::time::sleep;
use wharf_client::{CallLease, CallWorker, Client, Completion, Failure, NewPackage, QueueSettings};

use super::scenarios::Scenario;
use super::{Backups, KIND, NAMESPACE, POLL_EVERY, SECOND, Scheduling, compared, job, original_id};
use crate::history::Event;

const WRONG_TRIALS: u32 = 3;
pub const CHECKPOINT: &str = "halfway";

/// One attempt at a scenario.
pub struct Trial {
    pub client: Client,
    pub backups: Backups,
    /// Also the name of the trial's batch and schedule.
    pub queue: String,
    /// A second queue, without a worker.
    pub other: String,
    pub worker: CallWorker,
    comparisons: Vec<Event>,
}

pub async fn run(shared: Scheduling, (name, script): Scenario, delay: Duration) -> Result<()> {
    sleep(delay).await;
    let (mut number, mut wrong_trials) = (0, 0);
    loop {
        number += 1;
        let (client, queue) = (shared.client.clone(), format!("{NAMESPACE}{name}-{number}"));
        let (worker, other) = (client.call_worker(name, [&queue]).with_kinds([KIND]), format!("{queue}-other"));
        let mut trial =
            Trial { client, backups: shared.backups.clone(), queue, other, worker, comparisons: Vec::new() };
        let result = script(&mut trial).await;
        let differs = |event: &Event| matches!(event, Event::Compared { expected, actual, .. } if expected != actual);
        let is_wrong = trial.comparisons.iter().any(differs);
        wrong_trials += u32::from(is_wrong);
        if wrong_trials == WRONG_TRIALS || (result.is_ok() && !is_wrong) {
            trial.comparisons.into_iter().for_each(|event| shared.recorder.record(event));
            return Ok(());
        }
        if shared.is_overdue() {
            result.with_context(|| format!("scenario {name} does not run to its end"))?;
        }
        sleep(SECOND).await;
    }
}

impl Trial {
    /// Compares the `Debug` output of two values.
    pub fn expect(&mut self, invariant: &str, what: &str, actual: impl Debug, expected: impl Debug) {
        self.comparisons.push(compared(invariant, format!("{}: {what}", self.queue), actual, expected));
    }

    pub async fn create(&self, settings: QueueSettings) -> Result<()> {
        self.client.create_queue(&self.other, QueueSettings::default()).await?;
        self.client.create_queue(&self.queue, settings).await?;
        Ok(())
    }

    pub fn job(&self, id: &str) -> NewPackage {
        job(&self.queue, id)
    }

    pub async fn submit(&self, packages: impl Into<Vec<NewPackage>>) -> Result<()> {
        self.client.submit_atomic(packages.into()).await?;
        Ok(())
    }

    pub async fn lease(&mut self) -> Result<CallLease> {
        self.worker.lease(1, SECOND).await?.leases.pop().context("no package was delivered")
    }

    /// Leases the next package, saves a checkpoint and fails it.
    pub async fn fail_next(&mut self, failure: Failure) -> Result<()> {
        let lease = self.lease().await?;
        self.worker.extend(&lease, None, CHECKPOINT.into()).await?;
        Ok(self.worker.settle(&lease, Err(failure)).await?)
    }

    /// Completes packages one at a time until none is delivered.
    pub async fn drain(&mut self) -> Result<Vec<CallLease>> {
        let mut leases = Vec::new();
        while let Some(lease) = self.worker.lease(1, POLL_EVERY).await?.leases.pop() {
            self.worker.settle(&lease, Ok(Completion::new(""))).await?;
            leases.push(lease);
        }
        Ok(leases)
    }

    /// Drains the queue, and expects these original ids in this order.
    pub async fn expect_deliveries(&mut self, invariant: &str, expected: &[&str]) -> Result<Vec<CallLease>> {
        let leases = self.drain().await?;
        let ids: Vec<&str> = leases.iter().map(|lease| original_id(&lease.package.id)).collect();
        self.expect(invariant, "deliveries", ids, expected);
        Ok(leases)
    }
}
