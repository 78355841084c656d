//! `ScheduleService`: manages schedules, which submit a package at cron times or at an interval.

use std::sync::Arc;

use prost::Message;
use wharf_base::proto::internal::change_schedule::{Change, Create};
use wharf_base::proto::v1;
use wharf_base::proto::v1::schedule::{Overlap, When};
use wharf_base::types::limits;
use wharf_machine::access::Referrer;
use wharf_machine::command::{ChangeSchedule, Command, OnBehalf, Op, Schedule};
use wharf_machine::view::ScheduleView;
use wharf_machine::{Machine, Reply};

use super::resource::{Resource, resource_rpcs};
use crate::api::admission::validate::{At, Problems};
use crate::api::convert;
use crate::api::errors::Refusal;
use crate::api::request::{Call, Core, Method, Rpc};
use crate::cron::calendar::{self, Calendar};
use crate::raft::handle::Lane;

/// The state machine adds this many labels to a scheduled package.
const LABELS: usize = 2;
const NEXT_TIMES: usize = 3;
const EVERY_MS: std::ops::RangeInclusive<u64> = 1000..=365 * 24 * 3_600_000;

pub const METHODS: &[Method] = &[
    Method::unary::<v1::CreateScheduleRequest>(),
    Method::unary::<v1::GetScheduleRequest>(),
    Method::unary::<v1::ListSchedulesRequest>(),
    Method::unary::<v1::DeleteScheduleRequest>(),
    Method::unary::<v1::PauseScheduleRequest>(),
    Method::unary::<v1::ResumeScheduleRequest>(),
    Method::unary::<v1::TriggerScheduleRequest>(),
];

/// Validates a schedule and converts it to canonical form. The paths are those of the schedule and of its package.
pub fn stored(core: &Core, schedule: v1::Schedule, (at, package_at): (At, At), problems: &mut Problems) -> Schedule {
    let mut stored = Schedule {
        name: problems.queue(at, "name", &schedule.name),
        package: Some(convert::template(schedule.package, package_at, LABELS, "id", problems)),
        allow_overlap: schedule.overlap == Overlap::Allow as i32,
        ..Schedule::default()
    };
    if Overlap::try_from(schedule.overlap).is_err() {
        problems.bad(at, "overlap", "must be SKIP or ALLOW");
    }
    match schedule.when {
        None => problems.bad(at, "cron", "is required, unless `every` is set"),
        Some(When::Every(every)) => {
            stored.every_ms = problems.any_ms(at, "every", &every);
            if !EVERY_MS.contains(&stored.every_ms) {
                problems.bad(at, "every", "must be 1 second to 365 days");
            }
            if !schedule.time_zone.is_empty() {
                problems.bad(at, "time_zone", "applies only to `cron`");
            }
        }
        Some(When::Cron(cron)) if cron.len() > limits::MAX_LABEL_VALUE_BYTES => {
            problems.at_most(at, "cron", cron.len(), limits::MAX_LABEL_VALUE_BYTES);
        }
        Some(When::Cron(cron)) => {
            stored.cron = cron.split_whitespace().collect::<Vec<_>>().join(" ");
            match calendar::zone_name(&schedule.time_zone) {
                Ok(name) => stored.time_zone = name,
                Err(problem) => problems.bad(at, "time_zone", problem),
            }
            match Calendar::cron(&stored.cron, &stored.time_zone).map(|calendar| calendar.next(core.raft.wall())) {
                Ok(Some(_)) => {}
                Ok(None) => problems.bad(at, "cron", "never matches a date"),
                Err(problem) => problems.bad(at, "cron", problem),
            }
        }
    }
    stored
}

impl Resource for Arc<ScheduleView> {
    type Message = v1::Schedule;

    fn get(machine: &Machine, name: &str) -> Result<Self, Refusal> {
        Ok(machine.schedule(name)?)
    }

    fn list(machine: &Machine, prefix: &str, after: Option<&str>, count: usize) -> Vec<Self> {
        machine.schedules_after(prefix, after, count)
    }

    fn name(&self) -> &str {
        &self.stored.name
    }

    fn destination(&self) -> &str {
        self.queue()
    }

    fn size_bytes(&self) -> usize {
        self.stored.encoded_len() + self.last_id.len() + limits::MAX_FAILURE_SUMMARY_BYTES + 256
    }

    fn message(&self, core: &Core) -> v1::Schedule {
        let ScheduleView {
            stored,
            revision,
            paused,
            handled,
            due: _,
            running: _,
            handled_spans: _,
            last_id,
            former_queue,
            last,
            fired,
            skipped,
            missed,
            failed,
            last_error,
        } = ScheduleView::clone(self);
        let calendar = Calendar::of(&stored).ok().filter(|_| !paused);
        let times = std::iter::successors(Some(handled.max(core.raft.wall())), |after| calendar.as_ref()?.next(*after));
        let owner = core.raft.view(|machine| machine.reference(Referrer::Schedule, &stored.name)?.owner.cloned());
        let last_queue =
            if former_queue.is_empty() && !last_id.is_empty() { self.queue().to_owned() } else { former_queue };
        v1::Schedule {
            owner: owner.as_ref().map(|owner| owner.principal.to_string()).unwrap_or_default(),
            suspended: owner.is_some_and(|owner| owner.suspended),
            last_queue,
            paused,
            next_times: times.skip(1).take(NEXT_TIMES).map(convert::timestamp).collect(),
            last_id,
            last_time: (last.0 > 0).then(|| convert::timestamp(last)),
            fired,
            skipped,
            missed,
            failed,
            last_error,
            revision: revision.0,
            unrunnable: core
                .raft
                .view(|machine| machine.unrunnable_reason(self).map(convert::failure_summary))
                .unwrap_or_default(),
            ..convert::schedule(Schedule::clone(&stored))
        }
    }

    fn check_name(name: &str) -> Result<(), Refusal> {
        let mut problems = Problems::default();
        problems.queue(At::Top, "name", name);
        problems.check()
    }
}

resource_rpcs! {
    Arc<ScheduleView>,
    get GetScheduleRequest -> GetScheduleResponse { schedule },
    list ListSchedulesRequest -> ListSchedulesResponse { schedules },
}

async fn change(
    core: &Core,
    call: &Call,
    name: &str,
    if_revision: Option<u64>,
    change: Change,
) -> Result<(Option<v1::Schedule>, u64), Refusal> {
    <Arc<ScheduleView>>::check_name(name)?;
    let lane = if matches!(change, Change::Trigger(_)) { Lane::Submit } else { Lane::Settle };
    let op = ChangeSchedule { name: name.to_owned(), if_revision, change: Some(change) };
    let (reply, revision) = core.propose(lane, Op::ChangeSchedule(op), call).await?;
    Ok((if let Reply::Schedule(view) = reply { Some(view.message(core)) } else { None }, revision.0))
}

/// The owner of a schedule, if it has one. It fails if the schedule cannot keep that owner with its `new` definition.
fn owner_to_keep(
    core: &Core,
    call: &Call,
    existing: &ScheduleView,
    new: &Schedule,
) -> Result<Option<OnBehalf>, Refusal> {
    let refuse = |problem: String| Err(Refusal::BadFields(vec![("keep_owner".to_owned(), problem)]));
    // Where a result goes depends on the permissions of the owner, which the caller must not borrow.
    let forward_to = |schedule: &Schedule| schedule.package.as_ref().map(|package| package.forward_to.clone());
    if !call.grant().is_admin() && forward_to(new) != forward_to(&existing.stored) {
        return refuse("is not possible when `forward_to` changes".to_owned());
    }
    core.raft.view(|machine| {
        let owner = machine.reference(Referrer::Schedule, &new.name).and_then(|found| found.owner);
        let Some(owner) = owner else { return Ok(None) };
        if !owner.is_admin && machine.access().is_enabled() && !machine.may_own_schedule(&owner.principal, new) {
            return refuse(format!(
                "is not possible, because `{}` lacks a permission for this schedule",
                owner.principal
            ));
        }
        Ok(Some(OnBehalf { principal: owner.principal.to_string(), is_admin: owner.is_admin, ..Default::default() }))
    })
}

impl Rpc for v1::CreateScheduleRequest {
    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let mut problems = Problems::default();
        let at = (At::In("schedule"), At::In("schedule.package"));
        let schedule = stored(core, self.schedule.clone().unwrap_or_default(), at, &mut problems);
        problems.check()?;
        core.schemas
            .check_templates(schedule.package.as_slice(), &[], |_| "schedule.package.payload".to_owned())
            .await?;
        let (name, warnings) = (schedule.name.clone(), super::warnings::of_schedule(&schedule));
        let existing = core.raft.view(|machine| machine.schedule(&name)).ok().filter(|_| self.keep_owner);
        let owner = existing.map(|existing| owner_to_keep(core, call, &existing, &schedule)).transpose()?;
        let create = Change::Create(Create { schedule: Some(schedule), replace: self.replace, paused: self.paused });
        let op = Op::ChangeSchedule(ChangeSchedule { name, if_revision: self.if_revision, change: Some(create) });
        let (reply, revision) = match owner {
            None => core.propose(Lane::Settle, op, call).await?,
            Some(None) => core.propose_unchanged(Lane::Settle, op, call).await?,
            Some(Some(by)) => {
                let by = OnBehalf { command: Some(Command { op: Some(op) }.into()), ..by };
                core.propose_unchanged(Lane::Settle, Op::OnBehalf(by.into()), call).await?
            }
        };
        let schedule = if let Reply::Schedule(view) = reply { Some(view.message(core)) } else { None };
        Ok(v1::CreateScheduleResponse { schedule, revision: revision.0, warnings })
    }
}

impl Rpc for v1::DeleteScheduleRequest {
    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let (_, revision) = change(core, call, &self.name, self.if_revision, Change::Delete(true)).await?;
        Ok(v1::DeleteScheduleResponse { revision })
    }
}

impl Rpc for v1::PauseScheduleRequest {
    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let (schedule, revision) = change(core, call, &self.name, self.if_revision, Change::Pause(true)).await?;
        Ok(v1::PauseScheduleResponse { schedule, revision })
    }
}

impl Rpc for v1::ResumeScheduleRequest {
    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let (schedule, revision) = change(core, call, &self.name, self.if_revision, Change::Pause(false)).await?;
        Ok(v1::ResumeScheduleResponse { schedule, revision })
    }
}

impl Rpc for v1::TriggerScheduleRequest {
    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let trigger = Change::Trigger(calendar::format(core.raft.wall()));
        let (schedule, revision) = change(core, call, &self.name, None, trigger).await?;
        let v1::Schedule { package, last_id, last_time, .. } = schedule.unwrap_or_default();
        let (queue, duplicate) = (package.unwrap_or_default().queue, last_time.is_none());
        Ok(v1::TriggerScheduleResponse { queue, id: last_id, duplicate, revision })
    }
}
