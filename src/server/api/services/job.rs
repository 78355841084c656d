//! `JobService`: reads and retries the current record of a job, and replaces a package.

use wharf_base::proto::v1;
use wharf_base::types::permission::Action;
use wharf_base::types::{Revision, State, limits};
use wharf_machine::command::{Cancel, NewPackage, Op, Replace, RetryJob};
use wharf_machine::job::{Identity, Job};
use wharf_machine::view::PackageView;
use wharf_machine::{Machine, Reject, Reply};

use super::package::key;
use super::package::submit::{admit_one, in_field};
use super::worker::capacity::lane_for;
use crate::api::admission::validate::{At, Problems};
use crate::api::convert;
use crate::api::errors::Refusal;
use crate::api::request::{Call, Check, Core, Method, Placement, Rpc};
use crate::api::text::cut;
use crate::raft::handle::Lane;

pub const METHODS: &[Method] = &[
    Method::unary::<v1::GetJobRequest>(),
    Method::unary::<v1::RetryJobRequest>(),
    Method::unary::<v1::ReplacePackageRequest>(),
];

/// Follows a job as far as the caller may read.
pub(super) fn follow<'a>(machine: &'a Machine, call: &Call, queue: &str, id: &str) -> Result<Job<'a>, Reject> {
    machine.job(queue, id, &|queue| call.grant().allows(Action::Read, queue))
}

fn to_retry<'a>(machine: &'a Machine, call: &Call, queue: &str, id: &str) -> Result<Job<'a>, Reject> {
    machine.job_to_retry(queue, id, &|queue| call.grant().allows(Action::Read, queue))
}

/// The record that a wait or a cancellation applies to.
pub(super) fn outcome(machine: &Machine, call: &Call, queue: &str, id: &str) -> Result<PackageView, Reject> {
    machine.outcome(queue, id, &|queue| call.grant().allows(Action::Read, queue))
}

pub(super) enum ToCancel {
    /// A queue and an id.
    Record(String, String),
    /// The job was already cancelled at this revision.
    Nothing(Box<v1::Package>, u64),
}

/// The record that a cancellation applies to. Runs on the leader.
pub(super) async fn record_to_cancel(core: &Core, call: &Call, queue: &str, id: &str) -> Result<ToCancel, Refusal> {
    let find = |machine: &Machine| outcome(machine, call, queue, id).ok();
    let has_ended =
        |record: &PackageView| record.body.is_none() || record.state == State::Dead || record.has_unknown_outcome();
    let (mut record, mut revision) = (core.raft.view(find), Revision(0));
    // Such a job may have no record left that would answer the command. An answer without the log needs a confirmed read.
    if record.as_ref().is_some_and(has_ended) {
        (record, revision) = core.read(false, call, find).await?;
    }
    let Some(record) = record else { return Ok(ToCancel::Record(queue.to_owned(), id.to_owned())) };
    match record.state {
        _ if !has_ended(&record) => {
            Check { core, call }.need(Action::Manage, record.queue.as_str())?;
            Ok(ToCancel::Record(record.queue.to_string(), record.id.to_string()))
        }
        state if record.has_unknown_outcome() => Err(Refusal::JobOutcomeUnknown { state }),
        State::Cancelled => Ok(ToCancel::Nothing(convert::package(&record, false).into(), revision.0)),
        state => Err(Reject::AlreadyFinished { state }.into()),
    }
}

/// The queue and id of a job's current record, if a cancellation would return that from the dead to roll it back.
pub(super) fn dead_to_roll_back(
    core: &Core,
    call: &Call,
    queue: &str,
    id: &str,
) -> Result<Option<(String, String)>, Refusal> {
    let find = |machine: &Machine| {
        let job = follow(machine, call, queue, id).ok()?;
        let (from, id) = (job.current.queue.to_string(), job.current.id.to_string());
        let to = machine.rollback_queue(&from, &id)?;
        Some((from, id, to))
    };
    let Some((from, id, to)) = core.raft.view(find) else { return Ok(None) };
    let check = Check { core, call };
    [from.as_str(), to.as_str()].into_iter().try_for_each(|queue| check.need(Action::Manage, queue))?;
    check.transfer(&from, to.as_str())?;
    Ok(Some((from, id)))
}

pub(super) fn identity(call: &Call, Identity { queue, id, create, .. }: Identity<'_>) -> v1::JobIdentity {
    let queue = if call.grant().allows(Action::Read, queue) { queue } else { "" };
    v1::JobIdentity { queue: queue.to_owned(), id: id.to_owned(), create_time: Some(convert::timestamp(create)) }
}

impl Rpc for v1::GetJobRequest {
    fn placement(&self) -> Placement {
        Placement::of_read(self.stale_ok)
    }

    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let queue = key(&self.queue, &self.id)?;
        let find = if self.for_retry { to_retry } else { follow };
        let read = |machine: &Machine| {
            find(machine, call, queue.as_str(), &self.id).map(|job| {
                (
                    job.current,
                    job.state as i32,
                    job.original.map(|original| identity(call, original)),
                    job.retry_in.is_some(),
                    job.is_stranded,
                )
            })
        };
        let (found, revision) = core.read(self.stale_ok, call, read).await?;
        let (mut view, state, original, retriable, stranded) = found?;
        if let Some(body) = view.body.as_mut().filter(|_| self.with_payload) {
            *body = core.raft.payloads().load_one(body.clone()).await.map_err(Refusal::Payload)?;
        }
        let package = Some(convert::package(&view, self.with_payload));
        let resubmission = convert::resubmission_of(&view);
        Ok(v1::GetJobResponse { package, resubmission, state, original, retriable, stranded, revision: revision.0 })
    }
}

impl Rpc for v1::RetryJobRequest {
    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let (Self { queue, id, payload, if_revision }, mut problems) = (self.clone(), Problems::default());
        let (queue, len) = (key(&queue, &id)?, payload.as_ref().map_or(0, |payload| payload.len()));
        problems.at_most(At::Top, "payload", len, limits::MAX_PAYLOAD_CEILING_BYTES as usize);
        problems.check()?;
        let read =
            |machine: &Machine| to_retry(machine, call, queue.as_str(), &id).map(|job| (job.current, job.retry_in));
        let (current, to) = core.read(false, call, read).await?.0?;
        let (from, to) = (current.queue.to_string(), to.ok_or(Reject::NotDead { state: current.state })?.to_string());

        let check = Check { core, call };
        [&from, &to].into_iter().try_for_each(|queue| check.retry(queue, payload.is_some()))?;
        check.transfer(&from, &to)?;
        if let Some(payload) = &payload {
            let new = [NewPackage { queue: to.clone(), payload: payload.clone(), ..NewPackage::default() }];
            if let Some((_, cause)) =
                core.schemas.validate(core.schemas.cases(&new, |_| "payload".to_owned())).await?.pop()
            {
                return Err(cause.into());
            }
        }
        let if_revision = if_revision.or(Some(current.revision.0));
        let op = Op::RetryJob(RetryJob { queue: from, id: current.id.to_string(), if_revision, to, payload });
        if len > 0 {
            core.ready_to_submit(&op, call).await?;
        }
        match core.propose(if len > 0 { Lane::Submit } else { Lane::Settle }, op, call).await? {
            (Reply::Package(view), revision) => {
                Ok(v1::RetryJobResponse { package: Some(convert::package(&view, false)), revision: revision.0 })
            }
            _ => Err(Refusal::Internal("unexpected state machine reply to a retry")),
        }
    }
}

impl Rpc for v1::ReplacePackageRequest {
    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let Self { queue, id, reason, if_revision, replacement } = self.clone();
        let (queue, mut problems) = (key(&queue, &id)?.to_string(), Problems::default());
        if replacement.is_none() {
            problems.bad(At::Top, "replacement", "is required");
        }
        problems.check()?;

        let new = admit_one(core, call, "replacement", &replacement.unwrap_or_default()).await?;
        let cancel = Some(Cancel {
            queue,
            id,
            reason: cut(reason, limits::MAX_MESSAGE_BYTES),
            if_revision,
            ..Cancel::default()
        });
        let (id, lane) = (new.id.clone(), lane_for(core, std::slice::from_ref(&new)));
        let op = Op::Replace(Replace { cancel, replacement: Some(new.into()) });
        core.ready_to_submit(&op, call).await?;
        let (_, revision) = core.propose(lane, op, call).await.map_err(|refusal| in_field("replacement", refusal))?;
        Ok(v1::ReplacePackageResponse { id, revision: revision.0 })
    }
}
