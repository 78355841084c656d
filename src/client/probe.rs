//! Leader probes: asks the other nodes who leads while a response is overdue.
//!
//! A silent node may be slow, frozen or partitioned. It counts as dead only after `CLIENT_SILENCE_MS` or more, but the
//! probes start much earlier. If the other nodes report a different leader, waiting callers move there. A leader that
//! is only slow keeps its callers.

use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::time::{Instant, sleep, timeout};
use wharf_base::types::limits;

use super::nodes::Node;
use super::{Client, Error};

/// Probing starts when a response is this late.
pub(super) const PROBE_AFTER: Duration = Duration::from_millis(limits::CLIENT_PROBE_AFTER_MS);

/// How often the probe is repeated and its result is checked.
pub(super) const PROBE_INTERVAL: Duration = Duration::from_millis(limits::CLIENT_PROBE_INTERVAL_MS);

impl Client {
    /// Awaits `answer` from `node`, but fails early if another node turns out to be the leader.
    pub(super) async fn unless_deposed<T>(&self, node: &Node, answer: impl Future<Output = T>) -> Result<T, Error> {
        let deposed = async {
            sleep(PROBE_AFTER).await;
            while !self.probe_leader(node) {
                sleep(PROBE_INTERVAL).await;
            }
        };
        tokio::select! {
            // A fixed polling order keeps simulations deterministic.
            biased;
            answer = answer => Ok(answer),
            () = deposed => {
                self.nodes.drop_connection(node);
                Err(Error::deadline(format!("{} is not responding, and another node is the leader", node.addr)))
            }
        }
    }

    /// Returns true if another node is known to lead. Otherwise starts a background probe, if one is due.
    pub(super) fn probe_leader(&self, node: &Node) -> bool {
        if self.nodes.other_leads(node) {
            return true;
        }
        if self.nodes.may_probe(Instant::now(), PROBE_INTERVAL) {
            let (client, suspect) = (self.clone(), node.addr.clone());
            tokio::spawn(async move {
                if let Some(leader) = client.poll_others(&suspect).await {
                    client.nodes.set_leader(&leader);
                }
            });
        }
        false
    }

    /// Returns the address of the leader with the highest term that the other seeds report.
    async fn poll_others(&self, suspect: &str) -> Option<String> {
        let requests = self.nodes.seeds().into_iter().filter(|addr| addr != suspect);
        let mut requests: FuturesUnordered<_> = requests.map(|addr| self.leader_according_to(addr)).collect();
        let mut latest = None;
        while let Some(reported) = requests.next().await {
            latest = latest.max(reported);
        }
        latest.map(|(_, leader)| leader)
    }

    async fn leader_according_to(&self, addr: String) -> Option<(u64, String)> {
        // The outer timeout also covers connecting.
        let status = timeout(PROBE_AFTER, self.status_of(&addr, PROBE_AFTER)).await.ok()?.ok()?;
        (!status.leader_client_addr.is_empty()).then_some((status.term, status.leader_client_addr))
    }
}
