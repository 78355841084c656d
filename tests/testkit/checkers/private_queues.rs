//! Checks that a private queue does not expire before its idle time has passed since its last use. Cluster time can stand still
//! but never runs ahead, so there is no upper bound to check.

use std::collections::BTreeMap;

use super::Violation;
use crate::history::{Event, History};

pub const INVARIANT: &str = "a private queue stays while it is used";

/// Allows for drift between the nodes' clocks and the recorder's during one idle time.
const MARGIN_US: u64 = 100_000;

pub fn check(history: &History) -> Vec<Violation> {
    let mut violations = Vec::new();
    // The latest time at which each queue was certainly used.
    let mut used: BTreeMap<&str, u64> = BTreeMap::new();
    for record in history.records() {
        let Event::Used { queue, idle_ms, asked_us, there } = &record.event else { continue };
        if *there {
            let last = used.entry(queue).or_default();
            *last = (*last).max(*asked_us);
        } else if let Some(last) = used.get(queue.as_str())
            && record.at_us + MARGIN_US < last + idle_ms * 1_000
        {
            let after_ms = record.at_us.saturating_sub(*last) / 1_000;
            let problem = format!("expired {after_ms} ms after it was used, but must last {idle_ms} ms");
            violations.push(Violation { invariant: INVARIANT, about: queue.clone(), problem });
        }
    }
    violations
}

#[cfg(test)]
pub(super) const BAD: &[&str] = &[
    "w used private/a idle=5000 asked=1000000\nw used private/a idle=5000 gone",
    "w used private/a idle=2000 asked=1000000\nw used private/a idle=2000 asked=1500000\nw used private/a idle=2000 gone",
    // Another client used it.
    "w used private/a idle=2000 asked=500000\nv used private/a idle=2000 asked=1800000\nw used private/a idle=2000 gone",
    // The latest request counts, not the latest response.
    "c submit 1\nw used private/a idle=3000 asked=1900000\nv used private/a idle=3000 asked=100000\nw used private/a idle=3000 gone",
    // Only the first of two queues may expire.
    "w used private/a idle=1000 asked=900000\nw used private/b idle=9000 asked=1500000\nw used private/a idle=1000 gone\nw used private/b idle=9000 gone",
];

#[cfg(test)]
mod tests {
    use super::super::{accepts, problems};
    use super::check;

    #[test]
    fn an_early_expiry_is_found() {
        let problem = "expired 1000 ms after it was used, but must last 5000 ms";
        assert_eq!(problems(check, super::BAD[0]), [problem]);
    }

    #[test]
    fn an_unused_queue_may_expire() {
        accepts(
            check,
            &[
                "w used private/a idle=1000 asked=1000000\nw used private/a idle=1000 gone",
                // The response arrived late.
                "w used private/a idle=2000 asked=100000\nc submit 1\nw used private/a idle=2000 gone",
                "w used private/a idle=5000 gone",
                "w used private/b idle=5000 asked=1000000\nw used private/a idle=5000 gone",
            ],
        );
    }
}
