//! `wharf cluster`: shows the status of the nodes, and changes membership, leadership and settings.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::{Args, Subcommand};
use serde::Serialize;
use tokio::time::Instant;
use wharf_client::{self as client, Client, NodeStatus, StateHash};

use super::args::{Output, Target};
use super::backup::recover;
use super::exit::{Exit, Failure};
use super::output::{Format, Row};
use super::{members, output, rows, settings, work};

/// Inspect and manage the cluster.
#[derive(Args, Debug)]
pub struct ClusterVerb {
    #[command(subcommand)]
    verb: ClusterVerbs,
}

#[derive(Subcommand, Debug)]
enum ClusterVerbs {
    /// Show the status of every node. Exits with 3 if a node is unreachable or there is no leader.
    Status {
        #[command(flatten)]
        output: Output,
    },
    /// Transfer leadership to another node. No packages are redelivered.
    Transfer {
        /// Id of the new leader [default: the most up-to-date voter]
        #[arg(long, value_name = "NODE", default_value_t = 0, hide_default_value = true)]
        to: u64,
    },
    AddNode(members::AddNode),
    Promote(members::Promote),
    Remove(members::Remove),
    Replace(members::Replace),
    SafeToStop(members::SafeToStop),
    Snapshot(members::Snapshot),
    Set(settings::Set),
    /// Complete an upgrade that `upgrade.hold_version` is holding. It cannot be rolled back afterwards.
    Finalize,
    Recover(recover::Recover),
}

/// List and drain workers.
#[derive(Args, Debug)]
pub struct WorkerVerb {
    #[command(subcommand)]
    verb: WorkerVerbs,
}

#[derive(Subcommand, Debug)]
enum WorkerVerbs {
    /// List worker sessions and the components of `wharf work --manifest`.
    #[command(after_help = "\
JSON output is one list: sessions first (with the key `session`), then components (with `component`,
`state`, `restarts` and `told`, the time of the last update).

Examples:
  wharf worker list
  wharf worker list --queue jobs -o json | jq '.[] | select(.status == \"DETACHED\")'
  wharf worker list -o jsonl | jq 'select(.component and .state != \"running\")'")]
    List {
        /// Only workers of this queue.
        #[arg(long, default_value = "", hide_default_value = true, value_parser = optional_queue)]
        queue: String,
        #[command(flatten)]
        output: Output,
    },
    /// Ask a worker to finish its packages and exit.
    #[command(after_help = "\
Example:
  wharf worker drain \"$(wharf worker list -o jsonl | jq -r 'select(.worker == \"host-7\").session')\"")]
    Drain {
        /// Session id, from `wharf worker list`.
        session: String,
        #[command(flatten)]
        output: Output,
    },
}

/// Verify that all nodes have the same state and that its invariants hold.
#[derive(Args, Debug)]
#[command(after_help = "\
Exits with 3 if nodes differ, an invariant is violated, or a node does not respond.")]
pub struct Check {
    #[command(flatten)]
    output: Output,
}

impl ClusterVerb {
    pub fn is_offline(&self) -> bool {
        matches!(self.verb, ClusterVerbs::Recover(_))
    }

    pub async fn run(self, target: &Target) -> anyhow::Result<Exit> {
        let client = || target.client();
        match self.verb {
            ClusterVerbs::Status { output } => status(&client()?, target, output).await,
            ClusterVerbs::Transfer { to } => {
                let leader = client()?.transfer_leadership(to).await?;
                output::line(leader)?;
                output::note("is now the leader");
                Ok(Exit::Ok)
            }
            ClusterVerbs::AddNode(verb) => verb.run(&client()?).await,
            ClusterVerbs::Promote(verb) => verb.run(&client()?).await,
            ClusterVerbs::Remove(verb) => verb.run(&client()?).await,
            ClusterVerbs::Replace(verb) => verb.run(&client()?).await,
            ClusterVerbs::SafeToStop(verb) => verb.run(&client()?).await,
            ClusterVerbs::Snapshot(verb) => verb.run(&client()?).await,
            ClusterVerbs::Set(verb) => verb.run(&client()?).await,
            ClusterVerbs::Finalize => recover::finalize(&client()?).await,
            ClusterVerbs::Recover(verb) => verb.run(),
        }
    }
}

impl WorkerVerb {
    pub async fn run(self, client: &Client) -> anyhow::Result<Exit> {
        match self.verb {
            WorkerVerbs::List { queue, output } => {
                let workers = client.list_workers(&queue).await?;
                let workers: Vec<rows::Worker> = workers.into_iter().map(Into::into).collect();
                let components = if queue.is_empty() { work::components(client).await? } else { Vec::new() };
                list(output.output, &workers, &components)?;
            }
            WorkerVerbs::Drain { session, output } => {
                let worker = client.drain_worker(&session).await?;
                output::one(output.output, &rows::Worker::from(worker))?;
            }
        }
        Ok(Exit::Ok)
    }
}

/// An entry of the JSON list.
#[derive(Serialize)]
#[serde(untagged)]
enum Listed<'a> {
    Session(&'a rows::Worker),
    Component(&'a work::Component),
}

/// Prints two tables, or one JSON list.
fn list(format: Format, workers: &[rows::Worker], components: &[work::Component]) -> std::io::Result<()> {
    if format != Format::Table {
        let sessions = workers.iter().map(Listed::Session);
        let all: Vec<Listed<'_>> = sessions.chain(components.iter().map(Listed::Component)).collect();
        return output::values(format, &all);
    }
    output::list(format, workers)?;
    if !components.is_empty() {
        output::line("")?;
        output::list(format, components)?;
    }
    Ok(())
}

/// Parses a queue name that may be empty.
fn optional_queue(text: &str) -> Result<String, String> {
    if text.is_empty() { Ok(String::new()) } else { super::args::queue(text) }
}

/// A member's state at the index of a check.
#[derive(Clone, Debug, Serialize)]
pub struct Checked {
    pub node: u64,
    pub addr: String,
    pub index: u64,
    pub hash: Option<String>,
    pub violations: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

impl Row for Checked {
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

impl Check {
    pub async fn run(self, client: &Client, target: &Target) -> anyhow::Result<Exit> {
        let nodes = compare(client, target.timeout).await?;
        output::list(self.output.output, &nodes)?;
        let violations = nodes.iter().flat_map(|node| node.violations.iter().map(move |text| (node.node, text)));
        for (node, violation) in violations {
            output::note(format_args!("node {node}: {violation}"));
        }
        match verdict(&nodes) {
            Ok(()) => {
                output::note("all nodes agree");
                Ok(Exit::Ok)
            }
            Err(why) => Err(Failure::new(Exit::NotReady, why).next("wharf cluster status").into()),
        }
    }
}

/// Asks every member for its state at one new index.
pub async fn compare(client: &Client, within: Duration) -> anyhow::Result<Vec<Checked>> {
    let index = client.fingerprint().await?;
    let members = client.status().await?.members;
    let ask = |index| {
        futures::future::join_all(members.iter().map(move |member| async move {
            let answer = client.state_hash(&member.client_addr, index, within).await;
            checked(member.node, member.client_addr.clone(), index, answer)
        }))
    };
    let mut nodes = at_one_index(index, within, ask).await;
    nodes.sort_by_key(|node| node.node);
    Ok(nodes)
}

/// A node keeps only its latest hash, which may be that of a concurrent check. Then all are asked for that one.
async fn at_one_index<F: Future<Output = Vec<Checked>>>(
    mut index: u64,
    within: Duration,
    ask: impl Fn(u64) -> F,
) -> Vec<Checked> {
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
pub fn verdict(nodes: &[Checked]) -> Result<(), String> {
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

fn checked(node: u64, addr: String, index: u64, answer: Result<StateHash, client::Error>) -> Checked {
    match answer {
        Ok(state) => Checked {
            node,
            addr,
            index: state.index,
            hash: Some(state.hash),
            violations: state.violations,
            error: None,
        },
        Err(error) => Checked { node, addr, index, hash: None, violations: vec![], error: Some(error.to_string()) },
    }
}

async fn status(client: &Client, target: &Target, output: Output) -> anyhow::Result<Exit> {
    let answers = client.statuses(target.timeout).await;
    let error = answers.iter().find_map(|(_, answer)| answer.as_ref().err().cloned());
    let statuses: Vec<&NodeStatus> = answers.iter().filter_map(|(_, answer)| answer.as_ref().ok()).collect();
    if let (true, Some(error)) = (statuses.is_empty(), error) {
        return Err(error.into());
    }
    let leader = statuses.iter().find(|status| status.leader == status.node && status.leader != 0);
    let lags: BTreeMap<u64, u64> =
        leader.iter().flat_map(|s| &s.members).filter_map(|member| Some((member.node, member.lag?))).collect();
    let trouble = trouble(&statuses);
    let mut nodes: Vec<rows::Node> = answers
        .into_iter()
        .map(|(addr, answer)| {
            let lag = answer.as_ref().ok().and_then(|status| lags.get(&status.node).copied());
            rows::Node::new(addr, answer, lag)
        })
        .collect();
    nodes.sort_by_key(|node| (node.node.unwrap_or(u64::MAX), node.addr.clone()));
    output::list(output.output, &nodes)?;
    for node in &nodes {
        let name = node.node.map_or_else(|| node.addr.clone(), |node| format!("node {node}"));
        node.alarms.iter().for_each(|alarm| output::note(format_args!("{name}: {alarm}")));
        node.waiting.iter().for_each(|why| output::note(format_args!("{name}: {why}")));
        node.error.iter().for_each(|error| output::note(format_args!("{name}: {error}")));
    }
    match trouble {
        None => Ok(Exit::Ok),
        Some(trouble) => Err(Failure::new(Exit::NotReady, trouble).into()),
    }
}

/// Finds a problem in the statuses of the nodes that responded.
fn trouble(statuses: &[&NodeStatus]) -> Option<String> {
    let leaders = statuses.iter().filter(|status| status.leader == status.node && status.leader != 0).count();
    if leaders == 0 {
        return Some("the cluster has no leader".into());
    }
    if let Some(alarm) = statuses.iter().flat_map(|status| &status.alarms).find(|alarm| alarm.name == "STATE_DIVERGED")
    {
        return Some(alarm.message.clone());
    }
    let members = statuses.iter().flat_map(|status| &status.members);
    let missing = members.map(|member| member.node).find(|node| !statuses.iter().any(|status| status.node == *node));
    missing.map(|node| format!("node {node} is unreachable"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(node: u64, hash: Option<&str>, violations: &[&str]) -> Checked {
        Checked {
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
        assert_eq!(verdict(&good), Ok(()));
        assert!(verdict(&[]).is_err());
        assert!(verdict(&[node(1, Some("a"), &[]), node(2, Some("b"), &[])]).unwrap_err().contains("differ"));
        assert!(verdict(&[node(1, Some("a"), &["x"]), node(2, Some("a"), &[])]).unwrap_err().contains("invariants"));
        assert!(verdict(&[node(1, Some("a"), &[]), node(2, None, &[])]).unwrap_err().contains("node 2"));
        let elsewhere = Checked { index: 8, ..node(2, Some("a"), &[]) };
        assert!(verdict(&[node(1, Some("a"), &[]), elsewhere]).is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn a_concurrent_check_does_not_cause_a_mismatch() {
        let at = |id, index: u64| Checked { index, ..node(id, Some(&index.to_string()), &[]) };
        let ask = async |index: u64| vec![at(1, index.max(9)), at(2, index)];
        assert_eq!(verdict(&at_one_index(7, Duration::from_secs(1), ask).await), Ok(()));
    }

    #[test]
    fn a_missing_member_or_leader_is_reported() {
        let member = |node| client::Member { node, ..Default::default() };
        let status =
            |node, leader| NodeStatus { node, leader, members: vec![member(1), member(2)], ..Default::default() };
        let (one, two) = (status(1, 1), status(2, 1));
        assert_eq!(trouble(&[&one, &two]), None);
        assert!(trouble(&[&one]).unwrap().contains("node 2"));
        assert!(trouble(&[&two]).unwrap().contains("no leader"));
    }
}
