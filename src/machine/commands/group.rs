//! `UpdateGroup`, `PauseGroup` and `ReleaseAndPause`.

use std::sync::Arc;

use wharf_base::types::{Cause, Ticks, limits};

use crate::index::quotas::Usage;
use crate::lifecycle::capacity::ceilings::Demand;
use crate::lifecycle::lease::LeaseStatus;
use crate::machine::Machine;
use crate::model::claim::Level;
use crate::model::command::{
    GroupLimits, Lease, LimitsByGroup, PauseGroup, QueueSettings, ReleaseAndPause, Reply, UpdateGroup,
};
use crate::model::package::Settlement;
use crate::model::queue::UNTIL_RESUMED;
use crate::model::reject::{Reject, Result};
use crate::model::settings::Settings;
use crate::model::{QueueNo, overhead};

impl Machine {
    pub(crate) fn on_update_group(&mut self, op: &UpdateGroup) -> Result<Reply> {
        let number = self.queue_no(&op.queue)?;
        let current = &self.state.queues.at(number).settings;
        let (mut limits, given) = ((*current.groups).clone(), op.limits.unwrap_or_default());
        let kept = limits.remove(&op.key).filter(|_| !op.reset).unwrap_or_default();
        let own = GroupLimits {
            concurrency: given.concurrency.or(kept.concurrency),
            rate_limit: given.rate_limit.or(kept.rate_limit),
        };
        limits.insert(op.key.clone(), own);
        let settings =
            current.merged(&QueueSettings { groups: Some(LimitsByGroup { limits }), ..Default::default() })?;
        if settings != *current {
            self.check_own_limits([(self.state.queues.at(number).name.as_str(), &settings)])?;
            self.set_settings(number, settings);
        }
        Ok(Reply::Done)
    }

    pub(crate) fn on_pause_group(&mut self, op: &PauseGroup) -> Result<Reply> {
        let bad = |problem| Err(Reject::BadField { field: "key".to_owned(), problem });
        let number = self.queue_no(&op.queue)?;
        if !(1..=limits::MAX_KEY_BYTES).contains(&op.key.len()) {
            return bad(format!("must have 1 to {} bytes", limits::MAX_KEY_BYTES));
        }
        // A group with packages can always be paused. The limits on new work bound the number of those.
        let queue = self.state.queues.at(number);
        let is_known = queue.pauses.contains_key(&*op.key) || self.index.of_queue(number).groups.contains_key(&*op.key);
        if !is_known && op.duration_ms != Some(0) {
            let max = limits::MAX_EMPTY_GROUP_PAUSES;
            if queue.pauses.len() >= max {
                return bad(format!("the group has no packages, and the queue already has at least {max} pauses"));
            }
            self.check_flow_entries([(queue.name.as_str(), 1)])?;
        }
        self.pause(
            number,
            op.key.as_str().into(),
            op.duration_ms.map_or(UNTIL_RESUMED, |ms| self.state.ticks.plus(ms)),
        );
        Ok(Reply::Done)
    }

    pub(crate) fn on_release_and_pause(&mut self, op: &ReleaseAndPause) -> Result<Reply> {
        let Lease { queue, id, fence } = op.lease.clone().unwrap_or_default();
        let status = self.lease_status(None, &queue, &id.as_str().into(), fence, Settlement::Released)?;
        let LeaseStatus::Current(slot) = status else { return Ok(Reply::Done) };
        self.note_report(slot, op.report.as_ref());
        let package = self.state.packages.at(slot);
        let (number, key) = (package.queue, package.body.group().cloned().unwrap_or_default());
        let current = self.state.queues.at(number).pauses.get(&key).copied().unwrap_or_default();
        self.pause(number, key, current.max(self.state.ticks.plus(op.duration_ms)));
        let session = self.detach_lease(slot);
        self.settle(slot, Settlement::Released).clear_suspicion();
        self.restore_credit(session);
        self.requeue(slot, Cause::Released);
        self.after_release(session);
        Ok(Reply::Done)
    }

    fn pause(&mut self, queue: QueueNo, key: Arc<str>, end: Ticks) {
        self.set_pause(queue, key, Some(end));
        self.drop_paused_reservations(queue);
    }

    /// Checks that there is memory for the limits of single kinds and groups that these settings add to their queues.
    pub(super) fn check_own_limits<'a>(&self, queues: impl IntoIterator<Item = (&'a str, &'a Settings)>) -> Result<()> {
        self.check_flow_entries(queues.into_iter().map(|(queue, settings)| {
            let before = self.index.queue(queue).map_or(0, |number| self.state.queues.at(number).settings.own_limits());
            (queue, settings.own_limits().saturating_sub(before))
        }))
    }

    /// They stop at the ceiling instead of the limit, because operators need them when a backlog has filled the budget.
    fn check_flow_entries<'a>(&self, added: impl IntoIterator<Item = (&'a str, usize)>) -> Result<()> {
        let mut demand = Demand::default();
        for (queue, count) in added.into_iter().filter(|(_, count)| *count > 0) {
            let usage = Usage { memory: count as u64 * overhead::FLOW_ENTRY_BYTES, ..Usage::default() };
            demand.add(&self.quotas_of(queue), usage);
        }
        self.check_needs_fit(&self.needs(&demand, Level::Ceiling))
    }
}
