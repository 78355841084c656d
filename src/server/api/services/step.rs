//! `StepService`: records durable steps, suspends and signals packages, and reports progress.

use std::collections::BTreeSet;

use futures::future::join_all;
use wharf_base::proto::internal::record_steps::{Observation, Record};
use wharf_base::proto::internal::suspend::Wait;
use wharf_base::proto::internal::suspend::wait::Due;
use wharf_base::proto::v1;
use wharf_base::proto::v1::wait::Target;
use wharf_base::types::limits;
use wharf_base::types::permission::Action;
use wharf_machine::command::{Lease, Op, RecordSteps, ReportProgress, Signal, Suspend};
use wharf_machine::steps::{DurableStep, ERROR_BYTES, Kind, Run, Status};
use wharf_machine::{Machine, Reject, Reply};

use super::worker::capacity::{Fit, fit_step, fits_step, park};
use super::worker::settle::{child_id, held, refused_children};
use crate::api::admission::validate::{At, Problems};
use crate::api::convert;
use crate::api::errors::{self, Refusal};
use crate::api::request::{Call, Check, Core, Method, Placement, Rpc};
use crate::api::text::cut;
use crate::raft::handle::{Lane, ProposeError};

/// A progress report that follows the last one sooner than this is ignored.
const PROGRESS_INTERVAL_MS: u64 = 250;
/// How many signals and messages an `Inbox` covers.
const MAX_INBOX_ENTRIES: usize = 64;

pub const METHODS: &[Method] = &[
    Method::unary::<v1::RecordStepsRequest>(),
    Method::unary::<v1::SuspendPackageRequest>(),
    Method::unary::<v1::SignalPackageRequest>(),
    Method::unary::<v1::ListStepsRequest>(),
    Method::unary::<v1::ReportProgressRequest>(),
];

pub(super) fn check_name(problems: &mut Problems, at: At, field: &str, name: &str) {
    problems.key(at, field, name, limits::MAX_KEY_BYTES);
    if name.is_empty() {
        problems.bad(at, field, "must not be empty");
    }
}

async fn record(check: Check<'_>, index: usize, record: v1::StepRecord) -> Result<Record, Refusal> {
    let v1::StepRecord {
        held: lease,
        name,
        status,
        value,
        content_type,
        error,
        error_code,
        order,
        attempts,
        backoff,
        observation,
        won_races,
    } = record;
    let (at, lease, mut problems) = (At::Item("records", index), lease.unwrap_or_default(), Problems::default());
    check.lease(&lease.queue, &lease.id, lease.fence)?;
    let lease = held(lease, At::Below("records", index, "held"), &mut problems);
    check_name(&mut problems, at, "name", &name);
    if let Some(observed) = observation {
        let (observation, signal) =
            self::observation(observed, At::Below("records", index, "observation"), &mut problems);
        problems.check()?;
        let won_races = if observation == Observation::Seen { won_races } else { 0 };
        let step = Some(DurableStep { name, order, signal, won_races, ..DurableStep::default() });
        return Ok(Record { lease: Some(lease), step, backoff_ms: None, observation: observation.into() });
    }
    let backoff_ms = backoff.map(|backoff| problems.duration_ms(at, "backoff", &backoff));
    problems.word(at, "content_type", &content_type);
    if Status::try_from(status).unwrap_or_default() == Status::Unspecified {
        problems.bad(at, "status", "must be COMPLETED, PENDING or FAILED");
    }
    problems.check()?;
    if value.len() > limits::MAX_STEP_BYTES {
        return Err(Reject::StepLimit { step: name, limit: limits::MAX_STEP_BYTES as u64, unit: "bytes" }.into());
    }
    match fit_step(check.core, &lease, value.len()) {
        Fit::Yes => {}
        Fit::NotNow => return Err(ProposeError::DiskFull.into()),
        Fit::Park(item) => return Err(park(check.core, check.call, item).await),
    }
    let (error, code) = (cut(error, ERROR_BYTES), cut(error_code, limits::MAX_CODE_BYTES));
    Ok(Record {
        lease: Some(lease),
        step: Some(DurableStep {
            name,
            status,
            value,
            content_type,
            error,
            code,
            order,
            attempts,
            ..DurableStep::default()
        }),
        backoff_ms,
        observation: Observation::None.into(),
    })
}

/// Also returns the name of its signal or message.
fn observation(v1::Observation { action }: v1::Observation, at: At, problems: &mut Problems) -> (Observation, String) {
    use v1::observation::Action::{Abandoned, Handled, Message, Seen, Signal, Undo};
    let mut named = |observation, field, name: String| {
        check_name(problems, at, field, &name);
        (observation, name)
    };
    match action {
        Some(Seen(true)) => (Observation::Seen, String::new()),
        Some(Handled(true)) => (Observation::Handled, String::new()),
        Some(Abandoned(true)) => (Observation::Abandoned, String::new()),
        Some(Undo(true)) => (Observation::Undo, String::new()),
        Some(Signal(name)) => named(Observation::Signal, "signal", name),
        Some(Message(name)) => named(Observation::Message, "message", name),
        None | Some(Seen(false) | Handled(false) | Abandoned(false) | Undo(false)) => {
            problems.bad(at, "action", "must be set");
            Default::default()
        }
    }
}

impl Rpc for v1::RecordStepsRequest {
    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let mut problems = Problems::default();
        problems.items("records", self.records.len(), limits::MAX_SETTLEMENTS_PER_MESSAGE, true);
        problems.check()?;
        let mut records = Vec::new();
        let each = self.records.iter().cloned().enumerate();
        let checked = join_all(each.map(|(index, one)| record(Check { core, call }, index, one))).await;
        let mut results: Vec<_> = checked.into_iter().map(|one| one.map(|valid| records.push(valid))).collect();
        if !records.is_empty() {
            let (Reply::Settled(applied), _) =
                core.propose(Lane::Settle, Op::RecordSteps(RecordSteps { records }), call).await?
            else {
                return Err(Refusal::Internal("unexpected state machine reply to step records"));
            };
            results
                .iter_mut()
                .filter(|result| result.is_ok())
                .zip(applied)
                .for_each(|(result, applied)| *result = applied.map_err(Refusal::from));
        }
        let outcomes = self.records.iter().zip(results).map(|(record, result)| {
            let v1::Held { queue, id, fence } = record.held.clone().unwrap_or_default();
            let status = result.inspect_err(|refusal| core.refusals.note(fence, refusal)).err().map(errors::message);
            v1::Outcome { queue, id, fence, status, state: 0 }
        });
        let outcomes: Vec<_> = outcomes.collect();
        let mut recorded: Vec<_> = outcomes.iter().filter(|outcome| outcome.status.is_none()).collect();
        recorded.dedup_by_key(|lease| lease.fence);
        let (mut cancelling, mut inboxes) = (Vec::new(), Vec::new());
        core.raft.view(|machine| {
            for (fence, run) in
                recorded.iter().filter_map(|lease| Some((lease.fence, machine.run_of(&lease.queue, &lease.id)?)))
            {
                cancelling.extend(run.is_cancelling().then_some(fence));
                inboxes.extend(inbox(fence, run));
            }
        });
        Ok(v1::RecordStepsResponse { outcomes, cancelling, inboxes, revision: core.revision() })
    }
}

fn inbox(fence: u64, run: &Run) -> Option<v1::Inbox> {
    let received: Vec<_> =
        run.for_handler().filter(|step| matches!(step.kind(), Kind::Signal | Kind::Message)).collect();
    let newest = &received[received.len().saturating_sub(MAX_INBOX_ENTRIES)..];
    let names = |kind| {
        let names: BTreeSet<_> = newest.iter().filter(|step| step.kind() == kind).map(|step| &step.name).collect();
        names.into_iter().cloned().collect()
    };
    (!newest.is_empty()).then(|| v1::Inbox { fence, signals: names(Kind::Signal), messages: names(Kind::Message) })
}

fn wait(
    lease: &Lease,
    index: usize,
    v1::Wait { name, target, timeout, group }: v1::Wait,
    problems: &mut Problems,
) -> Wait {
    let (at, mut wait) = (At::Item("waits", index), Wait { name, group, ..Wait::default() });
    check_name(problems, at, "name", &wait.name);
    if timeout.is_some() && !matches!(target, Some(Target::Signal(_) | Target::Message(_) | Target::Child(_))) {
        problems.bad(at, "timeout", "applies only to a signal, a message or a child");
    }
    wait.due = timeout.map(|timeout| Due::DelayMs(problems.duration_ms(at, "timeout", &timeout)));
    match target {
        Some(Target::Sleep(sleep)) => wait.due = Some(Due::DelayMs(problems.duration_ms(at, "sleep", &sleep))),
        Some(Target::SleepUntil(time)) => {
            wait.due = Some(Due::UntilWall(problems.due_time(at, "sleep_until", &time).0))
        }
        Some(Target::Signal(signal)) => {
            check_name(problems, at, "signal", &signal);
            wait.signal = signal;
        }
        Some(Target::Message(message)) => {
            check_name(problems, at, "message", &message);
            (wait.kind, wait.signal) = (Kind::Receive.into(), message);
        }
        Some(Target::Resume(_)) => wait.set_kind(Kind::Run),
        Some(Target::Child(child)) => {
            let id = || child_id(&lease.id, lease.fence, index);
            wait.child = Some(convert::new_package(*child, At::Below("waits", index, "child"), problems, id));
        }
        None => problems.bad(at, "target", "must be `sleep`, `sleep_until`, `signal`, `message`, `child` or `resume`"),
    }
    wait
}

impl Rpc for v1::SuspendPackageRequest {
    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let mut problems = Problems::default();
        let lease = held(self.held.clone().unwrap_or_default(), At::In("held"), &mut problems);
        problems.items("waits", self.waits.len(), limits::MAX_PACKAGES_PER_SUBMIT, self.snooze.is_none());
        if self.snooze.is_some() && !self.waits.is_empty() {
            problems.bad(At::Top, "snooze", "cannot be combined with `waits`");
        }
        if self.snooze.is_none() && !self.unrunnable.is_empty() {
            problems.bad(At::Top, "unrunnable", "applies only to a `snooze`");
        }
        let snooze_ms = self.snooze.map_or(0, |snooze| problems.duration_ms(At::Top, "snooze", &snooze));
        let each = self.waits.iter().take(limits::MAX_PACKAGES_PER_SUBMIT).cloned().enumerate();
        let mut waits: Vec<_> = each.map(|(index, one)| wait(&lease, index, one, &mut problems)).collect();
        let needs_any =
            waits.iter().any(|wait| wait.kind() != Kind::Unspecified || (wait.child.is_some() && wait.due.is_some()));
        if needs_any && !self.wake_on_any {
            problems.bad(At::Top, "wake_on_any", "must be set with `message`, `resume` or a child's timeout");
        }
        problems.check()?;
        let wake_on_any = self.wake_on_any;
        let (indexes, mut children): (Vec<_>, Vec<_>) =
            waits.iter_mut().enumerate().filter_map(|(index, wait)| Some((index, wait.child.take()?))).unzip();
        let field = |at: usize| format!("waits[{}].child.payload", indexes[at]);
        if let Some((at, cause)) = refused_children(Check { core, call }, &mut children, field).await? {
            return Err(Reject::ChildRejected { index: indexes[at] as u32, cause: cause.into() }.into());
        }
        let fits = match fit_step(core, &lease, children.iter().map(prost::Message::encoded_len).sum()) {
            Fit::Park(item) => return Err(park(core, call, item).await),
            fit => matches!(fit, Fit::Yes),
        };
        indexes.into_iter().zip(children).for_each(|(index, child)| waits[index].child = Some(child));
        let (waits, refusal) = if fits { (waits, String::new()) } else { (Vec::new(), "DISK_FULL".to_owned()) };
        let (_, revision) = core
            .propose(
                Lane::Settle,
                Op::Suspend(Suspend {
                    lease: Some(lease),
                    waits,
                    snooze_ms,
                    refusal,
                    report: super::worker::settle::report(self.report.clone(), core),
                    wake_on_any,
                    no_progress: wake_on_any && self.no_progress,
                    rollback_cause: None,
                    unrunnable: cut(self.unrunnable.clone(), ERROR_BYTES),
                    reason: cut(self.reason.clone(), limits::MAX_SNOOZE_REASON_BYTES),
                }),
                call,
            )
            .await?;
        Ok(v1::SuspendPackageResponse { revision: revision.0 })
    }
}

/// Validates a signal or a message.
pub(super) fn checked(core: &Core, signal: Signal, mut problems: Problems) -> Result<Signal, Refusal> {
    let Signal { queue, id, name, value, content_type, key } = signal;
    problems.key(At::Top, "key", &key, limits::MAX_KEY_BYTES);
    let queue = problems.queue(At::Top, "queue", &queue);
    problems.id(At::Top, &id);
    check_name(&mut problems, At::Top, "name", &name);
    problems.at_most(At::Top, "value", value.len(), limits::MAX_SIGNAL_BYTES);
    problems.word(At::Top, "content_type", &content_type);
    if problems.is_empty() && !fits_step(core, value.len()) {
        problems.disk_full();
    }
    problems.check()?;
    Ok(Signal { queue, id, name, value, content_type, key })
}

impl Rpc for v1::SignalPackageRequest {
    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let Self { queue, id, name, value, content_type, key } = self.clone();
        let signal = checked(core, Signal { queue, id, name, value, content_type, key }, Problems::default())?;
        let (reply, revision) = core.propose(Lane::Settle, Op::Signal(signal), call).await?;
        Ok(v1::SignalPackageResponse { duplicate: matches!(reply, Reply::Count(0)), revision: revision.0 })
    }
}

impl Rpc for v1::ListStepsRequest {
    fn placement(&self) -> Placement {
        Placement::of_read(self.stale_ok)
    }

    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let queue = super::package::key(&self.queue, &self.id)?;
        let read =
            |machine: &Machine| super::job::follow(machine, call, queue.as_str(), &self.id).map(|job| job.current);
        let (view, revision) = core.read(self.stale_ok, call, read).await?;
        let view = view?;
        let redacted = !call.grant().allows(Action::ReadPayload, view.queue.as_str());
        Ok(v1::ListStepsResponse {
            steps: convert::steps(view.run.iter().flat_map(|run| run.steps()), self.with_values && !redacted),
            redacted,
            revision: revision.0,
        })
    }
}

impl Rpc for v1::ReportProgressRequest {
    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let mut problems = Problems::default();
        let lease = held(self.held.clone().unwrap_or_default(), At::In("held"), &mut problems);
        if !(0.0..=1.0).contains(&self.fraction) {
            problems.bad(At::Top, "fraction", format_args!("must be from 0 to 1, but is {}", self.fraction));
        }
        if core.raft.is_disk_full() {
            problems.disk_full();
        }
        problems.check()?;
        let last = core.raft.view(|machine| machine.package(&lease.queue, &lease.id).ok()?.run?.progress.clone());
        if last.is_some_and(|last| {
            last.fence == lease.fence && core.env.clock.wall().0.abs_diff(last.time) < PROGRESS_INTERVAL_MS
        }) {
            return Ok(v1::ReportProgressResponse { revision: core.revision() });
        }
        let (millionths, message) =
            ((self.fraction * 1e6).round() as u32, cut(self.message.clone(), limits::MAX_PROGRESS_BYTES));
        let (_, revision) = core
            .propose(Lane::Settle, Op::ReportProgress(ReportProgress { lease: Some(lease), millionths, message }), call)
            .await?;
        Ok(v1::ReportProgressResponse { revision: revision.0 })
    }
}
