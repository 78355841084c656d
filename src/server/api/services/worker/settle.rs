//! Validates settlements (complete, fail, extend and release) for the `Work` stream and the unary RPCs, and serves the
//! latter. A unary settlement names no session, so its fence alone identifies the lease.

use wharf_base::proto::internal::park::Item;
use wharf_base::proto::v1;
use wharf_base::types::limits;
use wharf_machine::command::{
    Complete, Completion, Extend, Extension, Fail, Failed, Lease, NewPackage, Op, Release, RunReport,
};
use wharf_machine::{Reject, Reply};

use super::capacity::{self, Fit};
use crate::api::admission::validate::{At, Problems};
use crate::api::convert;
use crate::api::errors::Refusal;
use crate::api::pattern;
use crate::api::request::{Call, Check, Core, Rpc};
use crate::api::text::cut;
use crate::raft::handle::{Lane, ProposeError};

/// A year. It keeps a wrong duration within the range of the API's type.
const MAX_RUN_MICROS: u64 = 365 * 86_400_000_000;

/// Validates the lease that a settlement names.
fn lease(queue: String, id: String, fence: u64, at: At, problems: &mut Problems) -> Lease {
    let queue = problems.own_queue(at, "queue", queue);
    problems.id(at, &id);
    Lease { queue, id, fence }
}

/// A report is never refused. A long log loses its beginning, and nearly full disks keep their reserve for outcomes.
#[inline]
pub fn report(report: Option<v1::RunReport>, core: &Core) -> Option<RunReport> {
    let v1::RunReport { duration_micros, log, dropped_log_bytes } = report?;
    let log = log.filter(|_| !core.raft.is_disk_full());
    let excess = log.as_ref().map_or(0, |log| log.len().saturating_sub(limits::RUN_LOG_BYTES));
    Some(RunReport {
        duration_micros: duration_micros.min(MAX_RUN_MICROS),
        log: log.map(|log| log.slice(excess..)),
        dropped_log_bytes: dropped_log_bytes.saturating_add(excess as u64),
    })
}

/// Also returns the parking to propose instead, if the disks are at their ceiling.
pub fn completion(item: v1::Completion, at: At, problems: &mut Problems, core: &Core) -> (Completion, Option<Item>) {
    problems.result(at, item.result.len(), &item.result_content_type);
    let Lease { queue, id, fence } = lease(item.queue, item.id, item.fence, at, problems);
    if item.children.len() > limits::MAX_PACKAGES_PER_SUBMIT {
        let (len, limit) = (item.children.len(), limits::MAX_PACKAGES_PER_SUBMIT);
        problems.bad(at, "children", format_args!("has {len} items, at most {limit} are allowed"));
    }
    let mut children = Vec::new();
    // Few completions have children.
    if !item.children.is_empty() {
        let each = item.children.into_iter().take(limits::MAX_PACKAGES_PER_SUBMIT).enumerate();
        children.extend(each.map(|(index, child)| {
            convert::new_package(child, at.child(index), problems, || child_id(&id, fence, index))
        }));
    }
    let (result, result_content_type, report) = (item.result, item.result_content_type, report(item.report, core));
    let completion = Completion { queue, id, fence, result, result_content_type, children, report };
    match capacity::fit(core, &completion) {
        Fit::Park(item) if problems.is_empty() => return (completion, Some(item)),
        Fit::Yes | Fit::Park(_) => {}
        Fit::NotNow => {
            core.refusals.note(fence, &ProposeError::DiskFull.into());
            problems.disk_full();
        }
    }
    (completion, None)
}

/// Validates a completion's children against their schemas. A violation is reported like the state machine's own
/// rejection of a child.
pub async fn refused_child(check: Check<'_>, item: &mut Completion, at: At) -> Result<Option<Reject>, ProposeError> {
    let first = refused_children(check, &mut item.children, |index| format!("{}payload", at.child(index))).await?;
    Ok(first.map(|(index, cause)| Reject::ChildRejected { index: index as u32, cause: Box::new(cause) }))
}

/// Prepares children for a proposal, and returns the first one that violates its schema.
pub async fn refused_children(
    check: Check<'_>,
    children: &mut [NewPackage],
    field: impl Fn(usize) -> String,
) -> Result<Option<(usize, Reject)>, ProposeError> {
    check.stamp(children);
    check.charge_queues(children, &[]).await?;
    check.core.check_forward_listeners(children).await;
    Ok(check.core.schemas.validate(check.core.schemas.cases_of_handler(children, field)).await?.into_iter().next())
}

/// The default id of a child. It is the same on a retry and unique otherwise, because a fence is issued only once.
pub fn child_id(parent: &str, fence: u64, index: usize) -> String {
    let tail = format!("#{fence}.{index}");
    let stem = cut(parent.to_owned(), limits::MAX_ID_BYTES - tail.len());
    stem + &tail
}

pub fn failed(item: v1::Failed, at: At, problems: &mut Problems, core: &Core) -> Failed {
    let delay = item.retry_delay.as_ref();
    let retry_delay_ms = delay.map(|delay| problems.duration_ms(at, "retry_delay", delay));
    let Lease { queue, id, fence } = lease(item.queue, item.id, item.fence, at, problems);
    let message = pattern::shortened(item.message, limits::MAX_MESSAGE_BYTES);
    let summary = (message.len() > limits::MAX_FAILURE_SUMMARY_BYTES).then(|| pattern::summary(&message).into_owned());
    Failed {
        queue,
        id,
        fence,
        summary: cut(summary.unwrap_or_default(), limits::MAX_FAILURE_SUMMARY_BYTES),
        message,
        code: cut(item.code, limits::MAX_CODE_BYTES),
        permanent: item.permanent,
        max_attempts: item.max_attempts,
        retry_delay_ms,
        report: report(item.report, core),
    }
}

pub fn extension(item: v1::Extension, at: At, problems: &mut Problems) -> Extension {
    let by_ms = item.by.as_ref().map(|by| problems.positive_ms(at, "by", by));
    problems.at_most(at, "checkpoint", item.checkpoint.len(), limits::MAX_CHECKPOINT_BYTES);
    let Lease { queue, id, fence } = lease(item.queue, item.id, item.fence, at, problems);
    Extension { queue, id, fence, by_ms, checkpoint: item.checkpoint }
}

pub fn held(item: v1::Held, at: At, problems: &mut Problems) -> Lease {
    lease(item.queue, item.id, item.fence, at, problems)
}

impl Rpc for v1::CompletePackageRequest {
    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let (at, mut problems) = (At::In("completion"), Problems::default());
        let (mut item, parking) = completion(self.completion.clone().unwrap_or_default(), at, &mut problems, core);
        problems.check()?;
        if let Some(parking) = parking {
            return Err(capacity::park(core, call, parking).await);
        }
        if let Some(reject) = refused_child(Check { core, call }, &mut item, at).await? {
            return Err(reject.into());
        }
        let op = Op::Complete(Complete { speaker: None, completions: vec![item] });
        Ok(v1::CompletePackageResponse { revision: settled(core, op, call).await? })
    }
}

impl Rpc for v1::FailPackageRequest {
    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let mut problems = Problems::default();
        let failed = vec![failed(self.failed.clone().unwrap_or_default(), At::In("failed"), &mut problems, core)];
        problems.check()?;
        Ok(v1::FailPackageResponse { revision: settled(core, Op::Fail(Fail { speaker: None, failed }), call).await? })
    }
}

impl Rpc for v1::ExtendPackageRequest {
    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let mut problems = Problems::default();
        let extensions =
            vec![extension(self.extension.clone().unwrap_or_default(), At::In("extension"), &mut problems)];
        problems.check()?;
        let op = Op::Extend(Extend { speaker: None, extensions });
        Ok(v1::ExtendPackageResponse { revision: settled(core, op, call).await? })
    }
}

impl Rpc for v1::ReleasePackageRequest {
    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let mut problems = Problems::default();
        let lease = held(self.held.clone().unwrap_or_default(), At::In("held"), &mut problems);
        problems.check()?;
        let delay = core.releases.delay(&lease);
        let revision = settled(core, Op::Release(Release { speaker: None, leases: vec![lease] }), call).await?;
        // The package is available to other workers meanwhile.
        if !delay.is_zero() {
            tokio::time::sleep(delay.min(call.left() / 2)).await;
        }
        Ok(v1::ReleasePackageResponse { revision })
    }
}

/// Proposes one settlement and returns the revision after it.
async fn settled(core: &Core, op: Op, call: &Call) -> Result<u64, Refusal> {
    let completed = if let Op::Complete(op) = &op { op.completions.first().map(|one| one.fence) } else { None };
    let note = |refusal: &Refusal| completed.into_iter().for_each(|fence| core.refusals.note(fence, refusal));
    match core.propose(Lane::Settle, op, call).await? {
        (Reply::Settled(mut each), revision) => {
            each.pop().unwrap_or(Ok(())).map(|()| revision.0).map_err(Refusal::from).inspect_err(note)
        }
        (Reply::Failed(mut each), revision) => Ok(each.pop().transpose().map(|_| revision.0)?),
        _ => Err(Refusal::Internal("unexpected reply to a settlement")),
    }
}
