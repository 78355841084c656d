//! Ends watches and subscriptions when this node shuts down or loses the leader, so that their clients move to another
//! node.

use tokio::time::{Duration, timeout};
use wharf_base::types::limits;

use super::Core;
use crate::raft::handle::ProposeError;

const LEADERLESS: Duration = Duration::from_millis(limits::LEADERLESS_MS);

impl Core {
    /// Resolves when the streams must end, with the error for their clients.
    pub(crate) async fn stream_shutdown(&self) -> ProposeError {
        tokio::select! {
            biased;
            () = self.stopping.cancelled() => ProposeError::ShuttingDown,
            () = self.leaderless.notified() => ProposeError::NotLeader { leader: None },
        }
    }

    /// Notifies repeatedly while no leader is known, because a stream may have been busy at the last notification, or
    /// opened since.
    pub(crate) async fn watch_leader(&self) {
        let mut standing = self.raft.standing();
        while standing.wait_for(|standing| standing.leader.is_none()).await.is_ok() {
            let found = async { standing.wait_for(|standing| standing.leader.is_some()).await.is_ok() };
            match timeout(LEADERLESS, found).await {
                Ok(true) => {}
                Ok(false) => break,
                Err(_) => self.leaderless.notify_waiters(),
            }
        }
        // Raft has stopped, and so will the node.
        std::future::pending().await
    }
}
