//! Compares the state hashes of all members at one log index, for `wharf check` and `wharf demo`.

use std::time::Duration;

use serde::Serialize;
use tokio::time::{Instant, sleep};
use wharf_client::{Client, Member, StateHash};

use super::nodes;
use crate::output::Row;

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A member's state at the index of a check.
#[derive(Clone, Debug, Serialize)]
pub struct NodeHash {
    pub node: u64,
    pub addr: String,
    pub index: u64,
    pub hash: Option<String>,
    pub violations: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

impl Row for NodeHash {
    const HEAD: &'static [&'static str] = &["NODE", "ADDRESS", "INDEX", "STATE HASH", "INVARIANTS"];

    fn cells(&self) -> Vec<String> {
        let invariants = match (&self.error, self.violations.len()) {
            (Some(error), _) => error.clone(),
            (None, 0) => "ok".to_owned(),
            (None, broken) => format!("{broken} violated"),
        };
        let hash = self.hash.clone().unwrap_or_else(|| "-".to_owned());
        vec![self.node.to_string(), self.addr.clone(), self.index.to_string(), hash, invariants]
    }
}

/// Asks every member for its state at one new index.
pub async fn compare(client: &Client, within: Duration) -> anyhow::Result<Vec<NodeHash>> {
    let index = client.fingerprint().await?;
    let members = client.status().await?.members;
    let ask = |index| {
        futures::future::join_all(members.iter().map(move |member| async move {
            let answer = state_hash(client, member, index, within).await;
            node_hash(member.node, member.client_addr.clone(), index, answer)
        }))
    };
    let mut nodes = at_one_index(index, within, ask).await;
    nodes.sort_by_key(|node| node.node);
    Ok(nodes)
}

/// Waits for a member's hash. It polls through the node that responds, which also works behind a load balancer. A member that this
/// node cannot reach is asked directly.
async fn state_hash(client: &Client, member: &Member, index: u64, within: Duration) -> Result<StateHash, String> {
    let until = Instant::now() + within;
    while let Some(status) = nodes::relayed(client, within).await.into_iter().find(|status| status.node == member.node)
    {
        match status.state_hash.filter(|hash| hash.index >= index) {
            Some(hash) => return Ok(hash),
            None if Instant::now() >= until => return Err(format!("it did not reach index {index} within {within:?}")),
            None => sleep(POLL_INTERVAL).await,
        }
    }
    let addr = &member.client_addr;
    match client.status_of(addr, within).await.map_err(|error| error.to_string())?.node {
        node if node == member.node => client.state_hash(addr, index, within).await.map_err(|error| error.to_string()),
        node => Err(format!("node {node} answers at {addr}")),
    }
}

/// A node keeps only its latest hash, which may be that of a concurrent check. Then all are asked for that one.
async fn at_one_index<F: Future<Output = Vec<NodeHash>>>(
    mut index: u64,
    within: Duration,
    ask: impl Fn(u64) -> F,
) -> Vec<NodeHash> {
    let began = Instant::now();
    loop {
        let nodes = ask(index).await;
        index = nodes.iter().map(|node| node.index).max().unwrap_or(index);
        if nodes.iter().all(|node| node.index == index)
            || nodes.iter().any(|node| node.hash.is_none())
            || began.elapsed() > within
        {
            return nodes;
        }
    }
}

/// Whether all nodes answered, agree and hold their invariants.
pub fn verify(nodes: &[NodeHash]) -> Result<(), String> {
    if let Some(silent) = nodes.iter().find(|node| node.hash.is_none()) {
        return Err(format!(
            "node {} did not report its state: {}",
            silent.node,
            silent.error.as_deref().unwrap_or("-")
        ));
    }
    if let Some(broken) = nodes.iter().find(|node| !node.violations.is_empty()) {
        return Err(format!("node {} violates invariants", broken.node));
    }
    if nodes.windows(2).any(|pair| pair[0].index != pair[1].index) {
        return Err("other checks kept replacing the nodes' hashes; run one check at a time".into());
    }
    if nodes.is_empty() || nodes.windows(2).any(|pair| pair[0].hash != pair[1].hash) {
        return Err("the nodes' states differ".into());
    }
    Ok(())
}

fn node_hash(node: u64, addr: String, index: u64, answer: Result<StateHash, String>) -> NodeHash {
    match answer {
        Ok(state) => NodeHash {
            node,
            addr,
            index: state.index,
            hash: Some(state.hash),
            violations: state.violations,
            error: None,
        },
        Err(error) => NodeHash { node, addr, index, hash: None, violations: vec![], error: Some(error) },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(node: u64, hash: Option<&str>, violations: &[&str]) -> NodeHash {
        NodeHash {
            node,
            addr: String::new(),
            index: 7,
            hash: hash.map(str::to_owned),
            violations: violations.iter().map(|text| (*text).to_owned()).collect(),
            error: hash.is_none().then(|| "down".to_owned()),
        }
    }

    #[test]
    fn each_kind_of_disagreement_fails_the_check() {
        let good = [node(1, Some("a"), &[]), node(2, Some("a"), &[])];
        assert_eq!(verify(&good), Ok(()));
        assert!(verify(&[]).is_err());
        assert!(verify(&[node(1, Some("a"), &[]), node(2, Some("b"), &[])]).unwrap_err().contains("differ"));
        assert!(verify(&[node(1, Some("a"), &["x"]), node(2, Some("a"), &[])]).unwrap_err().contains("invariants"));
        assert!(verify(&[node(1, Some("a"), &[]), node(2, None, &[])]).unwrap_err().contains("node 2"));
        let elsewhere = NodeHash { index: 8, ..node(2, Some("a"), &[]) };
        assert!(verify(&[node(1, Some("a"), &[]), elsewhere]).is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn a_concurrent_check_does_not_cause_a_mismatch() {
        let at = |id, index: u64| NodeHash { index, ..node(id, Some(&index.to_string()), &[]) };
        let ask = async |index: u64| vec![at(1, index.max(9)), at(2, index)];
        assert_eq!(verify(&at_one_index(7, Duration::from_secs(1), ask).await), Ok(()));
    }
}
