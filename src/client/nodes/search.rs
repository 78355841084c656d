//! Finds a node for requests, and follows the leader. Both ask for a node's status, so that no request tests a connection.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::time::{Instant, timeout};
use wharf_base::types::limits;

use super::dial::{CONNECT, MAX_HANDSHAKE};
use super::{Node, Nodes, Outcome, Task};
use crate::Error;
use crate::call::probe_status;
use crate::error::reason;

const STAGGER: Duration = Duration::from_millis(limits::CLIENT_STAGGER_MS);
/// With few addresses, one that leads to a node without a leader is tried again, on a new connection.
const CONNECTIONS_PER_SEARCH: usize = 4;

/// A response that is due. If its caller stops waiting for it, the next request first checks that the node can serve it.
pub struct Due<'a> {
    nodes: &'a Nodes,
    node: &'a Node,
    pub since: Option<Instant>,
}

impl Drop for Due<'_> {
    fn drop(&mut self) {
        if self.since.is_some_and(|since| since.elapsed() >= STAGGER) {
            self.nodes.book.lock().recheck(self.node);
        }
    }
}

impl Nodes {
    /// Returns the current connection, and searches for one if there is none.
    pub async fn pick(self: &Arc<Self>) -> Result<Node, Error> {
        self.close_outdated();
        let current = self.book.lock().current.clone();
        if let Some(node) = current {
            self.follow();
            return Ok(node);
        }
        let search = |nodes: Arc<Self>| async move {
            let found = nodes.search().await?;
            Ok(nodes.book.lock().current.get_or_insert(found).clone())
        };
        self.join(Task::Search, search).await
    }

    /// Like [`Self::pick`], for a stream or a wait.
    pub async fn pick_for_long_call(self: &Arc<Self>) -> Result<Node, Error> {
        Ok(self.for_long_call(self.pick().await?))
    }

    pub fn due<'a>(&'a self, node: &'a Node, since: Option<Instant>) -> Due<'a> {
        Due { nodes: self, node, since }
    }

    /// Whether the leader has answered at another address than that of `node`.
    pub fn other_leads(self: &Arc<Self>, node: &Node) -> bool {
        self.follow();
        let book = self.book.lock();
        book.is_at_leader() && book.leader() != Some(&node.addr)
    }

    /// Gives the leader a short time to answer, for a stream that is costly to move.
    pub async fn await_leader(self: &Arc<Self>) {
        if let Some(probe) = self.follow() {
            let _ = timeout(self.patiently(STAGGER), probe).await;
        }
    }

    /// Probes the leader in the background, if that is due.
    fn follow(self: &Arc<Self>) -> Option<Outcome> {
        let addr = self.book.lock().leader_to_try(Instant::now)?;
        Some(
            self.join(
                Task::Follow(addr.clone()),
                |nodes| async move { Ok(nodes.probe(&addr, MAX_HANDSHAKE).await?.0) },
            ),
        )
    }

    /// Returns the first node that knows a leader. If none does, an election is probably in progress, and any will do.
    async fn search(self: &Arc<Self>) -> Result<Node, Error> {
        let candidates = self.book.lock().candidates(Instant::now());
        let maybe_cut_off = std::mem::take(&mut self.book.lock().maybe_cut_off);
        if let ([only], false) = (&candidates[..], maybe_cut_off) {
            return self.node(only).await;
        }
        let repeats = if maybe_cut_off { (CONNECTIONS_PER_SEARCH / candidates.len()).saturating_sub(1) } else { 0 };
        let (mut untried, mut probes) = (candidates.iter(), FuturesUnordered::new());
        let mut best = Err(Error::unreachable("there is no address"));
        loop {
            probes.extend(untried.next().map(|addr| self.probe_behind(addr, repeats)));
            match timeout(self.patiently(STAGGER), probes.next()).await {
                Ok(Some(Ok((node, true)))) => return Ok(node),
                Ok(Some(outcome)) if best.as_ref().is_err_and(|error| error.reason() != reason::TLS_FAILED) => {
                    best = outcome.map(|(node, _)| node);
                }
                Ok(None) => return best,
                Err(_) if untried.len() == 0 && best.is_ok() => return best,
                Ok(Some(_)) | Err(_) => {}
            }
        }
    }

    async fn probe_behind(self: &Arc<Self>, addr: &str, mut repeats: usize) -> Result<(Node, bool), Error> {
        loop {
            match self.probe(addr, self.patiently(CONNECT)).await {
                Ok((node, false)) if repeats > 0 && !self.book.lock().has_own_address(&node) => {
                    self.drop_connection(&node)
                }
                outcome => return outcome,
            }
            repeats -= 1;
        }
    }

    /// Returns a connection to `addr`, and whether its node knows a leader. If it leads, requests use it from now on.
    async fn probe(self: &Arc<Self>, addr: &str, connect_within: Duration) -> Result<(Node, bool), Error> {
        let answer = self.ask(addr, connect_within).await;
        let mut book = self.book.lock();
        match &answer {
            Ok((node, true)) if book.leader() == Some(addr) => book.current = Some(node.clone()),
            _ => book.failed(addr, Instant::now()),
        }
        answer
    }

    async fn ask(self: &Arc<Self>, addr: &str, connect_within: Duration) -> Result<(Node, bool), Error> {
        let node = self.node_within(addr, connect_within).await?;
        match probe_status(node.channel.clone(), self.patiently(Duration::from_millis(limits::CLIENT_TRY_MS))).await {
            Ok(Some(status)) => {
                self.learn(status.metadata());
                self.book.lock().note_advertisers(addr, status.get_ref());
                let leader = &status.get_ref().leader_client_addr;
                self.set_leader(leader);
                Ok((node, !leader.is_empty()))
            }
            Ok(None) => Ok((node, false)),
            Err(error) => {
                self.drop_connection(&node);
                Err(Error::unreachable(format_args!("cannot use {addr}: {}", error.message())))
            }
        }
    }
}
