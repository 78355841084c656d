//! The nodes' alarms, for the alerts that mind them: the leader compares what it sees with what the state was told last.
//!
//! Invariants: nothing is proposed unless an alert minds alarms and a difference stood for two looks: a new leader
//! sees some alarms only after a moment. What differs after a change of leader is told then; nothing is lost.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::sleep;
use wharf_base::proto::internal::report::{Event, NodeAlarm};
use wharf_base::types::limits;
use wharf_machine::command::{Command, Op, Report};

use crate::raft;
use crate::raft::handle::{Lane, Responder};

/// Longer than the time between two looks of a node at itself.
const LOOK: Duration = Duration::from_millis(2 * limits::NOTIFY_LOOK_MS);

/// The task: until Raft stops.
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
        sleep(LOOK).await;
        let Some(told) = raft.view(|machine| machine.node_alarms()) else {
            seen.clear();
            continue;
        };
        let alarms = raft.status().alarms.into_iter().map(|alarm| (alarm.name.to_owned(), alarm.message)).collect();
        let differ = differences(&alarms, &told);
        let names: BTreeSet<String> = differ.iter().map(|alarm| alarm.name.clone()).collect();
        for alarm in differ.into_iter().filter(|alarm| seen.contains(&alarm.name)) {
            let report = Report { event: Some(Event::NodeAlarm(alarm)) };
            // What does not come through differs the next time, too.
            raft.send(Lane::Settle, Command { op: Some(Op::Report(report)) }, Responder::None);
        }
        seen = names;
    }
}

/// What stands and was not told, and what was told and stands no more.
fn differences(alarms: &BTreeMap<String, String>, told: &[String]) -> Vec<NodeAlarm> {
    let raised = alarms.iter().filter(|(name, _)| !told.contains(name));
    let raised = raised.map(|(name, detail)| NodeAlarm { name: name.clone(), raised: true, detail: detail.clone() });
    let cleared = told.iter().filter(|name| !alarms.contains_key(*name));
    let cleared = cleared.map(|name| NodeAlarm { name: name.clone(), raised: false, detail: String::new() });
    raised.chain(cleared).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_differences_are_told() {
        let alarms = BTreeMap::from([("A".to_owned(), "a".to_owned()), ("B".to_owned(), "b".to_owned())]);
        let told = ["B".to_owned(), "C".to_owned()];
        let names: Vec<_> = differences(&alarms, &told).into_iter().map(|alarm| (alarm.name, alarm.raised)).collect();
        assert_eq!(names, [("A".to_owned(), true), ("C".to_owned(), false)]);
    }
}
