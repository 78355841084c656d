//! `wharf cluster add-node`, `promote`, `remove`, `replace`, `priority`, `safe-to-stop` and `snapshot`.
//!
//! Each command can be run again after an interruption, and then performs the remaining steps.

use std::io::{IsTerminal, Write};
use std::time::Duration;

use clap::Args;
use indicatif::ProgressBar;
use serde::Serialize;
use tokio::time::{Instant, sleep};
use wharf_client::{self as client, Client, Error};

use crate::exit::{self, Exit, Failure};
use crate::input::args::{self, Output};
use crate::input::consent;
use crate::input::limit;
use crate::output::{self, Row};
use crate::tools::nodes;

/// How often a learner's progress is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How often progress is printed when there is no progress bar.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// Add a node that was started with `wharf serve --join`, as a learner.
#[derive(Args, Debug)]
#[command(after_help = "\
Waits until the node has caught up. If the command is interrupted, run it again.

Examples:
  wharf cluster add-node 4 --peer node4:7412             add a learner
  wharf cluster add-node 4 --peer node4:7412 --promote   add it, then make it a voter
  wharf cluster add-node 4 --peer node4:7412 --standby   keep a copy in another site")]
pub struct AddNode {
    /// Id of the new node.
    node: u64,
    /// The node's peer address. The default port is 7412.
    #[arg(long, value_name = "HOST:PORT", value_parser = args::peer_addr)]
    peer: String,
    /// Make the node a voter once it has caught up.
    #[arg(long)]
    promote: bool,
    /// Keep the node as a standby for disaster recovery, and monitor how many seconds of writes it lacks.
    #[arg(long, conflicts_with = "promote")]
    standby: bool,
    #[command(flatten)]
    wait: WaitFlags,
    #[command(flatten)]
    output: Output,
}

/// Promote learners that have caught up to voters, in one membership change.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  wharf cluster promote 4
  wharf cluster promote 2 3      go from one voter to three; two voters tolerate no failure")]
pub struct Promote {
    /// Node ids.
    #[arg(required = true, value_name = "NODE")]
    nodes: Vec<u64>,
    #[command(flatten)]
    output: Output,
}

/// Remove voters or learners from the cluster, in one membership change.
#[derive(Args, Debug)]
#[command(after_help = "\
A leader transfers leadership before it is removed. A removed node shuts itself down. To add it again,
delete its data directory and start it with --join.")]
pub struct Remove {
    /// Node ids.
    #[arg(required = true, value_name = "NODE")]
    nodes: Vec<u64>,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
    /// Proceed even if the remaining nodes have no reachable quorum. The cluster is unavailable until they do.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    output: Output,
}

/// Replace a node that lost its data directory or its machine.
#[derive(Args, Debug)]
#[command(after_help = "\
Start the new node with the old id and an empty data directory, then run:
  wharf cluster replace 3 --peer node3:7412

This removes the lost node, adds the new one as a learner, and promotes it once it has caught up.
A standby remains a standby. If the command is interrupted, run it again to resume.")]
pub struct Replace {
    /// Node id.
    node: u64,
    /// The node's peer address. The default port is 7412.
    #[arg(long, value_name = "HOST:PORT", value_parser = args::peer_addr)]
    peer: String,
    /// Proceed even if the other voters have no reachable quorum.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    wait: WaitFlags,
    #[command(flatten)]
    output: Output,
}

/// Set a node's priority. Leadership moves to the healthy, caught-up voter with the highest.
#[derive(Args, Debug)]
#[command(after_help = "\
Every node starts with priority 0. A node with a lower priority still leads while no higher one can.

Example, to keep the leader on nodes 1 and 2:
  wharf cluster priority 1 10
  wharf cluster priority 2 10")]
pub struct Priority {
    /// Node id.
    node: u64,
    /// A number from 0. Higher is preferred.
    #[arg(value_name = "N", allow_negative_numbers = true)]
    priority: u32,
    #[command(flatten)]
    output: Output,
}

/// Check whether the cluster stays available without a node. Exits with 3 if not.
#[derive(Args, Debug)]
#[command(after_help = "Example:\n  wharf cluster safe-to-stop 2 && ssh node2 systemctl restart wharf")]
pub struct SafeToStop {
    /// Node id.
    node: u64,
    #[command(flatten)]
    output: Output,
}

/// Take a snapshot now.
#[derive(Args, Debug)]
pub struct Snapshot {
    /// Only on this node [default: all nodes]
    #[arg(long, value_name = "NODE")]
    node: Option<u64>,
    #[command(flatten)]
    output: Output,
}

#[derive(Args, Debug)]
struct WaitFlags {
    /// Stop waiting for the node after this long, while it continues to catch up. `none` waits without a limit, and 0
    /// not at all.
    #[arg(long, default_value = "1h", value_name = "DURATION", value_parser = limit::duration_or_longest)]
    within: Duration,
}

impl AddNode {
    pub async fn run(self, client: &Client) -> anyhow::Result<Exit> {
        let Self { node, peer, promote, standby, .. } = &self;
        let flag = if *standby {
            " --standby"
        } else if *promote {
            " --promote"
        } else {
            ""
        };
        let resume_command = format!("wharf cluster add-node {node} --peer {}{flag}", output::quoted(peer));
        let add = || async {
            if *standby {
                client.add_standby(*node, peer).await
            } else {
                client.add_member(*node, peer, false, false).await
            }
        };
        let added = with_retries(client, add).await.map_err(|e| hint(e, &resume_command))?;
        let what = match (added.changed, standby) {
            (true, true) => "was added as a standby",
            (true, false) => "was added as a learner",
            (false, _) => "is already a member",
        };
        output::note(format_args!("node {node} {what}"));
        if *promote {
            promote_when_caught_up(client, *node, self.wait.within, &resume_command).await?;
        } else {
            catch_up(client, *node, Instant::now() + self.wait.within, &resume_command).await?;
        }
        if member(client, *node).await?.is_some_and(|member| !member.voter && !member.standby) {
            output::note(format_args!("node {node} has caught up; to make it a voter: wharf cluster promote {node}"));
        }
        warn_of_unsafe_configurations(client).await;
        show(client, self.output).await
    }
}

impl Promote {
    pub async fn run(self, client: &Client) -> anyhow::Result<Exit> {
        let promoted = with_retries(client, || client.promote_members(&self.nodes)).await;
        let promoted = promoted.map_err(|error| hint(error, "wharf cluster status"))?;
        report_promotion(&self.nodes, promoted.changed);
        show(client, self.output).await
    }
}

impl Remove {
    pub async fn run(self, client: &Client) -> anyhow::Result<Exit> {
        let names = names(&self.nodes);
        if !self.yes {
            confirm(&format!("Remove {names} from the cluster?"), "--yes")?;
        }
        let removed = with_retries(client, || client.remove_members(&self.nodes, self.force)).await;
        if let Err(error) = removed {
            // The removal may have succeeded. It has if the nodes are no longer members.
            let gone = error.is_unknown() && self.are_gone(client).await;
            if !gone {
                return Err(hint(error, "wharf cluster status"));
            }
        }
        output::note(format_args!("{names} removed; a removed node shuts itself down"));
        output::note(
            "disable its service and take it out of the clients' addresses: without its data, it could form a second cluster",
        );
        show(client, self.output).await
    }

    async fn are_gone(&self, client: &Client) -> bool {
        let Ok(status) = leader_status(client).await else { return false };
        !status.change_under_way && !status.members.iter().any(|member| self.nodes.contains(&member.node))
    }
}

impl Replace {
    pub async fn run(self, client: &Client) -> anyhow::Result<Exit> {
        let Self { node, peer, force, .. } = &self;
        let resume_command = format!("wharf cluster replace {node} --peer {}", output::quoted(peer));
        let added = with_retries(client, || client.add_member(*node, peer, true, *force))
            .await
            .map_err(|e| hint(e, &resume_command))?;
        if !added.changed && added.members.len() == 1 {
            let why = format!("node {node} is the only member of the cluster that answered, so nothing was replaced");
            let failure = match client.status().await.is_ok_and(|status| status.formed_alone) {
                true => {
                    Failure::new(Exit::NotReady, format!("{why}; if it lost its data, it has formed a second cluster"))
                        .next(nodes::SPLIT_REMEDY)
                }
                false => Failure::new(Exit::NotReady, why).next("add other nodes with `wharf cluster add-node`"),
            };
            return Err(failure.into());
        }
        let is_standby = added.members.iter().any(|member| member.node == *node && member.standby);
        let what = match (added.changed, is_standby) {
            (true, true) => "was replaced and is still a standby",
            (true, false) => "was replaced and is now a learner",
            (false, _) => "is already a member",
        };
        output::note(format_args!("node {node} {what}"));
        match is_standby {
            true => catch_up(client, *node, Instant::now() + self.wait.within, &resume_command).await?,
            false => promote_when_caught_up(client, *node, self.wait.within, &resume_command).await?,
        }
        warn_of_unsafe_configurations(client).await;
        show(client, self.output).await
    }
}

impl Priority {
    pub async fn run(self, client: &Client) -> anyhow::Result<Exit> {
        let Self { node, priority, output } = self;
        let members = with_retries(client, || client.set_priority(node, priority)).await;
        let members = members.map_err(|error| hint(error, "wharf cluster status"))?;
        output::note(format_args!("node {node} has priority {priority}"));
        if members.iter().any(|member| member.node == node && !member.voter) {
            output::note("it is not a voter, so it cannot lead until it is promoted");
        }
        output::list(output.output, &members.into_iter().map(Member::from).collect::<Vec<_>>())?;
        Ok(Exit::Ok)
    }
}

impl SafeToStop {
    pub async fn run(self, client: &Client) -> anyhow::Result<Exit> {
        #[derive(Serialize)]
        struct Answer {
            node: u64,
            safe: bool,
            reason: String,
        }
        impl Row for Answer {
            const HEAD: &'static [&'static str] = &["NODE", "SAFE TO STOP", "REASON"];

            fn cells(&self) -> Vec<String> {
                vec![self.node.to_string(), if self.safe { "yes" } else { "no" }.to_owned(), self.reason.clone()]
            }
        }
        let answer = client.safe_to_stop(self.node).await?;
        output::one(self.output.output, &Answer { node: self.node, safe: answer.safe, reason: answer.reason })?;
        Ok(if answer.safe { Exit::Ok } else { Exit::NotReady })
    }
}

impl Snapshot {
    pub async fn run(self, client: &Client) -> anyhow::Result<Exit> {
        #[derive(Serialize)]
        struct Taken {
            node: u64,
            addr: String,
            index: u64,
        }
        impl Row for Taken {
            const HEAD: &'static [&'static str] = &["NODE", "ADDRESS", "INDEX"];

            fn cells(&self) -> Vec<String> {
                vec![self.node.to_string(), self.addr.clone(), self.index.to_string()]
            }
        }
        let members = client.status().await?.members;
        let chosen: Vec<_> = members.into_iter().filter(|m| self.node.is_none_or(|node| m.node == node)).collect();
        if let (Some(node), true) = (self.node, chosen.is_empty()) {
            let failure = Failure::new(Exit::NotFound, format!("node {node} is not a member"));
            return Err(failure.next("wharf cluster status").into());
        }
        let each = chosen.into_iter().map(|member| async move {
            let index = client.take_snapshot(&member.client_addr).await?;
            Ok::<_, Error>(Taken { node: member.node, addr: member.client_addr, index })
        });
        let taken = futures::future::try_join_all(each).await?;
        output::list(self.output.output, &taken)?;
        Ok(Exit::Ok)
    }
}

/// A member, as the leader sees it.
#[derive(Clone, Debug, Serialize)]
struct Member {
    node: u64,
    role: &'static str,
    peer_addr: String,
    client_addr: String,
    admin_addr: String,
    reachable: bool,
    lag: Option<u64>,
    incarnation: String,
    machine_version: u32,
    priority: u32,
}

impl From<client::Member> for Member {
    fn from(member: client::Member) -> Self {
        let role = match (member.leader, member.voter) {
            (true, _) => "leader",
            (false, true) => "voter",
            (false, false) if member.standby => "standby",
            (false, false) => "learner",
        };
        Self {
            node: member.node,
            role,
            peer_addr: member.peer_addr,
            client_addr: member.client_addr,
            admin_addr: member.admin_addr,
            reachable: member.reachable,
            lag: member.lag,
            incarnation: member.incarnation,
            machine_version: member.machine_version,
            priority: member.priority,
        }
    }
}

impl Row for Member {
    const HEAD: &'static [&'static str] =
        &["NODE", "ROLE", "PEER ADDRESS", "CLIENT ADDRESS", "REACHABLE", "LAG", "PRIORITY"];

    fn cells(&self) -> Vec<String> {
        vec![
            self.node.to_string(),
            self.role.to_owned(),
            self.peer_addr.clone(),
            self.client_addr.clone(),
            if self.reachable { "yes" } else { "no" }.to_owned(),
            self.lag.map_or_else(|| "-".to_owned(), |lag| lag.to_string()),
            self.priority.to_string(),
        ]
    }
}

/// Names the members that would form a second cluster after losing their disk.
async fn warn_of_unsafe_configurations(client: &Client) {
    let statuses = nodes::all(client, nodes::SIDE_CHECK_TIMEOUT).await.into_iter().flat_map(|answer| answer.status);
    for alarm in statuses.flat_map(|status| status.alarms).filter(|alarm| alarm.name == "BOOTSTRAP_UNSAFE") {
        output::note(format_args!("warning: {}", alarm.message));
    }
}

/// Prints the members.
async fn show(client: &Client, output: Output) -> anyhow::Result<Exit> {
    let rows: Vec<Member> = leader_status(client).await?.members.into_iter().map(Member::from).collect();
    output::list(output.output, &rows)?;
    Ok(Exit::Ok)
}

/// The leader's status, because only the leader knows the lag of the other members.
async fn leader_status(client: &Client) -> Result<client::NodeStatus, Error> {
    let status = client.status().await?;
    if status.leader == status.node || status.leader_client_addr.is_empty() {
        return Ok(status);
    }
    let from_leader = nodes::one(client, status.leader, &status.leader_client_addr, client.timeout()).await;
    // Leadership may have moved in the meantime. Fall back to the first response.
    Ok(from_leader.unwrap_or(status))
}

async fn member(client: &Client, node: u64) -> Result<Option<client::Member>, Error> {
    Ok(leader_status(client).await?.members.into_iter().find(|member| member.node == node))
}

/// Retries while another membership change is in progress, or the node to replace still seems to be alive.
pub(super) async fn with_retries<T, F>(client: &Client, attempt: impl Fn() -> F) -> Result<T, Error>
where
    F: Future<Output = Result<T, Error>>,
{
    let until = Instant::now() + client.timeout();
    loop {
        match attempt().await {
            Err(error) if Instant::now() < until && ["CHANGE_UNDER_WAY", "NODE_ALIVE"].contains(&error.reason()) => {
                sleep(error.retry_after().unwrap_or(POLL_INTERVAL)).await;
            }
            done => return done,
        }
    }
}

/// Promotes a learner once it has caught up. Waits again if it falls behind before the promotion.
async fn promote_when_caught_up(
    client: &Client,
    node: u64,
    within: Duration,
    resume_command: &str,
) -> anyhow::Result<()> {
    let until = Instant::now() + within;
    loop {
        catch_up(client, node, until, resume_command).await?;
        let nodes = [node];
        match with_retries(client, || client.promote_members(&nodes)).await {
            Ok(promoted) => {
                report_promotion(&[node], promoted.changed);
                return Ok(());
            }
            Err(error)
                if Instant::now() < until && ["LEARNER_BEHIND", "NODE_UNREACHABLE"].contains(&error.reason()) =>
            {
                sleep(error.retry_after().unwrap_or(POLL_INTERVAL)).await;
            }
            Err(error) => return Err(hint(error, resume_command)),
        }
    }
}

/// Waits until the leader reports that the node has caught up.
async fn catch_up(client: &Client, node: u64, until: Instant, resume_command: &str) -> anyhow::Result<()> {
    let bar = output::bar(Some(0), "catching up");
    let outcome = watch_lag(client, node, until, &bar).await;
    bar.finish_and_clear();
    match outcome? {
        true => Ok(()),
        false => {
            let why = format!("node {node} has not caught up yet; it continues in the background");
            Err(Failure::new(Exit::TryAgain, why).next(resume_command).into())
        }
    }
}

async fn watch_lag(client: &Client, node: u64, until: Instant, bar: &ProgressBar) -> Result<bool, Error> {
    let mut reported_at = Instant::now();
    loop {
        let status = leader_status(client).await?;
        let seen = status.members.iter().find(|member| member.node == node);
        let lag = seen.and_then(|member| member.lag).unwrap_or(status.last_log_index);
        bar.set_length(status.last_log_index);
        bar.set_position(status.last_log_index.saturating_sub(lag));
        if seen.is_some_and(|member| member.caught_up()) {
            return Ok(true);
        }
        if Instant::now() >= until {
            return Ok(false);
        }
        // Without a terminal there is no bar.
        if bar.is_hidden() && reported_at.elapsed() >= REPORT_INTERVAL {
            output::note(format_args!("node {node} is still {lag} log entries behind"));
            reported_at = Instant::now();
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn report_promotion(nodes: &[u64], changed: bool) {
    let (is, role) = if nodes.len() == 1 { ("is", "a voter") } else { ("are", "voters") };
    output::note(format_args!("{} {is} {} {role}", names(nodes), if changed { "now" } else { "already" }));
}

/// Adds a suggested command to an error: `next`, unless the error's reason calls for another.
fn hint(error: Error, next: &str) -> anyhow::Error {
    // These have their own suggestions.
    if !error.violations().is_empty() || error.code() == tonic::Code::Unimplemented {
        return error.into();
    }
    let failure = Failure::new(exit::of_client(&error), error.to_string());
    match error.reason() {
        // The message names the command.
        "NODE_EXISTS" => failure.into(),
        "NODE_NOT_FOUND" | "WOULD_LOSE_QUORUM" | "LAST_VOTER" => failure.next("wharf cluster status").into(),
        _ => failure.next(next).into(),
    }
}

fn names(nodes: &[u64]) -> String {
    let numbers: Vec<String> = nodes.iter().map(u64::to_string).collect();
    format!("{} {}", if nodes.len() == 1 { "node" } else { "nodes" }, numbers.join(", "))
}

/// Prompts on a terminal. Without one, fails and names the flag to pass.
fn confirm(question: &str, flag: &str) -> anyhow::Result<()> {
    if !std::io::stdin().is_terminal() {
        let why = format!("{question} Pass {flag} to confirm, because standard input is not a terminal");
        return Err(Failure::new(Exit::Usage, why).into());
    }
    let mut err = std::io::stderr().lock();
    write!(err, "{question} [y/N] ")?;
    err.flush()?;
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer)?;
    if consent::is_yes(&answer) {
        Ok(())
    } else {
        Err(Failure::new(Exit::Failed, "not confirmed; nothing was changed").into())
    }
}
