//! Collects the status of nodes, including those that this host cannot connect to, as behind a load balancer.

use std::collections::BTreeMap;
use std::time::Duration;

use wharf_client::{Client, Error, NodeStatus};

use crate::exit::{Exit, Failure};
use crate::input::args::Target;
use crate::output;

/// A check beside a command's own work waits only this long for a node that is down.
pub const SIDE_CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// A node's status, or why it is unknown.
pub struct Answer {
    pub addr: String,
    pub status: Result<NodeStatus, Error>,
    /// Another node fetched the status.
    pub is_relayed: bool,
}

/// Asks the configured nodes and the members that they report. A member that does not answer at its own address is asked through
/// a node that does, unless the user gave that address.
pub async fn all(client: &Client, within: Duration) -> Vec<Answer> {
    let direct = client.statuses(within).await.into_iter();
    let mut answers: Vec<_> = direct.map(|(addr, status)| Answer { addr, status, is_relayed: false }).collect();
    let answered: Vec<_> = answers.iter().flat_map(|answer| &answer.status).collect();
    let members: Vec<_> = answered.iter().flat_map(|status| status.members.clone()).collect();
    let mut found: Vec<_> = answered.iter().map(|status| status.node).collect();
    let given = client.addresses();
    let has_failed = |answer: &Answer| answer.status.is_err() && !given.contains(&answer.addr);
    let address_of = |node| members.iter().find(|member| member.node == node).map(|member| member.client_addr.clone());
    if members.iter().any(|member| !found.contains(&member.node)) {
        for status in
            relayed(client, within).await.into_iter().filter(|status| !found.contains(&status.node)).collect::<Vec<_>>()
        {
            let addr = address_of(status.node).unwrap_or_default();
            if answers.iter().all(|answer| answer.addr != addr || answer.status.is_ok() || has_failed(answer)) {
                found.push(status.node);
                answers.push(Answer { addr, status: Ok(status), is_relayed: true });
            }
        }
    }
    let is_found = |addr: &str| members.iter().any(|member| member.client_addr == addr && found.contains(&member.node));
    answers.retain(|answer| !(has_failed(answer) && is_found(&answer.addr)));
    answers
}

/// The statuses that whichever node responds can fetch.
pub async fn relayed(client: &Client, within: Duration) -> Vec<NodeStatus> {
    let reports = client.with_timeout(within).list_nodes().await.unwrap_or_default();
    reports.into_iter().filter_map(|report| report.status).collect()
}

/// The status of one member, directly or else through another node.
pub async fn one(client: &Client, node: u64, addr: &str, within: Duration) -> Option<NodeStatus> {
    match client.status_of(addr, within).await {
        Ok(status) if status.node == node => Some(status),
        _ => relayed(client, within).await.into_iter().find(|status| status.node == node),
    }
}

/// Describes the clusters, if the nodes that answered belong to more than one.
pub fn describe_split(answers: &[Answer]) -> Option<String> {
    let mut clusters = BTreeMap::<&str, Vec<String>>::new();
    for Answer { addr, status, .. } in answers {
        if let Some(status) = status.as_ref().ok().filter(|status| !status.cluster_id.is_empty()) {
            clusters.entry(&status.cluster_id).or_default().push(format!("node {} at {addr}", status.node));
        }
    }
    let described: Vec<_> = clusters.iter().map(|(id, nodes)| format!("{id} has {}", nodes.join(", "))).collect();
    (described.len() > 1).then(|| format!("the nodes belong to different clusters: {}", described.join("; ")))
}

/// What to do about the result of [`describe_split`].
pub const SPLIT_REMEDY: &str = "correct --addr or WHARF_ADDR; if a node formed a cluster by accident, stop it and see \
    docs/operations/membership.md#rescue-a-second-cluster";

/// A warning, if a node that formed its cluster from an empty data directory answered alone and other addresses did not. They may be those of the real cluster.
pub fn describe_doubt(answers: &[Answer]) -> Option<String> {
    let alone = answers.iter().flat_map(|answer| &answer.status).find(|status| status.formed_alone)?;
    let silent: Vec<_> = answers.iter().filter(|answer| answer.status.is_err()).map(|answer| &*answer.addr).collect();
    (!silent.is_empty()).then(|| {
        format!(
            "node {} formed its cluster alone from an empty data directory, and no answer comes from {}; if those were its peers, it has lost its \
             data and formed a second cluster",
            alone.node,
            silent.join(", ")
        )
    })
}

/// A client for a command that must not reach the wrong cluster.
pub async fn client_of_one_cluster(target: &Target) -> anyhow::Result<Client> {
    let client = target.client()?;
    require_one_cluster(&client).await?;
    Ok(client)
}

/// Fails if the addresses that the user gave lead to different clusters, because a call could reach either.
pub async fn require_one_cluster(client: &Client) -> Result<(), Failure> {
    let addrs = client.addresses();
    if addrs.len() < 2 {
        return Ok(());
    }
    let ask = |addr: String| async move {
        let status = client.status_of(&addr, client.timeout().min(SIDE_CHECK_TIMEOUT)).await;
        Answer { addr, status, is_relayed: false }
    };
    check_one_cluster(&futures::future::join_all(addrs.into_iter().map(ask)).await)
}

/// Fails if these nodes belong to different clusters, and prints a warning if they might.
pub fn check_one_cluster(answers: &[Answer]) -> Result<(), Failure> {
    if let Some(split) = describe_split(answers) {
        return Err(Failure::new(Exit::NotReady, split).next(SPLIT_REMEDY));
    }
    describe_doubt(answers).iter().for_each(|doubt| output::note(format_args!("warning: {doubt}")));
    Ok(())
}
