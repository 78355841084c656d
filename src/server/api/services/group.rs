//! `GroupService`: the limits and pauses of single groups.

use prost_types::Duration;
use wharf_base::proto::v1;
use wharf_base::types::limits;
use wharf_machine::Machine;
use wharf_machine::command::{Op, PauseGroup, ReleaseAndPause, UpdateGroup};
use wharf_machine::flow::GroupView;

use super::worker::settle::{self, held};
use crate::api::admission::validate::{At, Problems};
use crate::api::convert;
use crate::api::errors::Refusal;
use crate::api::request::{Call, Core, Method, Placement, Rpc};
use crate::raft::handle::Lane;

const MAX_PAUSE_MS: u64 = 365 * 24 * 3_600_000;
const DEFAULT_LISTED: u32 = 100;
const MAX_LISTED: u32 = 1000;

pub const METHODS: &[Method] = &[
    Method::unary::<v1::UpdateGroupRequest>(),
    Method::unary::<v1::PauseGroupRequest>(),
    Method::unary::<v1::ResumeGroupRequest>(),
    Method::unary::<v1::ListGroupsRequest>(),
    Method::unary::<v1::ReleaseAndPauseRequest>(),
];

fn message(
    GroupView { key, ready, scheduled, leased, dead, limits, paused, resume, throttled, .. }: GroupView,
) -> v1::Group {
    let (limits, resume_time) = (limits.map(convert::group_limits), resume.map(convert::timestamp));
    v1::Group { key, ready, scheduled, leased, dead, limits, paused, resume_time, throttled }
}

fn pause_ms(duration: &Duration, problems: &mut Problems) -> u64 {
    let ms = problems.any_ms(At::Top, "duration", duration);
    if ms > MAX_PAUSE_MS {
        problems.bad(At::Top, "duration", "must be at most 365 days");
    }
    ms
}

/// Proposes the command that `op` builds from the queue and the key, and returns the group after it.
async fn change(
    core: &Core,
    call: &Call,
    [queue, key]: [&str; 2],
    op: impl FnOnce(String, String, &mut Problems) -> Op,
) -> Result<(Option<v1::Group>, u64), Refusal> {
    let mut problems = Problems::default();
    let queue = problems.queue(At::Top, "queue", queue);
    if key.is_empty() {
        problems.bad(At::Top, "key", "is required");
    }
    problems.key(At::Top, "key", key, limits::MAX_KEY_BYTES);
    let op = op(queue.clone(), key.to_owned(), &mut problems);
    problems.check()?;
    let (_, revision) = core.propose(Lane::Settle, op, call).await?;
    Ok((Some(message(core.raft.view(|machine| machine.group(&queue, key))?)), revision.0))
}

impl Rpc for v1::UpdateGroupRequest {
    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let op = |queue, key, problems: &mut Problems| {
            let limits = self.limits.map(|limits| convert::new_group_limits(limits, At::Top, "limits", problems));
            Op::UpdateGroup(UpdateGroup { queue, key, limits, reset: self.reset })
        };
        let (group, revision) = change(core, call, [&self.queue, &self.key], op).await?;
        Ok(v1::UpdateGroupResponse { group, revision })
    }
}

impl Rpc for v1::PauseGroupRequest {
    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let op = |queue, key, problems: &mut Problems| {
            let duration_ms = self.duration.map(|duration| pause_ms(&duration, problems));
            if duration_ms == Some(0) && problems.is_empty() {
                problems.bad(At::Top, "duration", "must be longer than zero");
            }
            Op::PauseGroup(PauseGroup { queue, key, duration_ms })
        };
        let (group, revision) = change(core, call, [&self.queue, &self.key], op).await?;
        Ok(v1::PauseGroupResponse { group, revision })
    }
}

impl Rpc for v1::ResumeGroupRequest {
    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let op = |queue, key, _: &mut Problems| Op::PauseGroup(PauseGroup { queue, key, duration_ms: Some(0) });
        let (group, revision) = change(core, call, [&self.queue, &self.key], op).await?;
        Ok(v1::ResumeGroupResponse { group, revision })
    }
}

impl Rpc for v1::ListGroupsRequest {
    fn placement(&self) -> Placement {
        Placement::of_read(self.stale_ok)
    }

    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let mut problems = Problems::default();
        let queue = problems.queue(At::Top, "queue", &self.queue);
        if self.limit > MAX_LISTED {
            problems.bad(At::Top, "limit", format_args!("must be at most {MAX_LISTED}"));
        }
        problems.check()?;
        let max = if self.limit == 0 { DEFAULT_LISTED } else { self.limit };
        let list = |machine: &Machine| machine.groups(&queue, &self.prefix, self.paused, max as usize);
        let (listed, revision) = core.read(self.stale_ok, call, list).await?;
        let (groups, total) = listed?;
        Ok(v1::ListGroupsResponse { groups: groups.into_iter().map(message).collect(), total, revision: revision.0 })
    }
}

impl Rpc for v1::ReleaseAndPauseRequest {
    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let (Self { queue, id, fence, duration, report }, mut problems) = (self.clone(), Problems::default());
        let lease = Some(held(v1::Held { queue, id, fence }, At::Top, &mut problems));
        if duration.is_none() {
            problems.bad(At::Top, "duration", "is required");
        }
        let duration_ms = pause_ms(&duration.unwrap_or_default(), &mut problems);
        problems.check()?;
        let op = Op::ReleaseAndPause(ReleaseAndPause { lease, duration_ms, report: settle::report(report, core) });
        let (_, revision) = core.propose(Lane::Settle, op, call).await?;
        Ok(v1::ReleaseAndPauseResponse { revision: revision.0 })
    }
}
