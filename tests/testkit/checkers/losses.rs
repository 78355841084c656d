//! An alert tells of every worker that was killed: once its grace is over it is lost. It may tell of others, which were frozen
//! or cut off for too long.

use std::collections::{BTreeMap, BTreeSet};

use super::Violation;
use crate::history::{Event, Fault, History, Incident};

pub const INVARIANT: &str = "an alert tells of every worker that was killed";

pub fn check(history: &History) -> Vec<Violation> {
    let mut violations = Vec::new();
    for record in history.records() {
        let Event::Alerted { name, of: Incident::WorkerLost, queue, from_us, counts, .. } = &record.event else {
            continue;
        };
        let killed = killed(history, queue, *from_us);
        let told: u64 = counts.iter().sum();
        if told < killed.len() as u64 {
            let problem = format!("told of {told} lost workers, and {} were killed: {killed:?}", killed.len());
            violations.push(Violation { invariant: INVARIANT, about: name.clone(), problem });
        }
    }
    violations
}

/// The sessions that got something of this queue after this time, and whose workers were killed then.
fn killed<'a>(history: &'a History, queue: &str, from_us: u64) -> BTreeSet<&'a str> {
    let mut at_work: BTreeMap<&str, &str> = BTreeMap::new();
    let mut killed = BTreeSet::new();
    for record in history.records().iter().filter(|record| record.at_us > from_us) {
        match &record.event {
            Event::Delivered { key, session, .. } if key.queue == queue => {
                at_work.insert(&record.who, session);
            }
            // It takes its leave.
            Event::EndOfWork { .. } | Event::Exited => drop(at_work.remove(record.who.as_str())),
            Event::Fault { target, fault } => {
                let session = at_work.remove(target.as_str());
                killed.extend(session.filter(|_| *fault == Fault::Killed));
            }
            _ => {}
        }
    }
    killed
}

/// Histories that it must reject; see `super::story`.
#[cfg(test)]
pub(super) const BAD: &[&str] = &[
    "w deliver 1 #5 attempt=1\nt fault w killed\na alerted losses NONE of=losses",
    "w deliver 1 #5 attempt=1 session=s\nv deliver 2 #6 attempt=1 session=r\nt fault w killed\nt fault v killed\na alerted losses 1 of=losses",
    // The same worker, each time with another session.
    "w deliver 1 #5 attempt=1 session=s\nt fault w killed\nt fault w healed\nw deliver 1 #7 attempt=2 session=r\nt fault w killed\na alerted losses 1 of=losses",
    // It was cut off, and came back.
    "w deliver 1 #5 attempt=1\nt fault w cut_off\nt fault w healed\nw deliver 2 #6 attempt=1\nt fault w killed\na alerted losses NONE of=losses",
    "w deliver 1 #5 attempt=1\nt fault w killed\nt fault w healed\nw deliver 2 #6 attempt=1 session=r\nw exit\na alerted losses NONE of=losses",
];

#[cfg(test)]
mod tests {
    use super::super::{accepts, judge};
    use super::check;

    #[test]
    fn a_death_of_which_nothing_is_told_is_found() {
        assert_eq!(judge(check, super::BAD[0]), [r#"told of 0 lost workers, and 1 were killed: {"s"}"#]);
        assert_eq!(judge(check, super::BAD[2]), [r#"told of 1 lost workers, and 2 were killed: {"r", "s"}"#]);
    }

    #[test]
    fn who_leaves_is_not_missed_and_others_may_be() {
        accepts(
            check,
            &[
                "w deliver 1 #5 attempt=1\nt fault w killed\na alerted losses 1 of=losses",
                "w deliver 1 #5 attempt=1\nw exit\nt fault w killed\na alerted losses NONE of=losses",
                "w deliver 1 #5 attempt=1\nt fault w frozen\na alerted losses 1 of=losses",
                // It had nothing of this queue, or nobody knows whether it had come that far.
                "w deliver other/1 #5 attempt=1\nt fault w killed\na alerted losses NONE of=losses",
                "t fault w killed\na alerted losses NONE of=losses",
                // There was no alert yet.
                "w deliver 1 #5 attempt=1\nt fault w killed\na alerted losses NONE of=losses from=1500000",
            ],
        );
    }
}
