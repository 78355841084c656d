//! Decides whether something fits a quota.
//!
//! Besides its own limits, a quota has a share of the memory and deduplication budgets: as much as it leaves free. However
//! many quotas are full, a part of each budget remains for the other queues.

use std::borrow::Cow;
use std::collections::BTreeMap;

use crate::index::quotas::{TOMBSTONE_BYTES, Usage};
use crate::machine::Machine;
use crate::model::QueueNo;
use crate::model::command::Quota;
use crate::model::package::{OVERHEAD_BYTES, Package};
use crate::model::reject::{Reject, Result};

/// How far above a quota the usage may already be. The numbers are factors, and part of the machine version.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Margin {
    /// New work must fit.
    None = 1,
    /// Accepted work must be able to finish.
    Derived = 2,
    /// The worker that creates the packages also runs them, so it cannot wait for them to drain.
    OwnChildren = 8,
    /// The next stage of a pipeline has no work, so waiting would free nothing. Only the shares of the budgets apply.
    IdleStage,
    /// Like `IdleStage`, with a smaller share.
    LargeStep,
}

/// With a margin, a quota's share of a budget is this multiple of what is free.
const SHARE_WITH_MARGIN: u64 = 3;
const SHARE_FOR_IDLE_STAGE: u64 = 7;

/// What a request adds, by the position of the quota.
pub(crate) type Added = BTreeMap<usize, Usage>;

/// A quota and its usage, as in `wharf.v1.QuotaUsage`.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct QuotaView {
    pub quota: Quota,
    pub packages: u64,
    pub bytes: u64,
    pub queues: u64,
    pub finished_bytes: u64,
    pub remembered_ids: u64,
    pub exhausted: Option<&'static str>,
}

impl Machine {
    /// All quotas, by pattern.
    pub fn quotas(&self) -> impl ExactSizeIterator<Item = QuotaView> {
        self.state.quotas.iter().enumerate().map(move |(at, quota)| {
            let Usage { queues, packages, bytes, memory, finished_bytes, tombstones } = self.index.quotas[at].usage;
            let size = bytes
                .saturating_sub(tombstones * TOMBSTONE_BYTES)
                .checked_div(packages)
                .unwrap_or(OVERHEAD_BYTES as u64);
            let average = Usage {
                packages: 1,
                bytes: size,
                memory: size.min(memory / packages.max(1)).max(1),
                ..Usage::default()
            };
            let exhausted = self.exceeded_limit(at, average, Margin::None).map(|(unit, _)| unit);
            QuotaView {
                quota: quota.clone(),
                packages,
                bytes: bytes + finished_bytes,
                queues,
                finished_bytes,
                remembered_ids: tombstones,
                exhausted,
            }
        })
    }

    /// Call it before checking a quota, if the command has already changed something.
    #[inline(always)]
    pub(crate) fn update_quota_usage(&mut self) {
        if !self.index.outdated_usage.is_empty() {
            self.index.update_usage(&self.state);
        }
    }

    /// The quotas of a queue, which need not exist yet.
    pub(crate) fn quotas_of(&self, queue: &str) -> Cow<'_, [usize]> {
        match self.index.queue(queue) {
            Some(number) => Cow::Borrowed(&self.index.of_queue(number).charge.quotas),
            None => Cow::Owned(self.state.quotas_for(queue)),
        }
    }

    pub(crate) fn add_usage(&self, added: &mut Added, queue: &str, usage: Usage) {
        for at in self.quotas_of(queue).iter() {
            let total = added.entry(*at).or_default();
            *total = total.plus(usage);
        }
    }

    pub(crate) fn check_quota(&self, at: usize, added: Usage, margin: Margin) -> Result<()> {
        let Some((unit, limit)) = self.exceeded_limit(at, added, margin) else { return Ok(()) };
        Err(Reject::QuotaExceeded { quota: self.state.quotas[at].pattern.clone(), limit, unit })
    }

    /// Checks that a queue can be created after those in `planned`.
    pub(crate) fn check_queue_quotas(&self, name: &str, planned: &Added) -> Result<()> {
        self.state.quotas_for(name).into_iter().try_for_each(|at| {
            let queues = 1 + planned.get(&at).map_or(0, |usage| usage.queues);
            self.check_quota(at, Usage { queues, ..Usage::default() }, Margin::None)
        })
    }

    /// Checks that a stored package may grow, by a checkpoint or a failure message.
    pub(crate) fn check_growth(&self, package: &Package) -> Result<()> {
        self.check_growth_within(package, Margin::Derived)
    }

    pub(crate) fn check_growth_within(&self, package: &Package, margin: Margin) -> Result<()> {
        let mut quotas = self.index.of_queue(package.queue).charge.quotas.iter();
        quotas.try_for_each(|at| self.check_quota(*at, Usage { bytes: 1, memory: 1, ..Usage::default() }, margin))
    }

    pub(crate) fn free_memory(&self) -> u64 {
        self.memory_budget().saturating_sub(self.memory_needed())
    }

    /// The part of the free memory that a queue's quotas allow derived data to use.
    pub(crate) fn free_memory_for(&self, queue: QueueNo) -> u64 {
        let (free, quotas) = (self.free_memory(), &self.index.of_queue(queue).charge.quotas);
        let used = quotas
            .iter()
            .filter(|at| self.state.quotas[**at].pattern != "*")
            .map(|at| self.index.quotas[*at].usage.memory);
        used.max().map_or(free, |used| free.saturating_sub(used.saturating_add(free) / (SHARE_WITH_MARGIN + 1)))
    }

    fn exceeded_limit(&self, at: usize, added: Usage, margin: Margin) -> Option<(&'static str, u64)> {
        let (quota, used) = (&self.state.quotas[at], self.index.quotas[at].usage);
        for (unit, limit, initial, used, added) in [
            ("queues", quota.max_queues, 0, used.queues, added.queues),
            ("packages", quota.max_packages, quota.initial_packages, used.packages, added.packages),
            ("bytes", quota.max_bytes, quota.initial_bytes, used.bytes, added.bytes),
        ] {
            let is_exceeded = |limit: &u64| match margin {
                Margin::None => used + added > *limit,
                Margin::IdleStage | Margin::LargeStep => false,
                _ => used >= initial.max(*limit).saturating_mul(margin as u64),
            };
            if let Some(limit) = limit.filter(|_| added > 0).filter(is_exceeded) {
                return Some((unit, limit));
            }
        }
        let is_initial_backlog = margin != Margin::None && quota.initial_packages + quota.initial_bytes > 0;
        if quota.pattern == "*" || is_initial_backlog {
            return None;
        }
        let free_ids = self.dedup_budget().saturating_sub(self.index.tombstones);
        // Each waiting package will become a tombstone.
        let (share, coming_memory, coming_ids) = match margin {
            Margin::None => (1, added.memory, used.packages + added.packages),
            Margin::IdleStage => (SHARE_FOR_IDLE_STAGE, 0, 0),
            _ => (SHARE_WITH_MARGIN, 0, 0),
        };
        let shares = [
            ("memory", added.memory, used.memory, coming_memory, self.free_memory()),
            ("ids", added.packages + added.tombstones, used.tombstones, coming_ids, free_ids),
        ];
        shares.into_iter().find_map(|(unit, added, used, coming, free)| {
            let limit = used.saturating_add(free) / (share + 1) * share;
            (added > 0 && used + coming > limit).then_some((unit, limit))
        })
    }
}
