//! Submits that were refused because they cannot be, reported to the alerts that want to hear of them.
//!
//! Invariants: who submitted is told of the refusal once its report is in the log, so no leader's death loses an alert of
//! what anybody knows. What no alert minds is told at once. However many are refused, one report is under way for each
//! queue that an alert minds, and of `MAX_REFUSING_QUEUES` queues at most; what is refused in further ones is told as of
//! any queue.

use std::collections::BTreeMap;

use futures::future::try_join_all;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::Duration;
use tokio_util::sync::CancellationToken;
use tonic::Code;
use tonic_types::pb;
use wharf_base::proto::internal::report::{Event, SubmitsRefused};
use wharf_base::proto::v1::SubmitResult;
use wharf_base::types::limits;
use wharf_machine::command::{Command, Op, Report};
use wharf_machine::{Reject, alerts};

use crate::api::errors::{self, Refusal};
use crate::raft;
use crate::raft::handle::{Lane, ProposeError};

/// Batches the reports of invalid submits and proposes them.
pub struct Reporter {
    raft: raft::Handle,
    leaving: CancellationToken,
    next: Mutex<Batch>,
    came: Notify,
}

/// What the next reports tell.
#[derive(Default)]
struct Batch {
    /// By queue: how many, and why the latest.
    queues: BTreeMap<String, (u64, String)>,
    reported: watch::Sender<Option<Result<(), ProposeError>>>,
}

impl Batch {
    fn add(&mut self, queue: &str, error: &pb::Status) {
        let known = self.queues.contains_key(queue) || self.queues.len() < limits::MAX_REFUSING_QUEUES;
        let queue = if known { alerts::detail(queue) } else { String::new() };
        let (count, why) = self.queues.entry(queue).or_default();
        *count += 1;
        *why = alerts::detail(&error.message);
    }
}

fn cannot_be(error: &pb::Status) -> bool {
    error.code == Code::InvalidArgument as i32
}

/// The results that say so.
pub fn among(results: &[SubmitResult]) -> bool {
    results.iter().any(|result| result.error.as_ref().is_some_and(cannot_be))
}

impl Reporter {
    pub fn new(raft: raft::Handle, leaving: CancellationToken) -> Self {
        Self { raft, leaving, next: Mutex::default(), came: Notify::new() }
    }

    /// Counts those of these that an alert minds, by queue, and waits until they are reported.
    async fn report<'a>(&self, refused: impl Iterator<Item = (&'a str, &'a pb::Status)>) -> Result<(), ProposeError> {
        let minded: Vec<_> =
            self.raft.view(|machine| refused.filter(|(queue, _)| machine.minds_refusals(queue)).collect());
        if minded.is_empty() {
            return Ok(());
        }
        let mut reported = {
            let mut next = self.next.lock();
            minded.into_iter().for_each(|(queue, error)| next.add(queue, error));
            next.reported.subscribe()
        };
        self.came.notify_one();
        let result = tokio::select! {
            result = reported.wait_for(Option::is_some) => result.ok().and_then(|result| result.clone()),
            () = self.leaving.cancelled() => None,
        };
        match result {
            // What was refused is certainly not there: its client may ask the next leader.
            Some(Err(ProposeError::Unknown { .. })) => Err(ProposeError::NotLeader { leader: None }),
            result => result.unwrap_or(Err(ProposeError::ShuttingDown)),
        }
    }

    /// Reports those of these results that say so. They may be told when this returns.
    pub async fn report_results(&self, results: &mut [SubmitResult]) {
        let refused = results.iter().filter_map(|result| Some((&*result.queue, result.error.as_ref()?)));
        let refused: Vec<_> = refused.filter(|(_, error)| cannot_be(error)).collect();
        if refused.is_empty() {
            return;
        }
        if let Err(error) = self.report(refused.into_iter()).await {
            let error = errors::message(error.into());
            let refused = results.iter_mut().filter_map(|result| result.error.as_mut());
            refused.filter(|error| cannot_be(error)).for_each(|told| *told = error.clone());
        }
    }

    /// The same where one refusal answers for them all. Gives what to tell.
    pub async fn report_request(&self, results: &[SubmitResult], refusal: Refusal) -> Refusal {
        let error = errors::message(refusal.clone());
        let refused = results.iter().map(|result| (&*result.queue, result.error.as_ref().unwrap_or(&error)));
        self.reported(refused, &error, refusal).await
    }

    /// The same of a publish: of the queue that cannot take it, or of any.
    pub async fn report_publish(&self, refusal: Refusal) -> Refusal {
        let error = errors::message(refusal.clone());
        let queue = match &refusal {
            Refusal::Reject(Reject::NotPublished { queue, .. }) => queue.as_str().to_owned(),
            _ => String::new(),
        };
        self.reported(std::iter::once((&*queue, &error)), &error, refusal).await
    }

    async fn reported<'a>(
        &self,
        refused: impl Iterator<Item = (&'a str, &'a pb::Status)>,
        error: &pb::Status,
        refusal: Refusal,
    ) -> Refusal {
        if !cannot_be(error) {
            return refusal;
        }
        match self.report(refused.filter(|(_, error)| cannot_be(error))).await {
            Ok(()) => refusal,
            Err(error) => error.into(),
        }
    }

    /// Writes the reports, for as long as the node lives.
    pub async fn run(&self) {
        loop {
            self.came.notified().await;
            let Batch { queues, reported } = std::mem::take(&mut *self.next.lock());
            let reports = queues.into_iter().map(|(queue, (count, detail))| {
                let report = Report { event: Some(Event::SubmitsRefused(SubmitsRefused { queue, count, detail })) };
                let command = Command { op: Some(Op::Report(report)) };
                self.raft.propose(Lane::Settle, command, Duration::from_millis(limits::PROPOSAL_DEADLINE_MS))
            });
            let result = try_join_all(reports).await;
            reported.send_replace(Some(result.map(drop)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_has_a_bound() {
        let error = pb::Status { code: Code::InvalidArgument as i32, message: "why".repeat(100), ..Default::default() };
        let mut batch = Batch::default();
        for n in 0..limits::MAX_REFUSING_QUEUES + 5 {
            batch.add(&format!("{n:04}"), &error);
            batch.add("0000", &error);
        }
        assert_eq!(batch.queues.len(), limits::MAX_REFUSING_QUEUES + 1);
        assert_eq!(batch.queues[""].0, 5, "the others together");
        assert_eq!(batch.queues["0000"].0, limits::MAX_REFUSING_QUEUES as u64 + 6);
        assert!(batch.queues.values().all(|(_, why)| why.len() <= limits::MAX_ALERT_DETAIL_BYTES));
    }

    #[test]
    fn only_what_cannot_be_counts() {
        let result = |code: Code| SubmitResult {
            error: (code != Code::Ok).then(|| pb::Status { code: code as i32, ..Default::default() }),
            ..Default::default()
        };
        assert!(!among(&[result(Code::Ok), result(Code::NotFound)]));
        assert!(among(&[result(Code::Ok), result(Code::InvalidArgument)]));
    }
}
