//! Reports node alarms to the state machine, so that alerts can fire on them. The leader compares the current alarms with those
//! in the state, and proposes the differences.
//!
//! Invariants: nothing is proposed unless an alert watches alarms. A difference must persist for two checks, because a new leader
//! sees some alarms only after a delay. Changes during a leader change are reported by the new leader.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::sleep;
use wharf_base::proto::internal::report::{Event, NodeAlarm};
use wharf_base::types::limits;
use wharf_machine::command::{Command, Op, Report};

use crate::raft;
use crate::raft::handle::{Lane, Responder};

/// Longer than the interval at which a node evaluates its alarms.
const CHECK_INTERVAL: Duration = Duration::from_millis(2 * limits::NOTIFY_POLL_MS);

pub async fn report(raft: &raft::Handle) {
    let mut standing = raft.standing();
    let mut seen = BTreeSet::new();
    loop {
        if standing.borrow_and_update().leading.is_none() {
            seen.clear();
            if standing.changed().await.is_err() {
                return;
            }
            continue;
        }
        sleep(CHECK_INTERVAL).await;
        let Some(reported) = raft.view(|machine| machine.node_alarms()) else {
            seen.clear();
            continue;
        };
        let alarms = raft.status().alarms.into_iter().map(|alarm| (alarm.name.to_owned(), alarm.message)).collect();
        let changed = differences(&alarms, &reported);
        let names: BTreeSet<String> = changed.iter().map(|alarm| alarm.name.clone()).collect();
        for alarm in changed.into_iter().filter(|alarm| seen.contains(&alarm.name)) {
            let report = Report { event: Some(Event::NodeAlarm(alarm)) };
            // If the proposal is lost, the next check finds the same difference.
            raft.send(Lane::Settle, Command { op: Some(Op::Report(report)) }, Responder::None);
        }
        seen = names;
    }
}

/// The alarms that were raised or cleared since they were last reported.
fn differences(alarms: &BTreeMap<String, String>, reported: &[String]) -> Vec<NodeAlarm> {
    let raised = alarms.iter().filter(|(name, _)| !reported.contains(name));
    let raised = raised.map(|(name, detail)| NodeAlarm { name: name.clone(), raised: true, detail: detail.clone() });
    let cleared = reported.iter().filter(|name| !alarms.contains_key(*name));
    let cleared = cleared.map(|name| NodeAlarm { name: name.clone(), raised: false, detail: String::new() });
    raised.chain(cleared).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_changes_are_reported() {
        let alarms = BTreeMap::from([("A".to_owned(), "a".to_owned()), ("B".to_owned(), "b".to_owned())]);
        let reported = ["B".to_owned(), "C".to_owned()];
        let names: Vec<_> =
            differences(&alarms, &reported).into_iter().map(|alarm| (alarm.name, alarm.raised)).collect();
        assert_eq!(names, [("A".to_owned(), true), ("C".to_owned(), false)]);
    }
}
