//! Limits of single kinds and groups, and an operator's pauses.
//!
//! The limits change only with the queue's other settings, because that update is conditional and so is always recorded.

use wharf_client::{Error, GroupLimits, KindConcurrency, LimitsByGroup};

use super::{Feature, Mixed};
use crate::checkers::scheduling::PAUSES;
use crate::workload::scheduling::{KIND, LIMITED_KIND, MIXED, SECOND, compared, job, per_second};

impl Mixed {
    pub(super) fn random_kind_limits(&self) -> Option<KindConcurrency> {
        let limits = [(LIMITED_KIND, 1), (KIND, 3)].into_iter().take(1 + self.below(2) as usize);
        let limits = limits.map(|(kind, limit)| (kind.to_owned(), limit)).collect();
        (self.has(Feature::KindLimits) && self.below(4) > 0).then_some(KindConcurrency { limits })
    }

    pub(super) fn random_group_limits(&self) -> Option<LimitsByGroup> {
        let own = || GroupLimits {
            concurrency: Some(self.below(3) as u32),
            rate_limit: self.sometimes(Feature::RateLimits, 4).then(|| per_second(3)),
        };
        let keys = ["a", "c"].into_iter().filter(|_| self.sometimes(Feature::GroupLimits, 2));
        Some(LimitsByGroup { limits: keys.map(|key| (key.to_owned(), own())).collect() })
    }

    pub(super) async fn pause_groups(&self) {
        let client = &self.shared.client;
        for number in (0_u64..).take_while(|_| self.has(Feature::OperatorPauses) && !self.shared.is_healed()) {
            self.pause(1_500).await;
            let key = ["a", "b"][self.below(2) as usize];
            match self.below(6) {
                0 => drop(client.pause_group(MIXED, key, None).await),
                1 => drop(client.pause_group(MIXED, key, Some(SECOND)).await),
                2 | 3 => drop(client.resume_group(MIXED, key).await),
                _ => drop(self.check_pause(&format!("paused{number}")).await),
            }
        }
    }

    /// The group is new, so no delayed request can end its pause early.
    async fn check_pause(&self, key: &str) -> Result<(), Error> {
        let client = &self.shared.client;
        client.pause_group(MIXED, key, None).await?;
        client.submit(job(MIXED, key).with_group(key)).await?;
        self.pause(3_000).await;
        let fence = client.get_package(MIXED, key).await?.fence;
        self.shared.recorder.record(compared(PAUSES, format!("{MIXED}/{key}: fence during the pause"), fence, 0));
        client.resume_group(MIXED, key).await.map(drop)
    }
}
