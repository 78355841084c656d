//! Keeps Raft's timers in step with the measured round trips. See `transport::timeouts`.

use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;
use tokio::time::sleep;

use crate::raft::apply::Raft;
use crate::raft::common::Tuning;
use crate::raft::transport::Peers;

/// The task. It runs until Raft stops.
pub async fn run(raft: Raft, peers: Arc<Peers>, tuning: Tuning) {
    while raft.metrics().borrow_watched().running_state.is_ok() {
        sleep(Duration::from_millis(tuning.heartbeat_ms)).await;
        let quorum = peers.quorum_round_trip();
        peers.report(|health| health.quorum_round_trip_us = quorum.map(|time| time.as_micros() as u64));
        let slowdown = peers.voter_timeouts().slowdown(tuning.election_min_ms);
        if peers.timers.set_slowdown(slowdown) {
            tracing::debug!(slowdown, "adjusted the election timeouts to the round trips between the voters");
        }
        // Heartbeats keep their interval, because a follower may have measured shorter round trips. Only a leader sends them.
        if slowdown > 1 {
            let _ = raft.trigger().heartbeat().await;
        }
    }
}
