//! `WorkflowService`: messages, continuing with a new payload, graceful cancellation and repair.

use wharf_base::proto::v1;
use wharf_base::types::limits;
use wharf_machine::Reply;
use wharf_machine::command::{ContinueAs, NamedStep, NewPackage, Op, RequestCancellation, SendMessage, Signal};
use wharf_machine::steps::ERROR_BYTES;

use super::job::{ToCancel, dead_to_roll_back, record_to_cancel};
use super::package::submit::{admit_one, in_field};
use super::package::{cancelled, key};
use super::step::{check_name, checked};
use super::worker::capacity::{Fit, fit_step, park};
use super::worker::settle::held;
use crate::api::admission::validate::{At, Problems};
use crate::api::errors::Refusal;
use crate::api::request::{Call, Check, Core, Method, Rpc};
use crate::api::text::cut;
use crate::raft::handle::{Lane, ProposeError};

const DEFAULT_CANCEL_DEADLINE_MS: u64 = 600_000;

pub const METHODS: &[Method] = &[
    Method::unary::<v1::SendMessageRequest>(),
    Method::unary::<v1::ContinuePackageRequest>(),
    Method::unary::<v1::RequestCancellationRequest>(),
    Method::unary::<v1::RetryFromStepRequest>(),
    Method::unary::<v1::EndSleepRequest>(),
];

impl Rpc for v1::SendMessageRequest {
    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let Self { mut queue, mut id, name, value, content_type, key, start } = self.clone();
        let (mut problems, mut admitted) = (Problems::default(), None);
        if let Some(start) = &start {
            if !queue.is_empty() || !id.is_empty() {
                problems.bad(At::Top, "start", "cannot be combined with `queue` and `id`");
            }
            if start.debounce.is_some() {
                problems.bad(At::In("start"), "debounce", "cannot be combined with a message");
            }
            let new = admitted.insert(Box::new(admit_one(core, call, "start", start).await?));
            (queue, id) = (new.queue.clone(), new.id.clone());
        }
        let message = Some(checked(core, Signal { queue, id, name, value, content_type, key }, problems)?);
        let op = Op::SendMessage(SendMessage { message, start: admitted });
        if start.is_some() {
            core.ready_to_submit(&op, call).await?;
        }
        let lane = if start.is_some() { Lane::Submit } else { Lane::Settle };
        let (reply, revision) = core.propose(lane, op, call).await.map_err(|refusal| in_field("start", refusal))?;
        if let Reply::Submitted(each) = reply
            && let [Ok(package), Ok(message)] = &each[..]
            && let Some(id) = &package.holder
        {
            let (duplicate, started) = (message.duplicate, !package.duplicate);
            return Ok(v1::SendMessageResponse { id: id.to_string(), duplicate, started, revision: revision.0 });
        }
        Err(Refusal::Internal("unexpected state machine reply to a message"))
    }
}

impl Rpc for v1::ContinuePackageRequest {
    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let (Self { held: lease, payload, content_type, read_signals, report }, mut problems) =
            (self.clone(), Problems::default());
        let lease = held(lease.unwrap_or_default(), At::In("held"), &mut problems);
        problems.at_most(At::Top, "payload", payload.len(), limits::MAX_PAYLOAD_CEILING_BYTES as usize);
        problems.word(At::Top, "content_type", &content_type);
        problems.items("read_signals", read_signals.len(), limits::MAX_STEPS, false);
        for name in read_signals.iter().take(limits::MAX_STEPS) {
            check_name(&mut problems, At::Top, "read_signals", name);
        }
        problems.check()?;
        let new = [NewPackage {
            queue: lease.queue.clone(),
            id: lease.id.clone(),
            payload,
            content_type,
            ..NewPackage::default()
        }];
        if let Some((_, cause)) =
            core.schemas.validate(core.schemas.cases_of_handler(&new, |_| "payload".to_owned())).await?.pop()
        {
            return Err(cause.into());
        }
        let [NewPackage { payload, content_type, .. }] = new;
        match fit_step(core, &lease, payload.len()) {
            Fit::Yes => {}
            Fit::NotNow => return Err(ProposeError::DiskFull.into()),
            Fit::Park(item) => return Err(park(core, call, item).await),
        }
        let report = super::worker::settle::report(report, core);
        let op = Op::ContinueAs(ContinueAs { lease: Some(lease), payload, content_type, read_signals, report });
        let (_, revision) = core.propose(Lane::Settle, op, call).await?;
        Ok(v1::ContinuePackageResponse { revision: revision.0 })
    }
}

pub(super) fn cancel_deadline_ms(deadline: Option<prost_types::Duration>, problems: &mut Problems) -> u64 {
    deadline.map_or(DEFAULT_CANCEL_DEADLINE_MS, |deadline| problems.duration_ms(At::Top, "deadline", &deadline))
}

impl Rpc for v1::RequestCancellationRequest {
    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let (Self { queue, id, reason, deadline }, mut problems) = (self.clone(), Problems::default());
        let queue = key(&queue, &id)?;
        let deadline_ms = cancel_deadline_ms(deadline, &mut problems);
        problems.check()?;
        let dead = dead_to_roll_back(core, call, queue.as_str(), &id)?;
        let takes_dead = dead.is_some();
        let (queue, id) = match dead {
            Some(record) => record,
            None => match record_to_cancel(core, call, queue.as_str(), &id).await? {
                ToCancel::Record(queue, id) => (queue, id),
                ToCancel::Nothing(package, revision) => {
                    return Ok(v1::RequestCancellationResponse { package: Some(*package), revision });
                }
            },
        };
        let reason = cut(reason, ERROR_BYTES);
        let request = RequestCancellation { queue: queue.clone(), id: id.clone(), reason, deadline_ms, takes_dead };
        let (package, revision) = cancelled(core, call, Op::RequestCancellation(request), &queue, &id).await?;
        Ok(v1::RequestCancellationResponse { package, revision })
    }
}

fn named_step(queue: &str, id: &str, step: &str) -> Result<NamedStep, Refusal> {
    let (queue, mut problems) = (key(queue, id)?.to_string(), Problems::default());
    check_name(&mut problems, At::Top, "step", step);
    problems.check()?;
    Ok(NamedStep { queue, id: id.to_owned(), step: step.to_owned() })
}

/// Returns the command's count, and the revision.
async fn counted(core: &Core, call: &Call, op: Op) -> Result<(u64, u64), Refusal> {
    match core.propose(Lane::Settle, op, call).await? {
        (Reply::Count(count), revision) => Ok((count, revision.0)),
        _ => Err(Refusal::Internal("unexpected state machine reply to a change of steps")),
    }
}

impl Rpc for v1::RetryFromStepRequest {
    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let NamedStep { queue, id, step } = named_step(&self.queue, &self.id, &self.step)?;
        let (queue, id) = core.read(false, call, |machine| machine.current_copy(&queue, &id)).await?.0?;
        Check { core, call }.redrive(queue.as_str(), "")?;
        let op = Op::RetryFromStep(NamedStep { queue: queue.to_string(), id, step });
        let (forgotten, revision) = counted(core, call, op).await?;
        Ok(v1::RetryFromStepResponse { forgotten: forgotten as u32, revision })
    }
}

impl Rpc for v1::EndSleepRequest {
    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let op = Op::EndSleep(named_step(&self.queue, &self.id, &self.step)?);
        let (ended, revision) = counted(core, call, op).await?;
        Ok(v1::EndSleepResponse { ended: ended > 0, revision })
    }
}
