//! Keeps a member that has lost its disk from serving as a second cluster.
//!
//! A cluster often grows from one node, whose configuration still says to form a cluster alone. If that node later starts with an
//! empty data directory, it cannot tell a lost disk from a first start. But the other members can, because they keep calling it
//! under its old incarnation. Hence three rules (`docs/adr/0008`):
//!
//! 1. A member with such a configuration raises `BOOTSTRAP_UNSAFE`.
//! 2. An empty node that has received such a call forms no cluster, alone or with others, and waits to be replaced. Before it forms
//!    one alone, it listens for a call.
//! 3. If one arrives after it has formed a cluster alone, the node exits and keeps its data. This ends once its cluster has had a
//!    second member.
//!
//! Calls are recorded in the data directory, so a restart changes neither outcome. But any former member can still call, and only a
//! leader shows that its cluster is alive. After another's call, a node of rule 3 only listens again at its next start.
//! `--standalone` switches off rules 2 and 3.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until, timeout};
use wharf_base::types::{NodeId, limits};
use wharf_storage::founding::{Founding, FoundingFile};

use crate::raft::apply::Raft;
use crate::raft::common::{Alarms, Blocking, Fatal, Refused};
use crate::raft::transport::Peers;

/// Members probe a silent node twice per second, so this leaves time for a distant one to connect.
const LISTEN_FOR: Duration = Duration::from_secs(2);

pub(crate) struct SecondCluster {
    pub peers: Arc<Peers>,
    pub file: Arc<FoundingFile>,
    pub blocking: Blocking,
    /// With an empty data directory, the node's configuration would form a cluster alone.
    pub forms_alone: bool,
    /// The same, alone or with others. It has no seed.
    pub is_founder: bool,
    pub is_standalone: bool,
}

impl SecondCluster {
    /// Acts on a call that was recorded before the restart. Fails if the node must not serve.
    pub fn resume(&self) -> Result<(), Fatal> {
        match self.file.get() {
            _ if self.is_standalone => {}
            Founding { expected: 0, .. } => {}
            Founding { formed_alone: true, .. } => return Err(self.stopped()),
            Founding { expected, .. } => self.peers.mistaken_for(expected),
        }
        Ok(())
    }

    /// How long a node that is its cluster's only member waits for calls before it serves.
    pub fn delay_at_start(&self) -> Duration {
        if self.file.get().listens && !self.is_standalone {
            LISTEN_FOR
        } else {
            Duration::from_millis(limits::PROBE_MS)
        }
    }

    /// Call it before forming a cluster alone. It returns early if members call.
    pub async fn listen(&self) {
        if !self.is_standalone {
            self.peers.set_waiting(Some("listening for the members of an existing cluster".to_owned()));
            let _ = timeout(LISTEN_FOR, self.peers.mistaken().wait_for(|expected| *expected != 0)).await;
        }
    }

    /// Why this node must not form an empty cluster. `wiped` is another founder that has been called.
    pub fn refusal(&self, wiped: Option<NodeId>) -> Option<String> {
        let of_other = |node| format!("node {node} is a member of an existing cluster, and has lost its data");
        let why = self.peers.refused().or_else(|| wiped.map(of_other)).filter(|_| !self.is_standalone)?;
        Some(format!(
            "{why} (if the other members have no quorum without it, run `wharf cluster recover` on one of them; if none has \
             data, stop all nodes, and restore a backup or empty their data directories again; if it is meant to be a separate \
             cluster, start it with --standalone)"
        ))
    }

    pub async fn record_forming_alone(&self) -> io::Result<()> {
        if self.is_standalone { Ok(()) } else { self.record(|founding| founding.formed_alone = true).await }
    }

    /// The task. It runs until Raft stops, or the node must.
    pub async fn run(self: Arc<Self>, raft: Raft, alarms: Arc<Alarms>, fatal: mpsc::Sender<Fatal>) {
        let (mut view, mut mistaken) = (raft.server_metrics(), self.peers.mistaken());
        let quiet_at = Instant::now() + LISTEN_FOR;
        loop {
            let members = view.borrow_watched().membership_config.membership().nodes().count();
            let expected = *mistaken.borrow_and_update();
            alarms.set("BOOTSTRAP_UNSAFE", (self.forms_alone && members > 1).then(|| self.warning()));
            let (founding, is_waiting) = (self.file.get(), self.is_founder && members == 0);
            let is_called = expected != 0 && !self.is_standalone && members <= 1;
            let mut wanted = if members > 1 { Founding::default() } else { founding };
            if is_called
                && (is_waiting || (founding.formed_alone && self.peers.is_called_by_leader.load(Ordering::Relaxed)))
            {
                (wanted.expected, wanted.listens) = (expected, false);
            } else if founding.formed_alone {
                wanted.listens = is_called || (wanted.listens && Instant::now() < quiet_at);
            }
            let recorded =
                if wanted == founding { Ok(()) } else { self.record(move |founding| *founding = wanted).await };
            if let Err(error) = recorded {
                tracing::warn!(%error, "cannot record how this node's cluster was formed");
            }
            if is_called && founding.formed_alone {
                // An earlier reason takes precedence.
                let _ = fatal.try_send(self.stopped());
                return;
            }
            tokio::select! {
                biased;
                changed = view.changed() => if changed.is_err() { return },
                _ = mistaken.changed() => {}
                () = sleep_until(quiet_at), if wanted.listens => {}
            }
        }
    }

    async fn record(&self, change: impl FnOnce(&mut Founding) + Send + 'static) -> io::Result<()> {
        let file = Arc::clone(&self.file);
        self.blocking.run(move || file.update(change)).await?
    }

    fn warning(&self) -> String {
        format!(
            "node {} would form a second cluster if it started with an empty data directory; set `cluster.join = true` (or pass \
             `--join`) on it, and restart it",
            self.peers.node
        )
    }

    fn stopped(&self) -> Fatal {
        let (node, addr) = (self.peers.node, &self.peers.own.peer_addr);
        let why = format!(
            "node {node} formed a second cluster from an empty data directory: the members of another cluster call it as one of \
             theirs. It does not serve, and its data directory keeps what it accepted. To rejoin, move that data away, and then \
             either start the node on its original directory, or start it empty and run: wharf cluster replace {node} --peer \
             {addr}. To rescue its packages, serve the moved data with --standalone on other ports, and use `wharf backup create` \
             and `wharf backup restore --queue` (docs/operations/membership.md#rescue-a-second-cluster). If it is meant to be a \
             separate cluster, start it with --standalone"
        );
        Refused::Failed(why).into()
    }
}
