//! Injects a plan's faults into real processes, removes them again, and records evidence that they took effect.
//!
//! Faults overlap, and a node's packet filter combines all active ones. A fault is extended for a while if it has no evidence
//! yet. One that other faults prevent from starting waits, and is cancelled in the end.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::Context;
use serde::{Deserialize, Serialize};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};
use wharf_base::types::NodeId;
use wharf_cli::local;

use super::links::{self, Inbound, Links};
use super::operations;
use super::plan::{Fault, Kind, Plan, Planned};
use super::system::{System, node_name};
use crate::history;
use crate::sim::plan::Target;

const LEADER_WITHIN: Duration = Duration::from_millis(300);
/// How long a blocked fault waits, and its minimum duration once it starts.
const WAITS_FOR: Duration = Duration::from_secs(8);
const LASTS_AT_LEAST: Duration = Duration::from_millis(300);
/// The longest extension of a fault that has no evidence yet.
const MAX_EXTENSION: Duration = Duration::from_secs(10);
/// A node that exited by itself is restarted after this time, as a service manager would do.
const RESTART_AFTER: Duration = Duration::from_millis(500);
/// A node can exit this long after the fault that caused it. It still closes its log, which takes a second, or several on a busy
/// machine.
const EXITS_WITHIN: Duration = Duration::from_secs(10);
/// The operator's actions must finish this long after healing.
const DONE_WITHIN: Duration = Duration::from_secs(60);
const POLL_EVERY: Duration = Duration::from_millis(50);
const COUNTERS: [&str; 3] = ["deaf", "lossy", "torn"];

/// The record of an attempt to inject a fault.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct FaultRecord {
    pub kind: Kind,
    /// A description of its target.
    pub whom: String,
    /// Microseconds since the Unix epoch, as in the history.
    pub from_us: u64,
    pub until_us: u64,
    /// Evidence that it took effect, if there is any.
    pub evidence: Option<String>,
    /// Why it was cancelled before it began. That is not a failure.
    #[serde(default)]
    pub called_off: Option<String>,
}

/// Why a fault cannot begin now: its target is down or already affected.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Blocked(&'static str);

/// What an active fault does, and so what must be undone at its end.
enum Effect {
    Down(Vec<NodeId>),
    Off(Vec<NodeId>),
    Frozen(NodeId),
    Worker(u64),
    FrozenWorker(u64),
    /// The filters that it adds, and the initial value of their packet counter.
    Links {
        links: Links,
        counter: &'static str,
        before: u64,
    },
    FullDisk(NodeId),
    SyncsFail(NodeId),
    Memory {
        node: NodeId,
        bytes: u64,
        before: u64,
    },
    /// A task that performs an action or waits for evidence, with its target node if it has one.
    Task(Option<NodeId>, JoinHandle<anyhow::Result<String>>),
}

struct Active {
    until: Instant,
    tried: FaultRecord,
    effect: Effect,
}

/// The progress of a plan's faults.
pub struct Faults {
    plan: Plan,
    next: usize,
    /// Faults that could not begin yet.
    waiting: Vec<Planned>,
    system: System,
    active: Vec<Active>,
    filters: Links,
    /// Packet counts from before each filter was last replaced.
    counted: BTreeMap<(NodeId, &'static str), u64>,
    /// Nodes that exited by themselves, with the time of their restart.
    restarts: Vec<(Instant, NodeId)>,
    grace: GracePeriods,
    tried: Vec<FaultRecord>,
    broken: Vec<String>,
}

impl Faults {
    pub fn new(plan: Plan, system: System) -> Self {
        Self {
            plan,
            next: 0,
            waiting: Vec::new(),
            system,
            active: Vec::new(),
            filters: Links::new(),
            counted: BTreeMap::new(),
            restarts: Vec::new(),
            grace: GracePeriods::default(),
            tried: Vec::new(),
            broken: Vec::new(),
        }
    }

    /// The names of the active faults, for the progress bar.
    pub fn active(&self) -> String {
        let names: Vec<String> = self.active.iter().map(|active| active.tried.kind.name()).collect();
        names.join(", ")
    }

    /// Whether every planned fault has begun or has been cancelled.
    pub fn have_all_begun(&self) -> bool {
        self.next == self.plan.faults.len() && self.waiting.is_empty()
    }

    /// Returns the system, the record of each fault, and the failures that no fault explains.
    pub fn finish(self) -> (System, Vec<FaultRecord>, Vec<String>) {
        (self.system, self.tried, self.broken)
    }

    /// Ends the faults that are over, begins those that are due, and restarts exited nodes. `began` is the run's start.
    pub async fn advance(&mut self, began: Instant) -> anyhow::Result<()> {
        let now = Instant::now();
        self.end_over().await?;
        let mut due = std::mem::take(&mut self.waiting);
        while let Some(planned) = self.plan.faults.get(self.next).filter(|planned| began + planned.at <= now) {
            due.push(planned.clone());
            self.next += 1;
        }
        for planned in due {
            let until = (began + planned.until).max(now + LASTS_AT_LEAST);
            let from_us = self.system.recorder.now_us();
            let tried = |whom| FaultRecord::new(planned.fault.kind, whom, from_us);
            match self.begin(&planned.fault, until + MAX_EXTENSION).await {
                Ok((whom, effect)) => self.active.push(Active { until, tried: tried(whom), effect }),
                Err(error) => match error.downcast_ref::<Blocked>() {
                    // Try again later.
                    Some(_) if now < began + planned.at + WAITS_FOR => self.waiting.push(planned),
                    Some(why) => self.tried.push(tried("no target".into()).cancel(why)),
                    None => self.tried.push(tried(format!("no target: {error:#}"))),
                },
            }
            self.relink()?;
        }
        self.supervise().await
    }

    /// Ends all faults, and waits for the operator's actions and for outstanding evidence.
    pub async fn heal(&mut self) -> anyhow::Result<()> {
        let now = Instant::now();
        let late = self.plan.faults.split_off(self.next);
        for planned in std::mem::take(&mut self.waiting).into_iter().chain(late) {
            let tried = FaultRecord::new(planned.fault.kind, "no target".into(), self.system.recorder.now_us());
            self.tried.push(tried.cancel(&Blocked("it could not begin before healing")));
        }
        for active in &mut self.active {
            active.until = active.until.min(now);
        }
        self.end_over().await?;
        let deadline = now + DONE_WITHIN;
        // A fault can kill a node at its very end, and no later code would restart it.
        while !(self.active.is_empty() && self.restarts.is_empty() && self.grace.are_over())
            && Instant::now() < deadline
        {
            self.supervise().await?;
            self.end_over().await?;
            sleep(POLL_EVERY).await;
        }
        for late in self.active.drain(..) {
            if let Effect::Task(_, task) = late.effect {
                task.abort();
                // The task holds a reference to the nodes until it ends.
                let _ = task.await;
            }
            self.broken.push(format!("{} did not finish within {DONE_WITHIN:?} after healing", late.tried.kind.name()));
        }
        Ok(())
    }

    /// Whether the fault's time has passed, and it has evidence or cannot get any.
    fn is_over(&self, active: &Active, now: Instant) -> bool {
        let has_evidence = active.tried.evidence.is_some();
        match &active.effect {
            Effect::Task(_, task) => task.is_finished(),
            _ if now < active.until => false,
            _ if active.until + MAX_EXTENSION <= now => true,
            // If the counter cannot be read, ending the fault reports the error.
            Effect::Links { links, counter, before } => {
                self.packets(links, counter).map_or(true, |packets| packets > *before)
            }
            Effect::Memory { node, bytes, before } if !has_evidence => {
                let wanted = self.system.sandbox.limit_memory(*node, None, Some(*bytes));
                wanted.map_or(true, |wanted| wanted > *before)
            }
            Effect::SyncsFail(_) => has_evidence,
            _ => true,
        }
    }

    async fn end_over(&mut self) -> anyhow::Result<()> {
        let now = Instant::now();
        let all = std::mem::take(&mut self.active).into_iter();
        let (over, active): (Vec<_>, Vec<_>) = all.partition(|active| self.is_over(active, now));
        self.active = active;
        for Active { mut tried, effect, .. } in over {
            if let Effect::FullDisk(node) | Effect::SyncsFail(node) | Effect::Memory { node, .. } = effect {
                self.grace.add(node, Instant::now());
            }
            match self.end(effect).await {
                Ok(evidence) => tried.evidence = evidence.or(tried.evidence),
                Err(error) if tried.kind == Kind::Damage => {
                    self.broken.push(format!("{} was damaged: {error:#}", tried.whom));
                }
                Err(error) if tried.kind == Kind::Replace => {
                    self.broken.push(format!("{} was not replaced: {error:#}", tried.whom));
                }
                Err(error) => tried.whom += &format!(": {error:#}"),
            }
            tried.until_us = self.system.recorder.now_us();
            self.tried.push(tried);
        }
        self.relink()
    }

    /// Starts a fault, and returns its target's name and its effect. Operator actions are retried until `until`.
    async fn begin(&mut self, fault: &Fault, until: Instant) -> anyhow::Result<(String, Effect)> {
        let system = &self.system;
        let count = self.plan.nodes;
        let nodes = || system.nodes.clone();
        // Faults without a single target node.
        match fault.kind {
            Kind::KillAll | Kind::PowerLoss => {
                let up: Vec<NodeId> = running(&*system.nodes.lock().await, count);
                anyhow::ensure!(!up.is_empty(), Blocked("no node runs"));
                let power_loss = fault.kind == Kind::PowerLoss;
                if power_loss {
                    for node in &up {
                        // Fails only if the node has already exited.
                        let _ = system.nodes.lock().await.freeze(*node);
                    }
                    system.sandbox.cut_power(&up)?;
                }
                for node in &up {
                    system.kill(*node).await?;
                }
                return Ok((format!("nodes {up:?}"), if power_loss { Effect::Off(up) } else { Effect::Down(up) }));
            }
            Kind::WorkerKill | Kind::WorkerFreeze => {
                return Ok((format!("worker {}", fault.worker), self.hit_worker(fault).await?));
            }
            Kind::Transfer => {
                return Ok((
                    "the leader".into(),
                    task(None, operations::transfer(system.client.clone(), nodes(), until)),
                ));
            }
            Kind::RollingRestart => {
                let runs = !running(&*system.nodes.lock().await, count).is_empty();
                anyhow::ensure!(runs, Blocked("no node runs"));
                let restart = operations::rolling_restart(system.client.clone(), nodes(), system.recorder.clone());
                return Ok(("all nodes".into(), task(None, restart)));
            }
            Kind::Members => {
                let change = operations::add_and_remove(system.client.clone(), nodes(), system.spare);
                return Ok((node_name(system.spare), task(None, change)));
            }
            _ => {}
        }
        let node = self.find(fault.target).await?;
        if let Some(links) = links::shape(fault.kind, count, node, self.second(fault, node), fault.measure) {
            let counter = links::counter(fault.kind);
            let before = self.packets(&links, counter)?;
            return Ok((node_name(node), Effect::Links { links, counter, before }));
        }
        let twice = self.active.iter().any(|active| active.hits(node) && active.tried.kind == fault.kind);
        anyhow::ensure!(!twice, Blocked("the node already has this fault"));
        let effect = match fault.kind {
            Kind::Kill => {
                system.kill(node).await?;
                Effect::Down(vec![node])
            }
            Kind::Freeze => {
                system.nodes.lock().await.freeze(node)?;
                system.recorder.fault(&node_name(node), history::Fault::Frozen);
                Effect::Frozen(node)
            }
            Kind::FullDisk => {
                system.sandbox.fill(node)?;
                Effect::FullDisk(node)
            }
            Kind::SyncsFail => {
                std::fs::write(system.sandbox.syncs_fail_file(node), "")?;
                Effect::SyncsFail(node)
            }
            Kind::ClockStep => {
                system.sandbox.step_clock(node, fault.measure)?;
                task(Some(node), operations::wait_for_clock(nodes(), node, fault.measure, until))
            }
            Kind::Memory => {
                let bytes = (fault.measure as u64) << 20;
                // A limit below the process's current usage would be rejected, so it is applied after a restart.
                let before = system.sandbox.limit_memory(node, None, None)?;
                system.kill(node).await?;
                system.start(node).await?;
                let pid = system.nodes.lock().await.node(node)?.pid();
                system.sandbox.limit_memory(node, pid, Some(bytes))?;
                Effect::Memory { node, bytes, before }
            }
            Kind::Damage => {
                anyhow::ensure!(!self.has_lost_data(), Blocked("a node is already damaged"));
                let work = operations::damage(
                    system.client.clone(),
                    nodes(),
                    system.recorder.clone(),
                    node,
                    fault.measure as u64,
                );
                task(Some(node), work)
            }
            Kind::Replace => {
                anyhow::ensure!(!self.has_lost_data(), Blocked("a node is being replaced already"));
                task(Some(node), operations::lose_disk(system.client.clone(), nodes(), system.recorder.clone(), node))
            }
            Kind::Certificates => task(Some(node), operations::renew(system.client.clone(), nodes(), node, until)),
            Kind::Snapshot => {
                let addr = system.nodes.lock().await.node(node)?.client_addr.clone();
                task(Some(node), operations::snapshot(system.client.clone(), addr, until))
            }
            other => anyhow::bail!("{} is not a node fault", other.name()),
        };
        Ok((node_name(node), effect))
    }

    /// Only one node at a time may lose what it acknowledged.
    fn has_lost_data(&self) -> bool {
        self.active.iter().any(|active| matches!(active.tried.kind, Kind::Damage | Kind::Replace))
    }

    async fn hit_worker(&mut self, fault: &Fault) -> anyhow::Result<Effect> {
        let hit =
            |effect: &Effect| matches!(effect, Effect::Worker(one) | Effect::FrozenWorker(one) if *one == fault.worker);
        let twice = self.active.iter().any(|active| hit(&active.effect));
        anyhow::ensure!(!twice, Blocked("the worker is down or frozen already"));
        let slot = &mut self.system.workers[fault.worker as usize - 1];
        let worker = slot.as_mut().context("it does not run")?;
        // The run reports that at its end.
        anyhow::ensure!(worker.wait(Duration::ZERO).await.is_err(), "it exited unexpectedly");
        if fault.kind == Kind::WorkerFreeze {
            worker.freeze()?;
            return Ok(Effect::FrozenWorker(fault.worker));
        }
        worker.kill().await?;
        *slot = None;
        Ok(Effect::Worker(fault.worker))
    }

    /// Undoes a fault, and returns the evidence that it took effect.
    async fn end(&mut self, effect: Effect) -> anyhow::Result<Option<String>> {
        let system = &mut self.system;
        Ok(match effect {
            Effect::Down(nodes) => {
                for node in nodes {
                    system.start(node).await?;
                }
                Some("SIGKILL".into())
            }
            Effect::Off(nodes) => {
                system.sandbox.restore_power(&nodes)?;
                for node in nodes {
                    system.start(node).await?;
                }
                Some("EXT4_IOC_SHUTDOWN".into())
            }
            Effect::Frozen(node) => {
                // Fails only if the node was killed in the meantime.
                let _ = system.nodes.lock().await.thaw(node);
                system.recorder.fault(&node_name(node), history::Fault::Healed);
                Some("SIGSTOP".into())
            }
            Effect::Worker(worker) => {
                system.recorder.fault(&system.specs[worker as usize - 1].name, history::Fault::Healed);
                system.start_worker(worker)?;
                Some("SIGKILL".into())
            }
            Effect::FrozenWorker(worker) => {
                system.workers[worker as usize - 1].as_ref().context("it does not run")?.thaw()?;
                Some("SIGSTOP".into())
            }
            Effect::Links { links, counter, before } => {
                let packets = self.packets(&links, counter)?.saturating_sub(before);
                (packets > 0).then(|| format!("{packets} packets"))
            }
            Effect::FullDisk(node) => {
                system.sandbox.empty(node)?;
                Some("no block could be allocated".into())
            }
            Effect::SyncsFail(node) => {
                std::fs::remove_file(system.sandbox.syncs_fail_file(node))?;
                // The evidence is the node's exit, which `supervise` records.
                None
            }
            Effect::Memory { node, before, .. } => {
                let wanted = system.sandbox.limit_memory(node, None, None)?.saturating_sub(before);
                (wanted > 0).then(|| format!("reached the limit {wanted} times"))
            }
            Effect::Task(_, task) => Some(task.await??),
        })
    }

    /// Restarts nodes that exited by themselves, as some faults make them do.
    async fn supervise(&mut self) -> anyhow::Result<()> {
        let now = Instant::now();
        let ended = self.system.nodes.lock().await.ended();
        let explained = self.grace.poll(ended.iter().map(|(node, ..)| *node), now);
        for (node, status, tail) in ended {
            // The extra node is not restarted after its removal.
            if node == self.system.spare && tail.contains("was removed from the cluster") {
                continue;
            }
            // The damage task handles this node's exit.
            if self.active.iter().any(|active| active.tried.kind == Kind::Damage && active.hits(node)) {
                continue;
            }
            match self.active.iter_mut().find(|active| active.may_end(node)) {
                Some(active) => active.tried.evidence = Some(format!("its process ended: {status}")),
                None if explained.contains(&node) => {}
                None => self.broken.push(format!("node {node} exited unexpectedly ({status}):\n{tail}")),
            }
            self.system.recorder.fault(&node_name(node), history::Fault::Killed);
            self.restarts.push((now + RESTART_AFTER, node));
        }
        let (due, later) = std::mem::take(&mut self.restarts).into_iter().partition(|(at, _)| *at <= now);
        self.restarts = later;
        for (_, node) in due {
            let down =
                self.active.iter().any(|active| matches!(&active.effect, Effect::Down(nodes) if nodes.contains(&node)));
            if down {
                continue;
            }
            self.system.start(node).await?;
            let limit = self.active.iter().find_map(|active| match active.effect {
                Effect::Memory { node: hit, bytes, .. } if hit == node => Some(bytes),
                _ => None,
            });
            if limit.is_some() {
                let pid = self.system.nodes.lock().await.node(node)?.pid();
                self.system.sandbox.limit_memory(node, pid, limit)?;
            }
        }
        Ok(())
    }

    async fn find(&self, target: Target) -> anyhow::Result<NodeId> {
        let nodes = self.system.nodes.lock().await;
        let first = || running(&nodes, self.plan.nodes).first().copied().context(Blocked("no node runs"));
        match target {
            Target::Leader => match nodes.leader(LEADER_WITHIN).await {
                Ok(leader) if leader <= self.plan.nodes && nodes.node(leader)?.runs() => Ok(leader),
                _ => first(),
            },
            Target::Node(node) if nodes.node(node)?.runs() => Ok(node),
            Target::Node(_) => first(),
        }
    }

    /// A node other than `node`: the fault's second target, or else the next node.
    fn second(&self, fault: &Fault, node: NodeId) -> NodeId {
        match fault.other {
            Target::Node(other) if other != node => other,
            _ => node % self.plan.nodes + 1,
        }
    }

    /// The sum of this packet counter over the nodes in `links`.
    fn packets(&self, links: &Links, counter: &'static str) -> anyhow::Result<u64> {
        let of = |node: &NodeId| {
            let earlier = self.counted.get(&(*node, counter)).copied().unwrap_or_default();
            Ok(earlier + self.system.sandbox.filtered(*node, counter)?)
        };
        links.keys().map(of).sum()
    }

    /// Updates each node's packet filter to match the active faults.
    fn relink(&mut self) -> anyhow::Result<()> {
        let mut wanted = Links::new();
        for active in &self.active {
            if let Effect::Links { links, .. } = &active.effect {
                wanted = links::both(wanted, links);
            }
        }
        let known: BTreeSet<NodeId> = self.filters.keys().chain(wanted.keys()).copied().collect();
        for node in known {
            let was: Inbound = self.filters.get(&node).cloned().unwrap_or_default();
            let is: Inbound = wanted.get(&node).cloned().unwrap_or_default();
            if was != is {
                for counter in COUNTERS {
                    *self.counted.entry((node, counter)).or_default() += self.system.sandbox.filtered(node, counter)?;
                }
                self.system.sandbox.filter(node, &is)?;
                self.filters.insert(node, is);
            }
        }
        Ok(())
    }
}

/// For each node, the time until which a finished fault can still explain its exit.
#[derive(Default)]
struct GracePeriods(BTreeMap<NodeId, Instant>);

impl GracePeriods {
    /// Notes the end of a fault that can make the node exit.
    fn add(&mut self, node: NodeId, now: Instant) {
        self.0.insert(node, now + EXITS_WITHIN);
    }

    /// Returns the exits since the last poll that are explained. Periods expire only afterwards, because a late poll may find an
    /// exit that happened in time.
    fn poll(&mut self, ended: impl Iterator<Item = NodeId>, now: Instant) -> BTreeSet<NodeId> {
        let explained = ended.filter(|node| self.0.contains_key(node)).collect();
        self.0.retain(|_, until| now <= *until);
        explained
    }

    /// Whether every period has expired and been polled.
    fn are_over(&self) -> bool {
        self.0.is_empty()
    }
}

impl FaultRecord {
    fn new(kind: Kind, whom: String, from_us: u64) -> Self {
        Self { kind, whom, from_us, until_us: from_us, evidence: None, called_off: None }
    }

    fn cancel(self, why: &Blocked) -> Self {
        Self { called_off: Some(why.to_string()), ..self }
    }
}

impl Active {
    fn hits(&self, node: NodeId) -> bool {
        match &self.effect {
            Effect::Down(nodes) | Effect::Off(nodes) => nodes.contains(&node),
            Effect::Frozen(hit) | Effect::FullDisk(hit) | Effect::SyncsFail(hit) => *hit == node,
            Effect::Memory { node: hit, .. } | Effect::Task(Some(hit), _) => *hit == node,
            _ => false,
        }
    }

    /// Whether it can make this node exit.
    fn may_end(&self, node: NodeId) -> bool {
        matches!(self.effect, Effect::FullDisk(_) | Effect::SyncsFail(_) | Effect::Memory { .. }) && self.hits(node)
    }
}

fn running(nodes: &local::Cluster, count: u64) -> Vec<NodeId> {
    nodes.nodes().iter().filter(|node| node.id <= count && node.runs()).map(|node| node.id).collect()
}

fn task(node: Option<NodeId>, what: impl Future<Output = anyhow::Result<String>> + Send + 'static) -> Effect {
    Effect::Task(node, tokio::spawn(what))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_poll_still_explains_an_exit() {
        let (mut grace, over) = (GracePeriods::default(), Instant::now());
        grace.add(1, over);
        let late = over + EXITS_WITHIN * 2;
        assert_eq!(grace.poll([1, 2].into_iter(), late), BTreeSet::from([1]));
        assert!(grace.poll([1].into_iter(), late).is_empty(), "a later exit has another cause");
    }

    /// A node that runs out of memory just as its fault ends must still be restarted.
    #[test]
    fn healing_waits_while_a_node_may_still_exit() {
        let (mut grace, over) = (GracePeriods::default(), Instant::now());
        grace.add(1, over);
        grace.poll([].into_iter(), over);
        assert!(!grace.are_over(), "the node may still exit");
        grace.poll([].into_iter(), over + EXITS_WITHIN * 2);
        assert!(grace.are_over());
    }
}
