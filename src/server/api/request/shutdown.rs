//! When those who follow what this node applies, watchers and listeners, are better off at another: it stops, or it has lost the
//! others and learns of nothing any more.

use tokio::time::{Duration, timeout};
use wharf_base::types::limits;

use super::Core;
use crate::raft::handle::ProposeError;

const LEADERLESS: Duration = Duration::from_millis(limits::LEADERLESS_MS);

impl Core {
    /// Ends when they are to go, with what they are told.
    pub(crate) async fn parting(&self) -> ProposeError {
        tokio::select! {
            biased;
            () = self.leaving.cancelled() => ProposeError::ShuttingDown,
            () = self.adrift.notified() => ProposeError::NotLeader { leader: None },
        }
    }

    /// Says so again and again while no leader is known: some were busy the last time, and others have come since.
    pub(crate) async fn mind_the_leader(&self) {
        let mut standing = self.raft.standing();
        while standing.wait_for(|standing| standing.leader.is_none()).await.is_ok() {
            let found = async { standing.wait_for(|standing| standing.leader.is_some()).await.is_ok() };
            match timeout(LEADERLESS, found).await {
                Ok(true) => {}
                Ok(false) => break,
                Err(_) => self.adrift.notify_waiters(),
            }
        }
        // Raft has stopped, and so will the node.
        std::future::pending().await
    }
}
