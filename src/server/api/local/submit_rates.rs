//! Enforces the submit rates of quotas on the leader, so that a refused package costs no replication. A new leader starts with
//! full buckets.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use wharf_base::types::limits::MAX_QUOTAS;
use wharf_machine::Reject;
use wharf_machine::command::RateLimit;

/// The patterns and rates of the quotas that a package counts against.
pub type Limits<'a> = Vec<(&'a str, RateLimit)>;

struct Bucket {
    limit: RateLimit,
    /// Negative after an atomic request that was larger than the bucket.
    tokens: f64,
    filled_at: Instant,
    /// The time until which a client was last asked to wait.
    refused_until: Instant,
}

impl Bucket {
    fn capacity(&self) -> f64 {
        if self.limit.burst == 0 { self.limit.count } else { self.limit.burst }.into()
    }

    fn per_second(&self) -> f64 {
        f64::from(self.limit.count) / Duration::from_millis(self.limit.period_ms).as_secs_f64()
    }

    fn refill(&mut self, now: Instant) {
        self.tokens = self.capacity().min(self.tokens + (now - self.filled_at).as_secs_f64() * self.per_second());
        self.filled_at = now;
    }
}

#[derive(Default)]
pub struct SubmitRates(Mutex<BTreeMap<String, Bucket>>);

impl SubmitRates {
    /// Whether a submit would be refused now, or a refused client is still waiting.
    pub fn is_exhausted(&self, quota: &str, limit: RateLimit, now: Instant) -> bool {
        let mut buckets = self.0.lock();
        buckets.get_mut(quota).filter(|bucket| bucket.limit == limit).is_some_and(|bucket| {
            bucket.refill(now.max(bucket.filled_at));
            bucket.tokens < 1.0 || now < bucket.refused_until
        })
    }

    /// Takes a token for each of `limits`, if each of their buckets has at least one. `waiting` is the number of packages that
    /// the caller still wants to submit.
    pub fn take(&self, limits: &Limits<'_>, waiting: usize, now: Instant) -> Result<(), Reject> {
        let mut buckets = self.0.lock();
        // Only deleted quotas can have made it this large.
        if buckets.len() > 2 * MAX_QUOTAS {
            buckets.clear();
        }
        for (quota, limit) in limits {
            let full = || Bucket { limit: *limit, tokens: f64::INFINITY, filled_at: now, refused_until: now };
            let bucket = buckets.entry((*quota).to_owned()).or_insert_with(full);
            if bucket.limit != *limit {
                *bucket = full();
            }
            bucket.refill(now.max(bucket.filled_at));
            if bucket.tokens < 1.0 {
                // A bulk submit returns when a good part of it fits, but before tokens are wasted.
                let wanted = (waiting as f64).min(bucket.capacity().min(bucket.per_second()) / 2.0).max(1.0);
                let limit = ((wanted - bucket.tokens) / bucket.per_second() * 1e3).ceil() as u64;
                bucket.refused_until = now + Duration::from_millis(limit);
                return Err(Reject::QuotaExceeded { quota: (*quota).to_owned(), limit, unit: "rate" });
            }
        }
        for (quota, _) in limits {
            buckets.get_mut(*quota).into_iter().for_each(|bucket| bucket.tokens -= 1.0);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_client_that_follows_the_delays_gets_the_rate() {
        for (size, waiting) in [(1, 1), (1, 1000), (250, 1)] {
            let (rates, began, mut sent) = (SubmitRates::default(), Instant::now(), 0);
            let request = vec![("a/*", RateLimit { count: 100, period_ms: 1000, burst: 0 }); size];
            while began.elapsed() < Duration::from_secs(60) {
                match rates.take(&request, waiting, Instant::now()) {
                    Ok(()) => sent += size,
                    Err(Reject::QuotaExceeded { limit, .. }) => {
                        tokio::time::sleep(Duration::from_millis(limit)).await;
                    }
                    Err(other) => panic!("{other:?}"),
                }
            }
            assert!((6_000..=6_350).contains(&sent), "{sent} in requests of {size}");
            assert_eq!(
                rates.take(&vec![("b/*", request[0].1)], 1, Instant::now()),
                Ok(()),
                "another quota is not affected"
            );
        }
    }
}
