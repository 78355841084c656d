//! Checks that every redelivery has a cause: the previous worker failed or released the package, let its lease expire, left, or
//! was killed, frozen or cut off, or the cluster parked the package. A leader change is no cause, because workers keep their
//! leases when they reattach. Each fence is delivered once and started once.

use std::collections::BTreeMap;

use super::Violation;
use super::causes::Causes;
use crate::history::{Delivery, Event, History, Key};

pub const INVARIANT: &str = "redelivery only by cause";

pub fn check(history: &History) -> Vec<Violation> {
    let causes = Causes::of(history);
    let mut violations = Vec::new();
    let mut violation =
        |key: &Key, problem| violations.push(Violation { invariant: INVARIANT, about: key.to_string(), problem });
    for (key, leases) in history.deliveries() {
        let mut before: Option<(u64, Delivery<'_>)> = None;
        for (fence, deliveries) in leases {
            if deliveries.len() > 1 {
                violation(key, format!("was delivered {} times under fence {fence}", deliveries.len()));
            }
            let delivery = &deliveries[0];
            if let Some((last, holder)) = before
                && causes.why(key, last, &holder, delivery.at_us).is_empty()
            {
                let (had, got) = (holder.worker, delivery.worker);
                violation(
                    key,
                    format!("was leased to {had} under fence {last}, and without cause to {got} under fence {fence}"),
                );
            }
            before = Some((fence, *delivery));
        }
    }
    let mut begun: BTreeMap<(&Key, u64), u32> = BTreeMap::new();
    for record in history.records() {
        if let Event::Begin { key, fence } = &record.event {
            *begun.entry((key, *fence)).or_default() += 1;
        }
    }
    for ((key, fence), times) in begun.into_iter().filter(|(_, times)| *times > 1) {
        violation(key, format!("was started {times} times under fence {fence}"));
    }
    violations
}

#[cfg(test)]
pub(super) const BAD: &[&str] = &[
    "w deliver 1 #5 attempt=1\nw attach s epoch=2\nv deliver 1 #9 attempt=1 session=t",
    "w deliver 1 #5 attempt=1\nw attach s epoch=2\nw deliver 1 #9 attempt=1",
    "w deliver 1 #5 attempt=1\nw deliver 1 #5 attempt=1",
    "w begin 1 #5\nw begin 1 #5",
    "w deliver 1 #5 attempt=1\nt fault v killed\nv deliver 1 #9 attempt=1 session=t",
    "t fault w frozen\nt fault w healed\nw deliver 1 #5 attempt=1\nv deliver 1 #9 attempt=1 session=t",
    "w deliver 1 #5 attempt=1\nw begin 1 #5\nw lost 1 #5\nv deliver 1 #9 attempt=1 session=t",
    // The worker's earlier settlement was acknowledged.
    "w end 1 #4 done\nw settled 1 #4 done accepted\nw deliver 2 #5 attempt=1\nw begin 2 #5\nv deliver 2 #9 attempt=1 session=t",
    // The completion was refused, but the package was not parked.
    "w deliver 1 #5 attempt=1\nw settled 1 #5 done refused\nv deliver 1 #9 attempt=1 session=t",
    // Before the lease could expire.
    "w deliver 1 #5 attempt=1 until=9\nv deliver 1 #9 attempt=2 session=t",
    "w deliver 1 #5 attempt=1 until=2\nw extended 1 #5 accepted until=9\nv deliver 1 #9 attempt=2 session=t",
    // The cluster itself ended the worker's earlier lease.
    "w lost 1 #4\nw end 1 #4 done\nw deliver 2 #5 attempt=1\nw begin 2 #5\nv deliver 2 #9 attempt=1 session=t",
    // This long after the cut, the worker has a new connection.
    "t fault w cut_off\nt fault w healed\nc submit 2\nc submit 3\nc submit 4\nc submit 5\nw deliver 1 #5 attempt=1\nv deliver 1 #9 attempt=1 session=t",
];

#[cfg(test)]
mod tests {
    use super::super::problems;
    use super::check;

    #[test]
    fn redelivery_without_cause_is_found() {
        assert_eq!(
            problems(check, super::BAD[0]),
            ["was leased to w under fence 5, and without cause to v under fence 9"]
        );
    }

    #[test]
    fn redelivery_with_a_cause_is_accepted() {
        for cause in [
            "w end 1 #5 fail",
            "w settled 1 #5 fail accepted",
            "w settled 1 #5 release accepted",
            "w settled 1 #5 done refused\nx watched 1 LEASED SCHEDULED #5 rev=6",
            "w lost 1 #5",
            "w exit",
            "t fault w killed",
            "t fault w frozen\nt fault w healed",
            "t fault w cut_off",
            "t fault w drained",
        ] {
            let story = format!("w deliver 1 #5 attempt=1\n{cause}\nv deliver 1 #9 attempt=1 session=t");
            assert!(problems(check, &story).is_empty(), "{cause}");
        }
        // The connection lost bytes and has not timed out yet.
        let lingers =
            "t fault w cut_off\nt fault w healed\nw deliver 1 #5 attempt=1\nv deliver 1 #9 attempt=1 session=t";
        assert!(problems(check, lingers).is_empty());
        // The cluster has not acknowledged the worker's earlier settlement.
        let unacknowledged =
            "w end 1 #4 done\nw deliver 2 #5 attempt=1\nw begin 2 #5\nv deliver 2 #9 attempt=1 session=t";
        assert!(problems(check, unacknowledged).is_empty());
        let ran_out = "w deliver 1 #5 attempt=1 until=2\nv deliver 1 #9 attempt=2 session=t";
        assert!(problems(check, ran_out).is_empty());
        let refused = "w deliver 1 #5 attempt=1 until=2\nw extended 1 #5 refused\nv deliver 1 #9 attempt=2 session=t";
        assert!(problems(check, refused).is_empty());
    }
}
