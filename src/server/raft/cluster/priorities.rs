//! Moves the leadership to the voter with the highest priority. `View::preferred` decides which one that is.
//!
//! Elections ignore priorities. Instead, the winner transfers the leadership once the preferred voter has been ready for a while.
//! That wait doubles with each transfer, so a voter that keeps losing the leadership gets it less and less often. The wait starts
//! again from the shortest if this node is elected long after its last transfer, or if the members' settings change.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;
use tokio::time::{Instant, sleep};
use wharf_base::types::NodeId;

use super::membership::reconfig::Reconfig;

const CHECK_EVERY: Duration = Duration::from_millis(250);
const SHORTEST_WAIT: Duration = Duration::from_secs(2);
const LONGEST_WAIT: Duration = Duration::from_secs(600);
/// A transfer has lasted if this node does not lead again for this long.
const LASTING: Duration = Duration::from_secs(300);

/// The task. It runs until Raft stops.
pub async fn run(reconfig: Arc<Reconfig>) {
    let (mut backoff, mut settings) = (Backoff::default(), BTreeMap::new());
    while reconfig.raft.metrics().borrow_watched().running_state.is_ok() {
        sleep(CHECK_EVERY).await;
        if reconfig.standing.borrow().leading.is_none() {
            backoff.follow(Instant::now());
            continue;
        }
        let view = reconfig.view();
        if settings != view.settings {
            (backoff, settings) = (Backoff::default(), view.settings.clone());
        }
        if let Some(to) = backoff.due(view.preferred(), Instant::now())
            && reconfig.answers(to).await
        {
            tracing::info!(to, "transferring leadership to a voter with a higher priority");
            // It fails only if Raft has stopped.
            let _ = reconfig.raft.trigger().transfer_leader(to).await;
        }
    }
}

#[derive(Default)]
struct Backoff {
    /// The number of recent transfers, and the time of the last.
    transfers: Option<(u32, Instant)>,
    /// The preferred voter, and since when it has been that without interruption.
    preferred: Option<(NodeId, Instant)>,
}

impl Backoff {
    /// Records that this node is not the leader.
    fn follow(&mut self, now: Instant) {
        self.preferred = None;
        self.transfers.take_if(|(_, last)| now - *last >= LASTING);
    }

    /// Returns the preferred voter once it has waited for long enough, and counts that as a transfer.
    fn due(&mut self, preferred: Option<NodeId>, now: Instant) -> Option<NodeId> {
        let continued = self.preferred.filter(|(node, _)| Some(*node) == preferred);
        self.preferred = continued.or(preferred.map(|node| (node, now)));
        let count = self.transfers.map_or(0, |(count, _)| count);
        let wait = SHORTEST_WAIT.saturating_mul(2u32.saturating_pow(count)).min(LONGEST_WAIT);
        let (node, _) = self.preferred.take_if(|(_, since)| now - *since >= wait)?;
        self.transfers = Some((count + 1, now));
        Some(node)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn the_wait_doubles_up_to_a_limit_until_a_transfer_lasts() {
        let (mut backoff, mut now, mut waits) = (Backoff::default(), Instant::now(), Vec::new());
        for follows_seconds in [0, 1, 299, 1, 1, 1, 1, 1, 1, 1, 1, 300] {
            now += follows_seconds * SECOND;
            backoff.follow(now);
            let elected = now;
            while backoff.due(Some(2), now).is_none() {
                now += SECOND;
            }
            waits.push((now - elected).as_secs());
        }
        assert_eq!(waits, [2, 4, 8, 16, 32, 64, 128, 256, 512, 600, 600, 2]);
    }

    #[test]
    fn an_interruption_restarts_the_wait() {
        let (mut backoff, start) = (Backoff::default(), Instant::now());
        let preferred = [Some(2), Some(2), None, Some(2), Some(2), Some(3), Some(3), Some(3)];
        let due: Vec<_> = (0..).zip(preferred).map(|(at, node)| backoff.due(node, start + at * SECOND)).collect();
        assert_eq!(due, [None, None, None, None, None, None, None, Some(3)]);
    }
}
