//! Drives the rules of [`crate::raft::transport::eligibility`]. It switches Raft's election timer on and off, saves the members'
//! positions and, on the leader, readmits stale members.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;
use tokio::sync::watch;
use tokio::time::sleep;
use wharf_base::proto::internal as pb;
use wharf_base::types::limits;

use crate::raft::apply::Raft;
use crate::raft::common::{Alarms, Blocking, Standing, list_nodes};
use crate::raft::proposals::Reads;
use crate::raft::store::DataDir;
use crate::raft::transport::{PeerView, Peers};

const CHECK_EVERY: Duration = Duration::from_millis(250);

pub struct Admission {
    pub raft: Raft,
    pub peers: Arc<Peers>,
    pub reads: Arc<Reads>,
    pub disk: Arc<DataDir>,
    pub standing: watch::Receiver<Standing>,
    pub alarms: Arc<Alarms>,
    pub blocking: Blocking,
}

impl Admission {
    /// The task. It runs until Raft stops.
    pub async fn run(self) {
        tokio::select! {
            biased;
            never = self.switch_elections() => match never {},
            never = self.save_positions() => match never {},
            never = self.confirm_stale_members() => match never {},
            () = self.watch_staleness() => {}
        }
    }

    /// The timer is off at startup, so a node cannot campaign in the moment before this task sees an old membership.
    async fn switch_elections(&self) -> Infallible {
        let mut state = self.peers.eligibility.subscribe();
        loop {
            let may_campaign = state.borrow_and_update().may_campaign();
            self.raft.runtime_config().elect(may_campaign);
            state.changed().await.expect("the sender is in `peers`");
        }
    }

    async fn save_positions(&self) -> Infallible {
        let mut has_failed = false;
        loop {
            self.peers.position_raised.notified().await;
            let disk = Arc::clone(&self.disk);
            let saved = self.blocking.run(move || disk.save_positions()).await.and_then(|saved| saved);
            if let (Err(error), false) = (&saved, std::mem::replace(&mut has_failed, saved.is_err())) {
                tracing::warn!(%error, "cannot record the members' positions; will retry");
            }
            sleep(CHECK_EVERY).await;
        }
    }

    async fn confirm_stale_members(&self) -> Infallible {
        loop {
            sleep(CHECK_EVERY).await;
            let Some(term) = self.standing.borrow().leading else { continue };
            let unconfirmed = self.peers.unconfirmed(term);
            // They acknowledge nothing, so the quorum that answers this read does not include them.
            if unconfirmed.is_empty()
                || self.reads.barrier(Duration::from_millis(limits::PROPOSAL_DEADLINE_MS)).await.is_err()
            {
                continue;
            }
            let view = self.raft.metrics().borrow_watched().clone();
            let position = Some(pb::Position { term, index: view.last_log_index.unwrap_or(0) });
            for (node, stale_token) in unconfirmed.into_iter().filter(|_| view.current_term == term) {
                tracing::warn!(peer = node, "a member's data directory is stale; sending it the log again");
                self.peers.set_confirmation(node, pb::Confirmation { stale_token, position });
            }
        }
    }

    async fn watch_staleness(&self) {
        while self.raft.metrics().borrow_watched().running_state.is_ok() {
            if self.peers.eligibility.state().is_confirmed() {
                let peers = Arc::clone(&self.peers);
                // It fails only if the runtime is shutting down.
                let _ = self.blocking.run(move || peers.eligibility.check_caught_up()).await;
            }
            let is_stale = |peer: &PeerView| peer.reachable && peer.heard.is_some_and(|heard| heard.stale_token != 0);
            let others = self.peers.members().into_iter().filter(is_stale).map(|peer| peer.node);
            let own = self.peers.eligibility.state().is_stale().then_some(self.peers.node);
            let message = |nodes| {
                format!(
                    "the data directory of {nodes} lacks acknowledged writes, or is a copy; a stale node does not vote until it \
                     has caught up with a leader that a quorum of the other nodes has confirmed"
                )
            };
            self.alarms.set("NODE_STALE", list_nodes(own.into_iter().chain(others)).map(message));
            sleep(CHECK_EVERY).await;
        }
    }
}
