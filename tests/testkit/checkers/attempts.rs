//! Checks that every counted attempt has a cause: the lease's worker failed it, let it expire, or was killed, frozen or cut off.
//! Conversely, an accepted failure must always be counted.

use std::collections::BTreeMap;

use super::Violation;
use super::causes::{Cause, Causes};
use crate::history::{Delivery, Event, History, Key};

pub const INVARIANT: &str = "blame only by cause";

pub fn check(history: &History) -> Vec<Violation> {
    let causes = Causes::of(history);
    let mut violations = Vec::new();
    let mut violation =
        |key: &Key, problem| violations.push(Violation { invariant: INVARIANT, about: key.to_string(), problem });
    let all = history.deliveries();
    let none = BTreeMap::new();
    for (key, leases) in &all {
        let (mut may, mut must) = (causes.unseen(key, leases), 0);
        let mut before: Option<(u64, Delivery<'_>)> = None;
        for (fence, deliveries) in leases {
            let delivery = &deliveries[0];
            if let Some((last, holder)) = before {
                let why = causes.why(key, last, &holder, delivery.at_us);
                may += u32::from(why.into_iter().any(Cause::may_be_charged));
                must += u32::from(causes.failure_accepted(key, last));
            }
            if delivery.attempt > may + 1 {
                violation(
                    key,
                    format!("fence {fence} is attempt {}, after only {may} possible causes", delivery.attempt),
                );
            }
            if delivery.attempt < must + 1 {
                violation(key, format!("fence {fence} is attempt {}, after {must} failures", delivery.attempt));
            }
            before = Some((*fence, *delivery));
        }
    }
    for record in history.records() {
        if let Event::Read { key, attempts, last: true, .. } = &record.event {
            let seen = all.get(key).unwrap_or(&none);
            let leases = seen.len() as u32 + causes.unseen(key, seen);
            if *attempts > leases {
                violation(key, format!("has {attempts} attempts after {leases} leases"));
            }
        }
    }
    violations
}

#[cfg(test)]
pub(super) const BAD: &[&str] = &[
    "w deliver 1 #5 attempt=1\nw attach s epoch=2\nv deliver 1 #9 attempt=2 session=t",
    "w deliver 1 #5 attempt=1\nw settled 1 #5 release accepted\nv deliver 1 #9 attempt=2 session=t",
    "w deliver 1 #5 attempt=1\nw lost 1 #5\nv deliver 1 #9 attempt=2 session=t",
    "w deliver 1 #5 attempt=1\nw exit\nv deliver 1 #9 attempt=2 session=t",
    "w deliver 1 #5 attempt=1\nt fault w drained\nv deliver 1 #9 attempt=2 session=t",
    "w deliver 1 #5 attempt=2",
    "w deliver 1 #5 attempt=1\nc last 1 DEAD #5 attempts=2",
    "w deliver 1 #5 attempt=1\nw settled 1 #5 fail accepted\nv deliver 1 #9 attempt=1 session=t",
    // A lease that a streaming worker never received.
    "v attach t epoch=1\nx watched 1 READY LEASED #5 rev=5 by=v\nw deliver 1 #9 attempt=2 until=9",
];

#[cfg(test)]
mod tests {
    use super::super::problems;
    use super::check;

    #[test]
    fn an_attempt_without_a_cause_is_found() {
        assert_eq!(problems(check, super::BAD[0]), ["fence 9 is attempt 2, after only 0 possible causes"]);
    }

    #[test]
    fn a_confirmed_failure_must_count() {
        let story = "w deliver 1 #5 attempt=1\nw settled 1 #5 fail accepted\nv deliver 1 #9 attempt=1 session=t";
        assert_eq!(problems(check, story), ["fence 9 is attempt 1, after 1 failures"]);
    }

    #[test]
    fn attempts_with_a_cause_are_accepted() {
        for cause in ["w settled 1 #5 fail accepted", "w end 1 #5 fail", "t fault w killed", "t fault w frozen"] {
            let story = format!("w deliver 1 #5 attempt=1\n{cause}\nv deliver 1 #9 attempt=2 session=t");
            assert!(problems(check, &story).is_empty(), "{cause}");
        }
        let unread = "w deliver 2 #4 attempt=1 until=3\nx watched 1 READY LEASED #5 rev=5 by=w\nw deliver 1 #9 attempt=2 until=9";
        assert!(problems(check, unread).is_empty(), "the response was lost, and the lease expired");
        let free = "w deliver 1 #5 attempt=1\nt fault w killed\nv deliver 1 #9 attempt=1 session=t";
        assert!(problems(check, free).is_empty(), "a lost lease need not count");
    }
}
