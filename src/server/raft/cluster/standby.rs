//! Measures how many seconds of writes each standby lacks, and raises `STANDBY_BEHIND`.
//!
//! To Raft, a standby is an ordinary learner, so no commit waits for it. The leader samples its commit index. A standby's *lag* is
//! the age of the newest sample that it has stored.
//!
//! Invariant: the lag is an upper bound. It is unknown, instead of too low, if the standby lacks entries from before the first sample, or
//! has lost its data directory.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use wharf_base::types::NodeId;

use super::membership::reconfig::Reconfig;
use crate::raft::common::Alarms;

const SAMPLE_EVERY: Duration = Duration::from_millis(100);
/// Beyond this, older samples are thinned out.
const MAX_SAMPLES: usize = 4_096;
const ALARM_AT: Duration = Duration::from_secs(10);

pub struct Standbys {
    pub reconfig: Arc<Reconfig>,
    pub alarms: Arc<Alarms>,
    pub commits: Mutex<Commits>,
}

/// Commit indexes of the current term, in ascending order, each with the last time at which it was the latest.
#[derive(Default)]
pub struct Commits(Vec<(u64, Instant)>);

impl Commits {
    fn record(&mut self, committed: u64, now: Instant) {
        self.0.pop_if(|(index, _)| *index == committed);
        self.0.push((committed, now));
        if self.0.len() > MAX_SAMPLES {
            let newer = self.0.split_off(MAX_SAMPLES / 2);
            self.0 = self.0.iter().copied().step_by(2).chain(newer).collect();
        }
    }

    fn lag(&self, matched: u64, committed: u64, now: Instant) -> Option<Duration> {
        let stored = &self.0[..self.0.partition_point(|(index, _)| *index <= matched)];
        if matched >= committed { Some(Duration::ZERO) } else { stored.last().map(|(_, at)| now - *at) }
    }
}

impl Standbys {
    /// The task. It runs until Raft stops.
    pub async fn run(self: Arc<Self>) {
        let metrics = self.reconfig.raft.metrics();
        // Since when this leader has had each standby. A new one gets time to catch up before the alarm.
        let mut known: BTreeMap<NodeId, Instant> = BTreeMap::new();
        while metrics.borrow_watched().running_state.is_ok() {
            let (now, lags) = (Instant::now(), self.lags());
            let committed = metrics.borrow_watched().local_committed;
            match committed.filter(|_| !lags.is_empty()) {
                Some(committed) => self.commits.lock().record(committed.index, now),
                None => self.commits.lock().0.clear(),
            }
            known = lags.keys().map(|node| (*node, known.get(node).copied().unwrap_or(now))).collect();
            let is_behind = |(node, lag): &(NodeId, Option<Duration>)| {
                lag.unwrap_or(Duration::MAX).min(now - known[node]) >= ALARM_AT
            };
            let behind: Vec<_> = lags.into_iter().filter(is_behind).map(|(node, lag)| describe(node, lag)).collect();
            self.alarms.set("STANDBY_BEHIND", (!behind.is_empty()).then(|| behind.join("; ")));
            sleep(if known.is_empty() { 5 * SAMPLE_EVERY } else { SAMPLE_EVERY }).await;
        }
    }

    /// The lag of each standby, or `None` where it is unknown. It is empty unless this node leads.
    pub fn lags(&self) -> BTreeMap<NodeId, Option<Duration>> {
        if self.reconfig.standing.borrow().leading.is_none() {
            return BTreeMap::new();
        }
        let settings = self.reconfig.state.machine.read().member_settings().clone();
        let view = self.reconfig.raft.metrics().borrow_watched().clone();
        let (commits, now) = (self.commits.lock(), Instant::now());
        let lag = |node: NodeId| {
            let matched = view.replication.as_ref()?.get(&node)?.filter(|_| !self.reconfig.peers.is_wiped(node))?;
            commits.lag(matched.index, view.local_committed?.index, now)
        };
        let members = view.membership_config.membership().nodes().map(|(node, _)| *node);
        members.filter(|node| settings.get(node).is_some_and(|its| its.standby)).map(|node| (node, lag(node))).collect()
    }
}

fn describe(node: NodeId, lag: Option<Duration>) -> String {
    match lag {
        Some(lag) => format!("standby node {node} lacks up to {} s of writes", lag.as_millis().div_ceil(1_000)),
        None => format!(
            "standby node {node} may lack any write: it has not caught up with this leader, or has lost its data"
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lag_is_never_too_low_and_is_exact_for_recent_samples() {
        const LAST: u64 = 5 * MAX_SAMPLES as u64;
        let (mut commits, start) = (Commits::default(), Instant::now());
        // Index N is the latest until second N.
        let at = |index| start + Duration::from_secs(index);
        for index in 10..=LAST {
            commits.record(index, at(index) - SAMPLE_EVERY);
            commits.record(index, at(index));
        }
        assert!(commits.0.len() <= MAX_SAMPLES);
        let lag = |matched| commits.lag(matched, LAST, at(LAST)).map(|lag| lag.as_secs());
        assert!((10..=LAST).all(|matched| lag(matched) >= Some(LAST - matched)));
        assert_eq!([9, LAST - 1_000, LAST, LAST + 1].map(lag), [None, Some(1_000), Some(0), Some(0)]);
    }
}
