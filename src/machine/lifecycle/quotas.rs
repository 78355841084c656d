//! Enforces quotas on groups of queues, so that one team cannot exhaust a shared cluster.
//!
//! A submit must fit the quotas of its queue and of its reply or forward destination. Children, replies and dead letters may exceed
//! a quota by a [`Margin`], so that accepted work can finish. Finished packages that no longer fit are evicted.

use wharf_base::types::permission::Action;
use wharf_base::types::{QueueName, Ticks, limits};

use crate::index::quotas::Usage;
use crate::lifecycle::capacity::{Plan, Size};
use crate::lifecycle::forward::Forwarding;
use crate::lifecycle::origin::Origin;
use crate::machine::Machine;
use crate::machine::quotas::{Added, Margin};
use crate::model::command::{NewPackage, Publish};
use crate::model::entry::{WrittenCompletion, WrittenPackage};
use crate::model::labels::{result_of, under};
use crate::model::package::{OVERHEAD_BYTES, Package};
use crate::model::reject::{Reject, Result};
use crate::model::{QueueNo, Slot, version};

/// A result is kept this long for its caller, unless results alone exceed the quota. Part of the machine version.
const RESULT_GRACE_MS: u64 = 5_000;
/// Results can use this fraction of a quota that waiting packages fill. Part of the machine version.
const RESULTS_DIVISOR: u64 = 8;

impl From<Size> for Usage {
    fn from(Size { packages, bytes, memory }: Size) -> Self {
        // A package that replaces another leaves a tombstone.
        Self { packages, bytes, memory, tombstones: u64::from(packages == 0), ..Self::default() }
    }
}

impl Machine {
    /// Whether any check of this module can fail.
    #[inline(always)]
    pub(crate) fn enforces_quotas(&self) -> bool {
        !self.state.quotas.is_empty() || self.limits_overflow()
    }

    #[inline(always)]
    fn limits_overflow(&self) -> bool {
        self.state.access.is_enabled()
            && self.state.has(version::ISOLATION)
            && self.memory_needed() > self.memory_budget() / 2
    }

    /// Applies a queue's own limits to derived packages, if authentication is enabled, over half of the memory budget is in use,
    /// and the queue uses more memory than remains free.
    pub(super) fn check_overflow(&self, queue: &str) -> Result<()> {
        match self.limits_overflow().then(|| self.index.queue(queue)).flatten() {
            Some(number) if self.index.usage_of(&self.state, number).memory > self.free_memory() => {
                self.check_queue_limits(number, Size { packages: 1, bytes: 1, memory: 0 }, None)
            }
            _ => Ok(()),
        }
    }

    /// Checks new work against the quotas of its queue, and of the queues that its reply or result will reach.
    #[inline(never)]
    pub(super) fn check_submit_quotas(
        &self,
        origin: Origin<'_>,
        new: &WrittenPackage<'_>,
        size: Size,
        plan: &Plan<'_>,
    ) -> Result<()> {
        let own = self.quotas_of(new.queue);
        for at in own.iter() {
            let added = Usage { queues: 0, ..plan.quotas.get(at).copied().unwrap_or_default() }.plus(size.into());
            self.check_quota(*at, added, Margin::None).or_else(|reject| {
                match self.is_continuation(origin, new)
                    || (matches!(origin, Origin::Publish) && self.is_foreign(new.queue))
                {
                    true => self.check_quota(*at, added, Margin::Derived),
                    false => Err(reject),
                }
            })?;
        }
        self.check_destination_quotas(new, &own)?;
        self.check_subscriber_quotas(new, &own)
    }

    /// Rejects the request if a subscriber's quota is full. Rejecting its result later would block this team's workers.
    fn check_subscriber_quotas(&self, new: &WrittenPackage<'_>, own: &[usize]) -> Result<()> {
        let subject = &new.more.forward_to;
        if subject.is_empty() || self.index.queue(subject).is_some() {
            return Ok(());
        }
        let publish = Publish {
            subject: subject.clone(),
            package: Some(under(subject, result_of(&new.bare()))),
            ..Publish::default()
        };
        for copy in self.copies(&publish).unwrap_or_default() {
            for at in self.quotas_of(&copy.queue).iter().filter(|at| !own.contains(at)) {
                if let Err(Reject::QuotaExceeded { unit, .. }) =
                    self.check_quota(*at, Size { packages: 1, bytes: 1, memory: 1 }.into(), Margin::Derived)
                {
                    return Err(Reject::QuotaExceeded { quota: String::new(), limit: 0, unit });
                }
            }
        }
        Ok(())
    }

    /// Checks the quotas of the reply and forward queues at submit, because a completion checks only the request's own quotas.
    pub(super) fn check_destination_quotas(&self, new: &WrittenPackage<'_>, own: &[usize]) -> Result<()> {
        let is_queue =
            |to: &&String| !to.is_empty() && self.resolves_to_queue(to, || under(to, result_of(&new.bare())));
        for queue in [&new.more.reply_to]
            .into_iter()
            .filter(|to| !to.is_empty())
            .chain(Some(&new.more.forward_to).filter(is_queue))
        {
            self.check_overflow(queue)?;
            if self.index.queue(queue).is_none() {
                self.check_queue_quotas(queue, &Added::new())?;
            }
            for at in self.quotas_of(queue).iter().filter(|at| !own.contains(at)) {
                self.check_quota(*at, Size { packages: 1, bytes: 1, memory: 1 }.into(), Margin::None)?;
            }
        }
        Ok(())
    }

    /// Whether a running handler submitted the package, and has the `work` permission on its queue.
    #[inline(always)]
    pub(super) fn is_continuation(&self, origin: Origin<'_>, new: &WrittenPackage<'_>) -> bool {
        new.more.authority.is_some_and(|authority| authority.continuation)
            && self.state.has(version::ISOLATION)
            && matches!(origin, Origin::Submit(_) | Origin::Publish)
            && self
                .pending
                .publisher
                .as_deref()
                .is_none_or(|principal| self.permissions_of(principal)(Action::Work, new.queue))
    }

    /// By how much a package that is admitted by itself may exceed the memory budget.
    #[inline(always)]
    pub(super) fn headroom(&self, origin: Origin<'_>, new: &WrittenPackage<'_>) -> u64 {
        if self.is_continuation(origin, new) { self.memory_budget() / limits::COMPLETION_HEADROOM_DIVISOR } else { 0 }
    }

    /// Whether the publisher reaches a queue only through another team's route.
    pub(super) fn is_foreign(&self, queue: &str) -> bool {
        self.pending.publisher.as_deref().is_some_and(|principal| {
            let allows = self.permissions_of(principal);
            ![Action::Submit, Action::Work, Action::Manage].into_iter().any(|action| allows(action, queue))
        })
    }

    /// Checks a dead letter or a redriven copy against the quotas that it enters.
    #[inline(never)]
    pub(super) fn check_move_quotas(&self, source: Slot, queue: &str) -> Result<()> {
        self.check_overflow(queue)?;
        let source = self.state.packages.at(source);
        let own = &self.index.of_queue(source.queue).charge.quotas;
        self.quotas_of(queue)
            .iter()
            .filter(|at| !own.contains(at))
            .try_for_each(|at| self.check_quota(*at, self.usage_by(source), Margin::Derived))
    }

    fn usage_by(&self, package: &Package) -> Usage {
        Size { packages: 1, bytes: self.unshared_bytes(package), memory: self.memory_of(package) }.into()
    }

    /// Checks the net effect of a completion's children, forwarded copies and reply.
    #[inline(never)]
    pub(crate) fn check_completion_quotas(
        &mut self,
        slot: Slot,
        op: &WrittenCompletion<'_>,
        forwarding: Option<&Forwarding>,
    ) -> Result<()> {
        self.update_quota_usage();
        let parent = self.state.packages.at(slot);
        let own = &self.index.of_queue(parent.queue).charge.quotas;
        let copies = forwarding.map_or(&[][..], |forwarding| &forwarding.copies);
        let results =
            || parent.body.reply_to().map(QueueName::as_str).into_iter().chain(copies.iter().map(|copy| &*copy.queue));
        let mut added = Added::new();
        if let Some(queue) = parent.body.reply_to() {
            let reply = Size { packages: 1, bytes: (OVERHEAD_BYTES + op.result.len()) as u64, memory: 0 };
            self.add_usage(&mut added, queue.as_str(), reply.into());
        }
        for copy in copies {
            self.add_usage(&mut added, &copy.queue, self.size_of(&copy.into()).into());
        }
        added.retain(|at, _| own.contains(at));
        for new in op.children.iter() {
            self.add_usage(&mut added, &new.queue, Usage { tombstones: 1, ..self.size_of(&new.into()).into() });
        }
        let is_continuation = |new: &&NewPackage| self.index.queue(&new.queue) == Some(parent.queue);
        let published = if forwarding.is_some_and(|forwarding| forwarding.published.is_some()) { copies } else { &[] };
        for new in op.children.iter().chain(published).filter(|new| !is_continuation(new) || op.children.len() > 1) {
            self.check_overflow(&new.queue).map_err(|_| self.over_budget())?;
        }
        let is_idle = |queue: &str, can_wait: bool| {
            let index = self.index.queue(queue).map(|queue| self.index.of_queue(queue));
            index.is_none_or(|index| index.ready + index.leased == 0 && (!can_wait || index.scheduled == 0))
        };
        let session = self.state.sessions.at(parent.session);
        let is_own =
            |new: &NewPackage| self.index.queue(&new.queue).is_some_and(|queue| session.subscribes(queue, &new.kind));
        let continuations = op.children.iter().filter(is_continuation).count();
        // Without the last condition, every package of a queue could grow by replacing itself.
        let feeds_idle_stages = results().all(|queue| is_idle(queue, false))
            && op
                .children
                .iter()
                .all(|new| is_continuation(&new) || is_idle(&new.queue, new.schedule.is_some() || new.flow.is_some()))
            && (continuations == 0 || (continuations == 1 && op.children.len() > 1));
        let margin = match op.children.iter().chain(copies).any(is_own) {
            _ if feeds_idle_stages => Margin::IdleStage,
            true => Margin::OwnChildren,
            false => Margin::Derived,
        };
        added.into_iter().try_for_each(|(at, added)| {
            self.check_quota(at, if own.contains(&at) { added.minus(self.usage_by(parent)) } else { added }, margin)
        })
    }

    /// Checks awaited children against their quotas, and returns by how much they may exceed the memory budget. Their parent frees
    /// nothing until they have run, so queues that have no other work get more.
    pub(crate) fn allowance_for_awaited(&self, children: &[NewPackage]) -> Result<u64> {
        let is_idle = |new: &NewPackage| {
            self.index.queue(&new.queue).is_none_or(|queue| {
                let index = self.index.of_queue(queue);
                index.ready == 0 && (new.schedule.is_none() || index.scheduled == index.suspended)
            })
        };
        let (are_idle, mut added) = (children.iter().all(is_idle), Added::new());
        for new in children {
            if !are_idle {
                self.check_overflow(&new.queue).map_err(|_| self.over_budget())?;
            }
            self.add_usage(&mut added, &new.queue, Usage { tombstones: 1, ..self.size_of(&new.into()).into() });
        }
        let margin = if are_idle { Margin::LargeStep } else { Margin::Derived };
        added.into_iter().try_for_each(|(at, added)| self.check_quota(at, added, margin))?;
        let excess = if are_idle { self.memory_needed().saturating_sub(self.memory_budget()) } else { 0 };
        Ok(excess + self.memory_budget() / limits::COMPLETION_HEADROOM_DIVISOR)
    }

    /// Evicts the finished packages that their quotas have no space for. It runs at the end of each log entry.
    pub(crate) fn enforce_quotas(&mut self) {
        self.update_quota_usage();
        let mut budget = limits::MAX_BATCH_PACKAGES;
        for at in 0..self.state.quotas.len() {
            while budget > 0
                && let Some(queue) = self.queue_to_evict_from(at)
            {
                while budget > 0
                    && let Some(slot) = self.finished_beyond_quota(at, queue)
                {
                    self.remove(slot, true);
                    self.update_quota_usage();
                    budget -= 1;
                }
                self.trim(queue);
                self.update_quota_usage();
            }
            let (quota, used) = (&mut self.state.quotas[at], self.index.quotas[at].usage);
            if quota.max_packages.is_none_or(|max| used.packages <= max)
                && quota.max_bytes.is_none_or(|max| used.bytes <= max)
            {
                (quota.initial_packages, quota.initial_bytes) = (0, 0);
            }
        }
    }

    /// The latest finish time of the packages to evict. None: they all fit.
    fn eviction_cutoff(&self, at: usize) -> Option<Ticks> {
        let used = self.index.quotas[at].usage;
        let limits = [
            (self.state.quotas[at].max_bytes.unwrap_or(u64::MAX), used.bytes),
            (self.free_memory().saturating_add(used.memory) / 2, used.memory),
        ];
        let exceeded = limits.into_iter().filter(|(limit, waiting)| {
            used.finished_bytes > limit.saturating_sub(*waiting).max(limit / RESULTS_DIVISOR)
        });
        exceeded
            .map(|(limit, _)| {
                Ticks(self.state.ticks.0.saturating_sub(if used.finished_bytes > limit { 0 } else { RESULT_GRACE_MS }))
            })
            .max()
    }

    fn finished_beyond_quota(&self, at: usize, queue: QueueNo) -> Option<Slot> {
        let (_, oldest) = self.index.of_queue(queue).finished.first()?;
        (self.state.packages.at(oldest).ticks <= self.eviction_cutoff(at)?).then_some(oldest)
    }

    fn queue_to_evict_from(&self, at: usize) -> Option<QueueNo> {
        self.eviction_cutoff(at)?;
        let queues = self.index.quotas[at]
            .queues
            .iter()
            .copied()
            .filter(|queue| self.finished_beyond_quota(at, *queue).is_some());
        queues.max_by_key(|queue| self.index.of_queue(*queue).finished_bytes)
    }
}
