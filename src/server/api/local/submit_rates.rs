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
    /// Counts a request. The error has the number of leading packages that are accepted, and the refusal of the others. An
    /// atomic request is accepted whole if each of its buckets has a token.
    pub fn take(&self, packages: &[Limits<'_>], atomic: bool) -> Result<(), (usize, Reject)> {
        let (mut buckets, now) = (self.0.lock(), Instant::now());
        // Only deleted quotas can have made it this large.
        if buckets.len() > 2 * MAX_QUOTAS {
            buckets.clear();
        }
        for (accepted, group) in packages.chunks(if atomic { usize::MAX } else { 1 }).enumerate() {
            for (quota, limit) in group.iter().flatten() {
                let full = || Bucket { limit: *limit, tokens: f64::INFINITY, filled_at: now };
                let bucket = buckets.entry((*quota).to_owned()).or_insert_with(full);
                if bucket.limit != *limit {
                    *bucket = full();
                }
                bucket.refill(now);
                if bucket.tokens < 1.0 {
                    // A bulk submit returns when a good part of it fits, but before tokens are wasted.
                    let wanted = ((packages.len() - accepted) as f64)
                        .min(bucket.capacity().min(bucket.per_second()) / 2.0)
                        .max(1.0);
                    let delay_ms = ((wanted - bucket.tokens) / bucket.per_second() * 1e3).ceil() as u64;
                    return Err((
                        accepted,
                        Reject::QuotaExceeded { quota: (*quota).to_owned(), limit: delay_ms, unit: "rate" },
                    ));
                }
            }
            for (quota, _) in group.iter().flatten() {
                buckets.get_mut(*quota).into_iter().for_each(|bucket| bucket.tokens -= 1.0);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_client_that_follows_the_delays_gets_the_rate() {
        for (atomic, size) in [(false, 1), (false, 1000), (true, 250)] {
            let (rates, began, mut sent) = (SubmitRates::default(), Instant::now(), 0);
            let request = vec![vec![("a/*", RateLimit { count: 100, period_ms: 1000, burst: 0 })]; size];
            while began.elapsed() < Duration::from_secs(60) {
                match rates.take(&request, atomic) {
                    Ok(()) => sent += size,
                    Err((accepted, Reject::QuotaExceeded { limit, .. })) => {
                        sent += accepted;
                        tokio::time::sleep(Duration::from_millis(limit)).await;
                    }
                    Err(other) => panic!("{other:?}"),
                }
            }
            assert!((6_000..=6_350).contains(&sent), "{sent} in requests of {size}");
            assert_eq!(rates.take(&[Limits::new()], false), Ok(()), "another quota is not affected");
        }
    }
}
