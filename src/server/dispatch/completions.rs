//! Wakes the calls that wait for a package to finish. Every node does this from the changes that it applies itself, so a call
//! that waits on a follower causes no traffic to the leader.
//!
//! Invariants: the change reader is open before a waiter reads the state, so no completion is missed. A node that loses contact
//! with the leader wakes its waiters, which then find that there is no leader.

use std::sync::Arc;

use tokio::time::{Duration, Instant, sleep};
use tokio_util::sync::CancellationToken;
use wharf_base::types::{Revision, limits};

use super::Shared;
use super::waiters::Wake;
use crate::raft;
use crate::raft::changes::Reader;

const CHECK_INTERVAL: Duration = Duration::from_millis(limits::WAIT_CHECK_MS);

pub(super) async fn follow(shared: Arc<Shared>, stop: CancellationToken) {
    tokio::select! {
        () = stop.cancelled() => {}
        () = follow_changes(&shared) => {}
    }
}

async fn follow_changes(shared: &Shared) {
    let waiters = &shared.waiters;
    loop {
        waiters.wanted().await;
        let Some(mut reader) = open_reader(&shared.raft) else {
            // All reader slots are taken, so fall back to polling.
            waiters.follow(true);
            while waiters.still_wanted() {
                sleep(CHECK_INTERVAL).await;
                waiters.packages_missed();
            }
            continue;
        };
        waiters.follow(true);
        let mut checked = Instant::now();
        while waiters.still_wanted() {
            match reader.take() {
                Ok(changes) if !changes.is_empty() => {
                    for change in changes.iter().filter(|change| change.to.is_finished()) {
                        waiters.package_finished(change.queue().clone(), change.id.clone(), || Some(change.package()));
                    }
                    continue;
                }
                Ok(_) => {}
                // The reader fell behind the ring buffer, or the buffer was reset.
                Err(_) => {
                    waiters.follow(false);
                    waiters.packages_missed();
                    break;
                }
            }
            tokio::select! {
                () = reader.changed() => {}
                () = sleep(CHECK_INTERVAL) => {}
            }
            if checked.elapsed() >= CHECK_INTERVAL {
                checked = Instant::now();
                if !is_leader_reachable(&shared.raft) {
                    waiters.wake_all(Wake::LeaderLost);
                }
            }
        }
    }
}

/// Opens a reader at the next change, unless all reader slots are taken.
fn open_reader(raft: &raft::Handle) -> Option<Reader> {
    raft.changes().read(None, Revision(0)).ok()
}

fn is_leader_reachable(raft: &raft::Handle) -> bool {
    let status = raft.status();
    let leader = status.leader.map(|leader| leader.node);
    leader == Some(status.node) || status.members.iter().any(|member| Some(member.node) == leader && member.reachable)
}
