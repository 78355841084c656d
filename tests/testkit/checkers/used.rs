//! A private queue stays while it is used: it may go once it was without a worker for its time, and no sooner. The
//! cluster's time may stand still but never runs ahead, so how long a queue may stay cannot be judged here.

use std::collections::BTreeMap;

use super::Violation;
use crate::history::{Event, History};

pub const INVARIANT: &str = "a private queue stays while it is used";

/// By so much the clocks of nodes and of who records may run apart in a queue's time, in microseconds.
const MARGIN_US: u64 = 100_000;

pub fn check(history: &History) -> Vec<Violation> {
    let mut violations = Vec::new();
    // From when on each was certainly used.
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
            let problem = format!("was gone {after_ms} ms after it was used, and stays for {idle_ms} ms");
            violations.push(Violation { invariant: INVARIANT, about: queue.clone(), problem });
        }
    }
    violations
}

/// Histories that it must reject; see `super::story`.
#[cfg(test)]
pub(super) const BAD: &[&str] = &[
    "w used private/a idle=5000 asked=1000000\nw used private/a idle=5000 gone",
    "w used private/a idle=2000 asked=1000000\nw used private/a idle=2000 asked=1500000\nw used private/a idle=2000 gone",
    // Somebody else used it.
    "w used private/a idle=2000 asked=500000\nv used private/a idle=2000 asked=1800000\nw used private/a idle=2000 gone",
    // The latest use counts, not the latest answer.
    "c submit 1\nw used private/a idle=3000 asked=1900000\nv used private/a idle=3000 asked=100000\nw used private/a idle=3000 gone",
    // The first of two may go.
    "w used private/a idle=1000 asked=900000\nw used private/b idle=9000 asked=1500000\nw used private/a idle=1000 gone\nw used private/b idle=9000 gone",
];

#[cfg(test)]
mod tests {
    use super::super::{accepts, judge};
    use super::check;

    #[test]
    fn a_queue_that_goes_from_under_its_worker_is_found() {
        let problem = "was gone 1000 ms after it was used, and stays for 5000 ms";
        assert_eq!(judge(check, super::BAD[0]), [problem]);
    }

    #[test]
    fn what_nobody_uses_may_go() {
        accepts(
            check,
            &[
                "w used private/a idle=1000 asked=1000000\nw used private/a idle=1000 gone",
                // The answer came late.
                "w used private/a idle=2000 asked=100000\nc submit 1\nw used private/a idle=2000 gone",
                "w used private/a idle=5000 gone",
                "w used private/b idle=5000 asked=1000000\nw used private/a idle=5000 gone",
            ],
        );
    }
}
