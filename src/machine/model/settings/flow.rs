//! The settings that limit starts: rates, and the concurrency of kinds and groups.

use wharf_base::proto::internal::RateLimit;
use wharf_base::types::limits;
use wharf_base::types::mutant::{self, Mutant};

use super::{DAY_MS, Settings, bad, within};
use crate::model::body::PackageBody;
use crate::model::reject::Reject;

/// Orders concurrency limits, in which 0 means none.
fn is_lower(limit: u32, before: u32) -> bool {
    limit.wrapping_sub(1) < before.wrapping_sub(1)
}

impl Settings {
    /// 0: no limit.
    pub fn concurrency_of(&self, group: &str) -> u32 {
        let own = self.groups.get(group).filter(|_| !mutant::is(Mutant::IgnoreGroupLimit));
        own.and_then(|own| own.concurrency).unwrap_or(self.group_concurrency)
    }

    /// Whether only the oldest unfinished package of the group can run.
    pub fn is_ordered(&self, group: &str) -> bool {
        self.concurrency_of(group) == 1
    }

    pub fn has_unordered_groups(&self) -> bool {
        self.group_concurrency != 1 || self.groups.keys().any(|group| !self.is_ordered(group))
    }

    /// The rate limit of a group, or with the empty key that of the queue. With a count of 0: none.
    pub fn rate_limit_of(&self, key: &str) -> RateLimit {
        match key {
            "" => self.rate_limit,
            _ => self.groups.get(key).and_then(|own| own.rate_limit).unwrap_or(self.group_rate_limit),
        }
    }

    pub fn is_rate_limited(&self) -> bool {
        self.has_common_rate_limit() || self.groups.values().flat_map(|own| own.rate_limit).any(|limit| limit.count > 0)
    }

    /// Prefetched packages could later start all at once, or keep the slot of a limited kind while they wait for a slow one.
    pub(crate) fn prevents_prefetch(&self) -> bool {
        self.is_rate_limited() || !self.kind_concurrency.is_empty()
    }

    fn has_common_rate_limit(&self) -> bool {
        self.rate_limit.count > 0 || self.group_rate_limit.count > 0
    }

    /// The limits of single kinds and groups.
    pub fn own_limits(&self) -> usize {
        self.kind_concurrency.len() + self.groups.len()
    }

    /// Whether packages that were prefetched under `before` could break a limit of the whole queue.
    pub fn restricts_starts_beyond(&self, before: &Self) -> bool {
        (self.has_common_rate_limit() && !before.has_common_rate_limit())
            || is_lower(self.group_concurrency, before.group_concurrency)
    }

    /// Whether a package that was prefetched under `before` could break a limit of its kind or its group.
    pub fn restricts_beyond(&self, before: &Self, package: &PackageBody) -> bool {
        let of_kind = |settings: &Self| settings.kind_concurrency.get(&**package.kind()).copied().unwrap_or(0);
        is_lower(of_kind(self), of_kind(before))
            || package.group().is_some_and(|key| {
                is_lower(self.concurrency_of(key), before.concurrency_of(key))
                    || (self.rate_limit_of(key).count > 0 && before.rate_limit_of(key).count == 0)
            })
    }

    pub(super) fn validate_flow(&self) -> Result<(), Reject> {
        check_rate("rate_limit", self.rate_limit)?;
        check_rate("group_rate_limit", self.group_rate_limit)?;
        for (field, count, max) in [
            ("kind_concurrency", self.kind_concurrency.len(), limits::MAX_KIND_LIMITS),
            ("groups", self.groups.len(), limits::MAX_GROUP_LIMITS),
        ] {
            if count > max {
                return bad(field, format!("would have {count} entries; the limit is {max} per queue"));
            }
        }
        for (kind, limit) in &self.kind_concurrency {
            if kind.len() > limits::MAX_IDENTIFIER_BYTES {
                return bad(
                    "kind_concurrency",
                    format!("a kind must have at most {} bytes", limits::MAX_IDENTIFIER_BYTES),
                );
            }
            if *limit == 0 {
                return bad(
                    "kind_concurrency",
                    format!("must be at least 1 for `{kind}`; omit a kind that has no limit"),
                );
            }
        }
        for (key, own) in self.groups.iter() {
            if !(1..=limits::MAX_KEY_BYTES).contains(&key.len()) {
                return bad("groups", format!("a group key must have 1 to {} bytes", limits::MAX_KEY_BYTES));
            }
            check_rate("groups.rate_limit", own.rate_limit.unwrap_or_default())?;
        }
        Ok(())
    }
}

fn check_rate(field: &str, limit: RateLimit) -> Result<(), Reject> {
    if limit == RateLimit::default() {
        return Ok(());
    }
    within(&format!("{field}.period"), limit.period_ms, 1, 365 * DAY_MS)?;
    within(&format!("{field}.count"), limit.count.into(), 1, (limit.period_ms * 1_000_000).min(1_000_000_000))?;
    within(&format!("{field}.burst"), limit.burst.into(), 0, 1_000_000)
}
