//! Does what a plan says to real processes, takes it back, and keeps the evidence that it came.
//!
//! Faults overlap: what a node hears follows from all that are there. Each stays until something shows that it came, or
//! nothing will; one that cannot begin, because others are in its way, waits, and is called off in the end.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::Context;
use serde::{Deserialize, Serialize};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};
use wharf_base::types::NodeId;
use wharf_cli::local;

use super::crew::{Crew, node_name};
use super::errands;
use super::links::{self, Inbound, Links};
use super::plan::{Fault, Kind, Plan, Planned};
use crate::history;
use crate::sim::plan::Target;

/// Who leads is looked for so long.
const LEADER_WITHIN: Duration = Duration::from_millis(300);
/// A fault whose time has come waits so long for those that are in its way, and then lasts so long at least.
const WAITS_FOR: Duration = Duration::from_secs(8);
const LASTS_AT_LEAST: Duration = Duration::from_millis(300);
/// One that nothing shows yet when its time is over stays so much longer at most.
const OVERSTAYS: Duration = Duration::from_secs(10);
/// A node whose process ended by itself is started again after this, as a service manager would.
const RESTART_AFTER: Duration = Duration::from_millis(500);
/// What a fault did to a process may be seen so much later than the fault was taken back: a node that cannot go on still ends its
/// log, which takes a second by itself, and several on a machine that has others to serve.
const SEEN_WITHIN: Duration = Duration::from_secs(10);
/// What an operator was told to do is done within this, once all is healed.
const DONE_WITHIN: Duration = Duration::from_secs(60);
/// While waiting for that, nodes are looked after so often.
const LOOK_EVERY: Duration = Duration::from_millis(50);
const COUNTERS: [&str; 3] = ["deaf", "lossy", "torn"];

/// A fault of the plan that was tried.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Tried {
    pub kind: Kind,
    /// Whom it hit, for people.
    pub whom: String,
    /// Microseconds since the Unix epoch, as the history has them.
    pub from_us: u64,
    pub until_us: u64,
    /// What shows that it came. None: it did not, or nothing shows it.
    pub evidence: Option<String>,
    /// Why it never began, though nothing is wrong with that.
    #[serde(default)]
    pub called_off: Option<String>,
}

/// Why a fault cannot begin now: whom it is to hit is gone, or hit already.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct InItsWay(&'static str);

/// What a fault that is there does.
enum Hold {
    Down(Vec<NodeId>),
    Dark(Vec<NodeId>),
    Frozen(NodeId),
    Worker(u64),
    FrozenWorker(u64),
    /// What it leaves of links; what its counter showed before.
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
    /// Somebody does it, or waits until it shows; to this node, if to one.
    Errand(Option<NodeId>, JoinHandle<anyhow::Result<String>>),
}

struct Active {
    until: Instant,
    tried: Tried,
    hold: Hold,
}

/// See the module.
pub struct Faults {
    plan: Plan,
    next: usize,
    /// Those that could not begin yet.
    waiting: Vec<Planned>,
    crew: Crew,
    active: Vec<Active>,
    heard: Links,
    /// Packets that filters took before they were last changed.
    counted: BTreeMap<(NodeId, &'static str), u64>,
    /// Nodes that ended by themselves, and when each is started again.
    restarts: Vec<(Instant, NodeId)>,
    excuses: Excuses,
    tried: Vec<Tried>,
    broken: Vec<String>,
}

impl Faults {
    pub fn new(plan: Plan, crew: Crew) -> Self {
        Self {
            plan,
            next: 0,
            waiting: Vec::new(),
            crew,
            active: Vec::new(),
            heard: Links::new(),
            counted: BTreeMap::new(),
            restarts: Vec::new(),
            excuses: Excuses::default(),
            tried: Vec::new(),
            broken: Vec::new(),
        }
    }

    /// What is there now, for people.
    pub fn there(&self) -> String {
        let names: Vec<String> = self.active.iter().map(|active| active.tried.kind.name()).collect();
        names.join(", ")
    }

    /// Who is left, what was tried, and what nodes did that no fault explains.
    pub fn leave(self) -> (Crew, Vec<Tried>, Vec<String>) {
        (self.crew, self.tried, self.broken)
    }

    /// Ends what is over by now, begins what is due, and starts again what ended by itself. The run began at `began`.
    pub async fn turn(&mut self, began: Instant) -> anyhow::Result<()> {
        let now = Instant::now();
        self.end_over().await?;
        let mut due = std::mem::take(&mut self.waiting);
        while let Some(planned) = self.plan.faults.get(self.next).filter(|planned| began + planned.at <= now) {
            due.push(planned.clone());
            self.next += 1;
        }
        for planned in due {
            let until = (began + planned.until).max(now + LASTS_AT_LEAST);
            let from_us = self.crew.recorder.now_us();
            let tried = |whom| Tried::new(planned.fault.kind, whom, from_us);
            match self.begin(&planned.fault, until + OVERSTAYS).await {
                Ok((whom, hold)) => self.active.push(Active { until, tried: tried(whom), hold }),
                Err(error) => match error.downcast_ref::<InItsWay>() {
                    // Later, perhaps.
                    Some(_) if now < began + planned.at + WAITS_FOR => self.waiting.push(planned),
                    Some(why) => self.tried.push(tried("nobody".into()).call_off(why)),
                    None => self.tried.push(tried(format!("nobody: {error:#}"))),
                },
            }
            self.relink()?;
        }
        self.supervise().await
    }

    /// Ends everything, and waits for what the operator was told to do, and for what did not show yet.
    pub async fn heal(&mut self) -> anyhow::Result<()> {
        let now = Instant::now();
        let late = self.plan.faults.split_off(self.next);
        for planned in std::mem::take(&mut self.waiting).into_iter().chain(late) {
            let tried = Tried::new(planned.fault.kind, "nobody".into(), self.crew.recorder.now_us());
            self.tried.push(tried.call_off(&InItsWay("it could not begin before all was healed")));
        }
        for active in &mut self.active {
            active.until = active.until.min(now);
        }
        self.end_over().await?;
        let deadline = now + DONE_WITHIN;
        // A node may die of a fault in its very last moment, and nobody looks after this.
        while !(self.active.is_empty() && self.restarts.is_empty() && self.excuses.are_over())
            && Instant::now() < deadline
        {
            self.supervise().await?;
            self.end_over().await?;
            sleep(LOOK_EVERY).await;
        }
        for late in self.active.drain(..) {
            if let Hold::Errand(_, errand) = late.hold {
                errand.abort();
                // It holds the nodes until it is gone.
                let _ = errand.await;
            }
            self.broken
                .push(format!("{} was not done within {DONE_WITHIN:?} after all was healed", late.tried.kind.name()));
        }
        Ok(())
    }

    /// Its time has passed, and something shows that it came, or nothing will.
    fn over(&self, active: &Active, now: Instant) -> bool {
        let shown = active.tried.evidence.is_some();
        match &active.hold {
            Hold::Errand(_, errand) => errand.is_finished(),
            _ if now < active.until => false,
            _ if active.until + OVERSTAYS <= now => true,
            // What cannot be asked tells why when it ends.
            Hold::Links { links, counter, before } => {
                self.packets(links, counter).map_or(true, |packets| packets > *before)
            }
            Hold::Memory { node, bytes, before } if !shown => {
                let wanted = self.crew.ground.limit_memory(*node, None, Some(*bytes));
                wanted.map_or(true, |wanted| wanted > *before)
            }
            Hold::SyncsFail(_) => shown,
            _ => true,
        }
    }

    /// Ends what is over by now.
    async fn end_over(&mut self) -> anyhow::Result<()> {
        let now = Instant::now();
        let all = std::mem::take(&mut self.active).into_iter();
        let (over, active): (Vec<_>, Vec<_>) = all.partition(|active| self.over(active, now));
        self.active = active;
        for Active { mut tried, hold, .. } in over {
            if let Hold::FullDisk(node) | Hold::SyncsFail(node) | Hold::Memory { node, .. } = hold {
                self.excuses.add(node, Instant::now());
            }
            match self.end(hold).await {
                Ok(evidence) => tried.evidence = evidence.or(tried.evidence),
                Err(error) if tried.kind == Kind::Damage => {
                    self.broken.push(format!("{} was damaged: {error:#}", tried.whom));
                }
                Err(error) if tried.kind == Kind::Replace => {
                    self.broken.push(format!("{} was not replaced: {error:#}", tried.whom));
                }
                Err(error) => tried.whom += &format!(": {error:#}"),
            }
            tried.until_us = self.crew.recorder.now_us();
            self.tried.push(tried);
        }
        self.relink()
    }

    /// Whom it hits, and what it does from now on. An operator who is refused tries again until then.
    async fn begin(&mut self, fault: &Fault, until: Instant) -> anyhow::Result<(String, Hold)> {
        let crew = &self.crew;
        let count = self.plan.nodes;
        let nodes = || crew.nodes.clone();
        // Those that hit no node in particular.
        match fault.kind {
            Kind::KillAll | Kind::PowerLoss => {
                let up: Vec<NodeId> = running(&*crew.nodes.lock().await, count);
                anyhow::ensure!(!up.is_empty(), InItsWay("no node runs"));
                let dark = fault.kind == Kind::PowerLoss;
                if dark {
                    for node in &up {
                        // An error: it ended by itself.
                        let _ = crew.nodes.lock().await.freeze(*node);
                    }
                    crew.ground.cut_power(&up)?;
                }
                for node in &up {
                    crew.kill(*node).await?;
                }
                return Ok((format!("nodes {up:?}"), if dark { Hold::Dark(up) } else { Hold::Down(up) }));
            }
            Kind::WorkerKill | Kind::WorkerFreeze => {
                return Ok((format!("worker {}", fault.worker), self.hit_worker(fault).await?));
            }
            Kind::Transfer => {
                return Ok(("the leader".into(), errand(None, errands::transfer(crew.client.clone(), nodes(), until))));
            }
            Kind::RollingRestart => {
                let runs = !running(&*crew.nodes.lock().await, count).is_empty();
                anyhow::ensure!(runs, InItsWay("no node runs"));
                let restart = errands::rolling_restart(crew.client.clone(), nodes(), crew.recorder.clone());
                return Ok(("all nodes".into(), errand(None, restart)));
            }
            Kind::Members => {
                let change = errands::come_and_go(crew.client.clone(), nodes(), crew.spare);
                return Ok((node_name(crew.spare), errand(None, change)));
            }
            _ => {}
        }
        let node = self.find(fault.target).await?;
        if let Some(links) = links::shape(fault.kind, count, node, self.second(fault, node), fault.measure) {
            let counter = links::counter(fault.kind);
            let before = self.packets(&links, counter)?;
            return Ok((node_name(node), Hold::Links { links, counter, before }));
        }
        let twice = self.active.iter().any(|active| active.hits(node) && active.tried.kind == fault.kind);
        anyhow::ensure!(!twice, InItsWay("the node suffers it already"));
        let hold = match fault.kind {
            Kind::Kill => {
                crew.kill(node).await?;
                Hold::Down(vec![node])
            }
            Kind::Freeze => {
                crew.nodes.lock().await.freeze(node)?;
                crew.recorder.fault(&node_name(node), history::Fault::Frozen);
                Hold::Frozen(node)
            }
            Kind::FullDisk => {
                crew.ground.fill(node)?;
                Hold::FullDisk(node)
            }
            Kind::SyncsFail => {
                std::fs::write(crew.ground.syncs_fail_file(node), "")?;
                Hold::SyncsFail(node)
            }
            Kind::ClockStep => {
                crew.ground.step_clock(node, fault.measure)?;
                errand(Some(node), errands::see_clock(nodes(), node, fault.measure, until))
            }
            Kind::Memory => {
                let bytes = (fault.measure as u64) << 20;
                // A limit below what this process holds would be refused: it is set for the next one.
                let before = crew.ground.limit_memory(node, None, None)?;
                crew.kill(node).await?;
                crew.start(node).await?;
                let pid = crew.nodes.lock().await.node(node)?.pid();
                crew.ground.limit_memory(node, pid, Some(bytes))?;
                Hold::Memory { node, bytes, before }
            }
            Kind::Damage => {
                anyhow::ensure!(!self.has_lost_data(), InItsWay("a node is damaged already"));
                let work =
                    errands::damage(crew.client.clone(), nodes(), crew.recorder.clone(), node, fault.measure as u64);
                errand(Some(node), work)
            }
            Kind::Replace => {
                anyhow::ensure!(!self.has_lost_data(), InItsWay("a node is being replaced already"));
                errand(Some(node), errands::lose_disk(crew.client.clone(), nodes(), crew.recorder.clone(), node))
            }
            Kind::Certificates => errand(Some(node), errands::renew(crew.client.clone(), nodes(), node, until)),
            Kind::Snapshot => {
                let addr = crew.nodes.lock().await.node(node)?.client_addr.clone();
                errand(Some(node), errands::snapshot(crew.client.clone(), addr, until))
            }
            other => anyhow::bail!("{} is no fault of a node", other.name()),
        };
        Ok((node_name(node), hold))
    }

    /// Only one node at a time may lose what it acknowledged.
    fn has_lost_data(&self) -> bool {
        self.active.iter().any(|active| matches!(active.tried.kind, Kind::Damage | Kind::Replace))
    }

    async fn hit_worker(&mut self, fault: &Fault) -> anyhow::Result<Hold> {
        let hit = |hold: &Hold| matches!(hold, Hold::Worker(one) | Hold::FrozenWorker(one) if *one == fault.worker);
        let twice = self.active.iter().any(|active| hit(&active.hold));
        anyhow::ensure!(!twice, InItsWay("the worker is down or frozen already"));
        let slot = &mut self.crew.workers[fault.worker as usize - 1];
        let worker = slot.as_mut().context("it does not run")?;
        // The run tells of that in its end.
        anyhow::ensure!(worker.wait(Duration::ZERO).await.is_err(), "it ended by itself");
        if fault.kind == Kind::WorkerFreeze {
            worker.freeze()?;
            return Ok(Hold::FrozenWorker(fault.worker));
        }
        worker.kill().await?;
        *slot = None;
        Ok(Hold::Worker(fault.worker))
    }

    /// Takes it back; answers what shows that it came.
    async fn end(&mut self, hold: Hold) -> anyhow::Result<Option<String>> {
        let crew = &mut self.crew;
        Ok(match hold {
            Hold::Down(nodes) => {
                for node in nodes {
                    crew.start(node).await?;
                }
                Some("SIGKILL".into())
            }
            Hold::Dark(nodes) => {
                crew.ground.restore_power(&nodes)?;
                for node in nodes {
                    crew.start(node).await?;
                }
                Some("EXT4_IOC_SHUTDOWN".into())
            }
            Hold::Frozen(node) => {
                // An error: it was killed meanwhile.
                let _ = crew.nodes.lock().await.thaw(node);
                crew.recorder.fault(&node_name(node), history::Fault::Healed);
                Some("SIGSTOP".into())
            }
            Hold::Worker(worker) => {
                crew.recorder.fault(&crew.specs[worker as usize - 1].name, history::Fault::Healed);
                crew.start_worker(worker)?;
                Some("SIGKILL".into())
            }
            Hold::FrozenWorker(worker) => {
                crew.workers[worker as usize - 1].as_ref().context("it does not run")?.thaw()?;
                Some("SIGSTOP".into())
            }
            Hold::Links { links, counter, before } => {
                let packets = self.packets(&links, counter)?.saturating_sub(before);
                (packets > 0).then(|| format!("{packets} packets"))
            }
            Hold::FullDisk(node) => {
                crew.ground.empty(node)?;
                Some("not one block was left".into())
            }
            Hold::SyncsFail(node) => {
                std::fs::remove_file(crew.ground.syncs_fail_file(node))?;
                // What its process did was seen by `supervise`.
                None
            }
            Hold::Memory { node, before, .. } => {
                let wanted = crew.ground.limit_memory(node, None, None)?.saturating_sub(before);
                (wanted > 0).then(|| format!("wanted more {wanted} times"))
            }
            Hold::Errand(_, errand) => Some(errand.await??),
        })
    }

    /// Starts nodes again that ended by themselves, which some faults make them do.
    async fn supervise(&mut self) -> anyhow::Result<()> {
        let now = Instant::now();
        let ended = self.crew.nodes.lock().await.ended();
        let excused = self.excuses.look(ended.iter().map(|(node, ..)| *node), now);
        for (node, status, tail) in ended {
            // It goes for good.
            if node == self.crew.spare && tail.contains("was removed from the cluster") {
                continue;
            }
            // Who damaged it looks after it.
            if self.active.iter().any(|active| active.tried.kind == Kind::Damage && active.hits(node)) {
                continue;
            }
            match self.active.iter_mut().find(|active| active.may_end(node)) {
                Some(active) => active.tried.evidence = Some(format!("its process ended: {status}")),
                None if excused.contains(&node) => {}
                None => self.broken.push(format!("node {node} ended by itself ({status}):\n{tail}")),
            }
            self.crew.recorder.fault(&node_name(node), history::Fault::Killed);
            self.restarts.push((now + RESTART_AFTER, node));
        }
        let (due, later) = std::mem::take(&mut self.restarts).into_iter().partition(|(at, _)| *at <= now);
        self.restarts = later;
        for (_, node) in due {
            let down =
                self.active.iter().any(|active| matches!(&active.hold, Hold::Down(nodes) if nodes.contains(&node)));
            if down {
                continue;
            }
            self.crew.start(node).await?;
            let limit = self.active.iter().find_map(|active| match active.hold {
                Hold::Memory { node: hit, bytes, .. } if hit == node => Some(bytes),
                _ => None,
            });
            if limit.is_some() {
                let pid = self.crew.nodes.lock().await.node(node)?.pid();
                self.crew.ground.limit_memory(node, pid, limit)?;
            }
        }
        Ok(())
    }

    async fn find(&self, target: Target) -> anyhow::Result<NodeId> {
        let nodes = self.crew.nodes.lock().await;
        let first = || running(&nodes, self.plan.nodes).first().copied().context(InItsWay("no node runs"));
        match target {
            Target::Leader => match nodes.leader(LEADER_WITHIN).await {
                Ok(leader) if leader <= self.plan.nodes && nodes.node(leader)?.runs() => Ok(leader),
                _ => first(),
            },
            Target::Node(node) if nodes.node(node)?.runs() => Ok(node),
            Target::Node(_) => first(),
        }
    }

    /// Another node than `node`: the fault's, or the next.
    fn second(&self, fault: &Fault, node: NodeId) -> NodeId {
        match fault.other {
            Target::Node(other) if other != node => other,
            _ => node % self.plan.nodes + 1,
        }
    }

    /// What the counter showed so far, of all whom these links touch.
    fn packets(&self, links: &Links, counter: &'static str) -> anyhow::Result<u64> {
        let of = |node: &NodeId| {
            let earlier = self.counted.get(&(*node, counter)).copied().unwrap_or_default();
            Ok(earlier + self.crew.ground.filtered(*node, counter)?)
        };
        links.keys().map(of).sum()
    }

    /// Brings what every node hears to what the faults that are there leave.
    fn relink(&mut self) -> anyhow::Result<()> {
        let mut wanted = Links::new();
        for active in &self.active {
            if let Hold::Links { links, .. } = &active.hold {
                wanted = links::both(wanted, links);
            }
        }
        let known: BTreeSet<NodeId> = self.heard.keys().chain(wanted.keys()).copied().collect();
        for node in known {
            let was: Inbound = self.heard.get(&node).cloned().unwrap_or_default();
            let is: Inbound = wanted.get(&node).cloned().unwrap_or_default();
            if was != is {
                for counter in COUNTERS {
                    *self.counted.entry((node, counter)).or_default() += self.crew.ground.filtered(node, counter)?;
                }
                self.crew.ground.filter(node, &is)?;
                self.heard.insert(node, is);
            }
        }
        Ok(())
    }
}

/// Until when faults that are over may explain the end of a node's process.
#[derive(Default)]
struct Excuses(BTreeMap<NodeId, Instant>);

impl Excuses {
    /// A fault that may end the node's process is over.
    fn add(&mut self, node: NodeId, now: Instant) {
        self.0.insert(node, now + SEEN_WITHIN);
    }

    /// Which of the nodes that ended since the last look are excused. However long ago that was: they may have ended in time.
    fn look(&mut self, ended: impl Iterator<Item = NodeId>, now: Instant) -> BTreeSet<NodeId> {
        let excused = ended.filter(|node| self.0.contains_key(node)).collect();
        self.0.retain(|_, until| now <= *until);
        excused
    }

    /// Whatever those faults did was looked at.
    fn are_over(&self) -> bool {
        self.0.is_empty()
    }
}

impl Tried {
    fn new(kind: Kind, whom: String, from_us: u64) -> Self {
        Self { kind, whom, from_us, until_us: from_us, evidence: None, called_off: None }
    }

    fn call_off(self, why: &InItsWay) -> Self {
        Self { called_off: Some(why.to_string()), ..self }
    }
}

impl Active {
    /// That it hits this very node.
    fn hits(&self, node: NodeId) -> bool {
        match &self.hold {
            Hold::Down(nodes) | Hold::Dark(nodes) => nodes.contains(&node),
            Hold::Frozen(hit) | Hold::FullDisk(hit) | Hold::SyncsFail(hit) => *hit == node,
            Hold::Memory { node: hit, .. } | Hold::Errand(Some(hit), _) => *hit == node,
            _ => false,
        }
    }

    /// That it may make this node's process end.
    fn may_end(&self, node: NodeId) -> bool {
        matches!(self.hold, Hold::FullDisk(_) | Hold::SyncsFail(_) | Hold::Memory { .. }) && self.hits(node)
    }
}

fn running(nodes: &local::Cluster, count: u64) -> Vec<NodeId> {
    nodes.nodes().iter().filter(|node| node.id <= count && node.runs()).map(|node| node.id).collect()
}

fn errand(node: Option<NodeId>, what: impl Future<Output = anyhow::Result<String>> + Send + 'static) -> Hold {
    Hold::Errand(node, tokio::spawn(what))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `--nodes 5 --for 120s --seed 2805013579`: the run looked late after a node whose memory had been limited, and called its
    /// end unexplained.
    #[test]
    fn a_late_look_excuses_what_ended_in_time() {
        let (mut excuses, over) = (Excuses::default(), Instant::now());
        excuses.add(1, over);
        let late = over + SEEN_WITHIN * 2;
        assert_eq!(excuses.look([1, 2].into_iter(), late), BTreeSet::from([1]));
        assert!(excuses.look([1].into_iter(), late).is_empty(), "what ends later has another cause");
    }

    /// `--for 30s --seed 3586155299`: a node was killed for its memory just as all was healed, and never started again.
    #[test]
    fn healing_looks_on_for_as_long_as_a_node_may_end() {
        let (mut excuses, over) = (Excuses::default(), Instant::now());
        excuses.add(1, over);
        excuses.look([].into_iter(), over);
        assert!(!excuses.are_over(), "it may be dying");
        excuses.look([].into_iter(), over + SEEN_WITHIN * 2);
        assert!(excuses.are_over());
    }
}
