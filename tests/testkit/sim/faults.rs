//! Injects a plan's faults into a simulation, and removes them again.
//!
//! Faults overlap, and a link has the worst state that any active fault gives it. A fault stays until there is evidence that it
//! took effect. One that cannot begin, because no node is running, waits. Faults without effect are reported.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::mpsc;
use wharf_storage::disk::{self, Crash};

use super::links::{Link, Links, Pair, between, both};
use super::plan::{Fault, Plan, Planned, Power, Target};
use super::simulator::{Simulator, host};
use crate::history::{self, Recorder};
use crate::report::Landed;
use crate::rng::mix;

/// The minimum duration of a fault that started late.
const LASTS_AT_LEAST: Duration = Duration::from_millis(300);

/// A command for the operator, a simulated host that calls the cluster.
#[derive(Clone, Copy, Debug)]
pub enum Order {
    /// Transfers leadership to this node, or else to any other.
    Transfer {
        to: u64,
    },
    /// Takes a snapshot on this node, or else on the next that can.
    Snapshot {
        node: u64,
    },
    /// Replaces a member with the wiped node that has the same number.
    Replace {
        node: u64,
    },
    Remove {
        node: u64,
    },
    /// Adds a node that is not a member, and promotes it.
    Add {
        node: u64,
    },
}

/// The planned faults that wait while an incident could not be survived together with them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Postponed {
    /// Faults that stop a node or keep it from writing files.
    Crashes,
    /// Those, and all that disturb nodes, their links or the leadership.
    NodeFaults,
}

impl Postponed {
    fn includes(self, fault: &Fault) -> bool {
        use Fault::*;
        match fault {
            Crash { .. } | CrashAll { .. } | DiskFails { .. } | FullDisk { .. } | Wipe { .. } => true,
            ClockStep { .. } | Snapshot { .. } | WorkerCrash { .. } | WorkerCut { .. } | WorkerFreeze { .. } => false,
            _ => self == Self::NodeFaults,
        }
    }
}

/// Set once an order is carried out.
pub type Done = Arc<AtomicBool>;

/// A fault that is in progress.
struct Active {
    position: usize,
    from: Duration,
    until: Duration,
    effect: Effect,
    evidence: Evidence,
}

/// What an active fault does, and so what must be undone at its end.
enum Effect {
    /// Nodes that are down.
    Down(Vec<u64>),
    Wiped(u64),
    Worker(String),
    /// These links drop everything.
    Cut {
        links: Links,
        worker: Option<String>,
    },
    /// These links reset connections.
    Reset(Links),
    Frozen {
        name: String,
        worker: bool,
    },
    Delay(String, Duration),
    Loss {
        node: u64,
        chance: f64,
    },
    SlowDisk(u64, Duration),
    /// All disks but this node's.
    SlowMajority(u64, Duration),
    FullDisk(u64),
    /// After each start, the disk fails after this many operations. The next count is the last element.
    DiskFails {
        node: u64,
        operations: Vec<u64>,
        power: Power,
    },
    /// There is nothing to undo.
    Nothing,
}

/// How to tell that a fault took effect.
enum Evidence {
    /// Already observed: for example, a running process was stopped, or a node exited after a disk failure.
    Seen,
    /// The count of blocked messages on these links exceeds this initial value.
    Blocked(Links, u64),
    /// The operation count of the node's disk exceeds this initial value.
    DiskUsed(u64, u64),
    /// The node reports a full disk.
    ReportsFull(u64),
    /// The disk has not failed yet.
    DiskFails,
    Ordered(Done),
    /// The target left the cluster as planned, or got a new disk, so there can be no evidence.
    Cancelled,
}

impl Evidence {
    fn blocked(links: Links, sim: &Simulator) -> Self {
        let before = sim.blocked(&links);
        Self::Blocked(links, before)
    }

    fn is_met(&self, sim: &Simulator) -> bool {
        match self {
            Evidence::Seen | Evidence::Cancelled => true,
            Evidence::Blocked(links, before) => sim.blocked(links) > *before,
            Evidence::DiskUsed(node, before) => sim.disks()[node].operations() > *before,
            Evidence::ReportsFull(node) => sim.reports_full(*node),
            Evidence::DiskFails => false,
            Evidence::Ordered(done) => done.load(Ordering::Relaxed),
        }
    }
}

/// The progress of a plan's faults.
pub struct Faults {
    plan: Plan,
    next: usize,
    /// Plan positions of the faults that could not begin yet.
    waiting: Vec<usize>,
    postponed: Option<Postponed>,
    /// Positions of the faults that were postponed. They are not missed if the run ends before they begin.
    were_postponed: BTreeSet<usize>,
    active: Vec<Active>,
    links: BTreeMap<Pair, [Link; 2]>,
    orders: mpsc::Sender<(Order, Done)>,
    landed: Vec<Landed>,
    missed: Vec<String>,
}

impl Faults {
    pub fn new(plan: Plan, orders: mpsc::Sender<(Order, Done)>) -> Self {
        Self {
            plan,
            next: 0,
            waiting: Vec::new(),
            postponed: None,
            were_postponed: BTreeSet::new(),
            active: Vec::new(),
            links: BTreeMap::new(),
            orders,
            landed: Vec::new(),
            missed: Vec::new(),
        }
    }

    /// Ends the faults that are over, and begins those that are due.
    pub fn advance(&mut self, sim: &mut Simulator, recorder: &Recorder) {
        let now = sim.elapsed();
        let over = |active: &Active| active.until <= now && active.evidence.is_met(sim);
        let (over, active): (Vec<_>, Vec<_>) = std::mem::take(&mut self.active).into_iter().partition(over);
        self.active = active;
        let mut changed = !over.is_empty();
        for active in over {
            self.end(active, sim, recorder);
        }
        let mut due = std::mem::take(&mut self.waiting);
        while self.plan.faults.get(self.next).is_some_and(|planned| planned.at <= now) {
            due.push(self.next);
            self.next += 1;
        }
        for position in due {
            let planned = self.plan.faults[position].clone();
            if self.postponed.is_some_and(|which| which.includes(&planned.fault)) {
                self.were_postponed.insert(position);
                self.waiting.push(position);
                continue;
            }
            match self.begin(&planned.fault, find, sim, recorder) {
                Some((effect, evidence)) => {
                    let until = planned.until.max(now + LASTS_AT_LEAST);
                    self.active.push(Active { position, from: now, until, effect, evidence });
                    changed = true;
                }
                None => self.waiting.push(position),
            }
        }
        self.force_effects(sim);
        self.slow_down(sim);
        if changed {
            self.relink(sim);
        }
    }

    /// Starts a fault that is not in the plan, unless its target is down.
    pub fn inject(&mut self, fault: Fault, lasts: Duration, sim: &mut Simulator, recorder: &Recorder) {
        let exactly = |target, sim: &Simulator| match target {
            Target::Leader => sim.leader(),
            Target::Node(node) => sim.runs(node).then_some(node),
        };
        let Some((effect, evidence)) = self.begin(&fault, exactly, sim, recorder) else { return };
        let (position, from) = (self.next, sim.elapsed());
        self.plan.faults.insert(position, Planned { at: from, until: from + lasts, fault });
        self.next += 1;
        self.active.push(Active { position, from, until: from + lasts, effect, evidence });
        self.slow_down(sim);
        self.relink(sim);
    }

    /// Makes these planned faults wait from now on.
    pub fn postpone(&mut self, which: Option<Postponed>) {
        self.postponed = which;
    }

    /// Ends the active faults of the postponed kinds as soon as they have taken effect.
    pub fn end_postponed_kinds(&mut self, now: Duration) {
        for active in &mut self.active {
            if self.postponed.is_some_and(|which| which.includes(&self.plan.faults[active.position].fault)) {
                active.until = active.until.min(now);
            }
        }
    }

    pub fn has_active(&self, which: Postponed) -> bool {
        self.active.iter().any(|active| which.includes(&self.plan.faults[active.position].fault))
    }

    /// Counts a step of an incident in the report.
    pub fn count(&mut self, name: &str, now: Duration) {
        self.landed.push(Landed { name: name.to_owned(), from: now, until: now });
    }

    /// Stops a node and empties its disk.
    pub fn wipe(&mut self, node: u64, sim: &mut Simulator, recorder: &Recorder) {
        recorder.fault(&host(node), history::Fault::Killed);
        sim.wipe(node);
        // The new disk has free space.
        for full in self.active.iter_mut().filter(|active| active.effect.fills(node)) {
            full.evidence = Evidence::Cancelled;
        }
    }

    /// Ends all faults at once, except for the operator's pending orders.
    pub fn heal(&mut self, sim: &mut Simulator, recorder: &Recorder) {
        for position in std::mem::take(&mut self.waiting) {
            if !self.were_postponed.contains(&position) {
                self.missed.push(format!("{}: it could not begin", self.name(position)));
            }
        }
        self.next = self.plan.faults.len();
        let ordered = |active: &Active| matches!(active.evidence, Evidence::Ordered(_));
        let (ordered, over): (Vec<_>, Vec<_>) = std::mem::take(&mut self.active).into_iter().partition(ordered);
        self.active = ordered;
        for active in over {
            self.end(active, sim, recorder);
        }
        self.slow_down(sim);
        self.relink(sim);
    }

    /// Ends everything, and returns the faults that took effect and those that did not.
    pub fn finish(mut self, sim: &mut Simulator, recorder: &Recorder) -> (Vec<Landed>, Vec<String>) {
        self.heal(sim, recorder);
        for active in std::mem::take(&mut self.active) {
            self.end(active, sim, recorder);
        }
        (self.landed, self.missed)
    }

    fn name(&self, position: usize) -> &'static str {
        self.plan.faults[position].fault.name()
    }

    /// None if the fault has no running target.
    fn begin(
        &mut self,
        fault: &Fault,
        find: fn(Target, &Simulator) -> Option<u64>,
        sim: &mut Simulator,
        recorder: &Recorder,
    ) -> Option<(Effect, Evidence)> {
        let node = |target: &Target, sim: &Simulator| find(*target, sim);
        let nodes = 1..=sim.nodes();
        let cut = |links: Links, sim: &Simulator| {
            let evidence = Evidence::blocked(links.clone(), sim);
            (Effect::Cut { links, worker: None }, evidence)
        };
        Some(match fault {
            Fault::Crash { target, power } => {
                let node = node(target, sim)?;
                self.crash(node, *power, sim, recorder);
                (Effect::Down(vec![node]), Evidence::Seen)
            }
            Fault::CrashAll { power } => {
                let up: Vec<u64> = nodes.filter(|node| sim.runs(*node)).collect();
                (!up.is_empty()).then_some(())?;
                for node in &up {
                    self.crash(*node, *power, sim, recorder);
                }
                (Effect::Down(up), Evidence::Seen)
            }
            Fault::Partition { apart } => {
                let apart = apart.iter().map(|target| node(target, sim)).collect::<Option<BTreeSet<u64>>>()?;
                cut(between(sim.nodes(), |a, b| apart.contains(&a) == apart.contains(&b)), sim)
            }
            Fault::OneWay { target, deaf } => {
                let node = node(target, sim)?;
                let others = nodes.filter(|other| *other != node).map(host);
                let one = |other: String| if *deaf { (other, host(node)) } else { (host(node), other) };
                cut(others.map(one).collect(), sim)
            }
            Fault::Bridge { over } => {
                let over = node(over, sim)?;
                // The other nodes alternate between the two halves.
                let half = |node: u64| (node + u64::from(node > over)) % 2;
                cut(between(sim.nodes(), |a, b| a == over || b == over || half(a) == half(b)), sim)
            }
            Fault::Ring => {
                node(&Target::Leader, sim)?;
                let count = sim.nodes();
                cut(between(count, |a, b| [1, count - 1].contains(&a.abs_diff(b))), sim)
            }
            Fault::Loss { target, per_mille } => {
                let (node, chance) = (node(target, sim)?, *per_mille as f64 / 1_000.0);
                sim.lose(node, chance);
                let links = between(sim.nodes(), |a, b| a != node && b != node);
                (Effect::Loss { node, chance }, Evidence::blocked(links, sim))
            }
            Fault::Reset => {
                let node = node(&Target::Leader, sim)?;
                let links = between(sim.nodes(), |a, b| a != node && b != node);
                (Effect::Reset(links.clone()), Evidence::blocked(links, sim))
            }
            Fault::Freeze { target } => self.freeze(host(node(target, sim)?), false, sim),
            Fault::WorkerFreeze { worker } => {
                let name = self.worker(*worker)?;
                recorder.fault(&name, history::Fault::Frozen);
                self.freeze(name, true, sim)
            }
            Fault::Delay { target, ms } => {
                let name = host(node(target, sim)?);
                let most = Duration::from_millis(*ms);
                for other in self.others(&name, sim) {
                    sim.delay(&name, &other, Some(most));
                }
                (Effect::Delay(name, most), Evidence::Seen)
            }
            Fault::ClockStep { target, by_ms } => {
                sim.step_clock(node(target, sim)?, *by_ms);
                (Effect::Nothing, Evidence::Seen)
            }
            Fault::SlowDisk { target, ms } => {
                let node = node(target, sim)?;
                let before = sim.disks()[&node].operations();
                (Effect::SlowDisk(node, Duration::from_millis(*ms)), Evidence::DiskUsed(node, before))
            }
            Fault::SlowMajority { except, ms } => {
                (Effect::SlowMajority(node(except, sim)?, Duration::from_millis(*ms)), Evidence::Seen)
            }
            Fault::FullDisk { target } => {
                // A node is not expected to start if it cannot even create its directory.
                let node = node(target, sim).filter(|node| !sim.disks()[node].is_blank())?;
                sim.disks()[&node].fill();
                (Effect::FullDisk(node), Evidence::ReportsFull(node))
            }
            Fault::DiskFails { target, operations, power } => {
                let node = node(target, sim)?;
                let mut operations: Vec<u64> = operations.iter().rev().copied().collect();
                sim.disks()[&node].fail(operations.pop()?, disk::Fault::Halt);
                (Effect::DiskFails { node, operations, power: *power }, Evidence::DiskFails)
            }
            Fault::Wipe { target } => {
                let node = node(target, sim)?;
                self.wipe(node, sim, recorder);
                (Effect::Wiped(node), Evidence::Seen)
            }
            Fault::Transfer { to } => (Effect::Nothing, Evidence::Ordered(self.order(Order::Transfer { to: *to })?)),
            Fault::Snapshot { node } => {
                (Effect::Nothing, Evidence::Ordered(self.order(Order::Snapshot { node: *node })?))
            }
            Fault::WorkerCrash { worker } => {
                let name = self.worker(*worker)?;
                recorder.fault(&name, history::Fault::Killed);
                sim.crash_host(&name);
                (Effect::Worker(name), Evidence::Seen)
            }
            Fault::WorkerCut { worker, deaf, mute } => {
                let name = self.worker(*worker)?;
                let mut links = Vec::new();
                for node in nodes.map(host) {
                    links.extend(deaf.then(|| (node.clone(), name.clone())));
                    links.extend(mute.then(|| (name.clone(), node)));
                }
                recorder.fault(&name, history::Fault::CutOff);
                let evidence = Evidence::blocked(links.clone(), sim);
                (Effect::Cut { links, worker: Some(name) }, evidence)
            }
        })
    }

    fn freeze(&self, name: String, worker: bool, sim: &Simulator) -> (Effect, Evidence) {
        let links = self.others(&name, sim).into_iter().flat_map(|other| both(&name, &other)).collect();
        (Effect::Frozen { name, worker }, Evidence::blocked(links, sim))
    }

    /// Sends an order to the operator. None if its queue is full.
    pub fn order(&self, order: Order) -> Option<Done> {
        let done = Done::default();
        self.orders.try_send((order, Arc::clone(&done))).ok().map(|()| done)
    }

    fn end(&mut self, active: Active, sim: &mut Simulator, recorder: &Recorder) {
        let name = self.name(active.position);
        match &active.evidence {
            Evidence::Cancelled => {}
            evidence if evidence.is_met(sim) => {
                self.landed.push(Landed { name: name.to_owned(), from: active.from, until: sim.elapsed() });
            }
            _ => self.missed.push(format!("{name}: no evidence that it took effect")),
        }
        match active.effect {
            Effect::Down(nodes) => {
                for node in nodes {
                    recorder.fault(&host(node), history::Fault::Healed);
                    self.start(node, sim);
                }
            }
            Effect::Wiped(node) => {
                recorder.fault(&host(node), history::Fault::Healed);
                self.start(node, sim);
                // The queue cannot be full, because a run has few orders.
                let _ = self.order(Order::Replace { node });
            }
            Effect::Worker(name) => {
                recorder.fault(&name, history::Fault::Healed);
                sim.start_host(&name);
            }
            Effect::Cut { worker: Some(name), .. } | Effect::Frozen { name, worker: true } => {
                recorder.fault(&name, history::Fault::Healed);
            }
            Effect::Cut { worker: None, .. }
            | Effect::Frozen { worker: false, .. }
            | Effect::Reset(_)
            | Effect::SlowDisk(..)
            | Effect::SlowMajority(..)
            | Effect::Nothing => {}
            Effect::Delay(name, _) => {
                for other in self.others(&name, sim) {
                    sim.delay(&name, &other, None);
                }
                // Restore the delays of the faults that are still active.
                let left = self.active.iter().filter_map(|active| match &active.effect {
                    Effect::Delay(name, most) => Some((name, most)),
                    _ => None,
                });
                for (name, most) in left {
                    for other in self.others(name, sim) {
                        sim.delay(name, &other, Some(*most));
                    }
                }
            }
            Effect::Loss { node, .. } => sim.lose(node, 0.0),
            // Unless another fault keeps it full.
            Effect::FullDisk(node) if !self.active.iter().any(|active| active.effect.fills(node)) => {
                sim.disks()[&node].set_capacity(None);
            }
            Effect::FullDisk(_) => {}
            Effect::DiskFails { node, .. } => sim.disks()[&node].recover(),
        }
    }

    /// Forces probabilistic faults that have had no effect by half of their duration.
    fn force_effects(&mut self, sim: &mut Simulator) {
        let now = sim.elapsed();
        for active in &mut self.active {
            if now < active.from + (active.until - active.from) / 2 || matches!(active.evidence, Evidence::Seen) {
                continue;
            }
            match active.effect {
                Effect::DiskFails { node, .. } if sim.runs(node) => sim.disks()[&node].fail(0, disk::Fault::Halt),
                Effect::Loss { node, chance } => {
                    let is_met = active.evidence.is_met(sim);
                    sim.lose(node, if is_met { chance } else { 1.0 });
                    if is_met {
                        active.evidence = Evidence::Seen;
                    }
                }
                _ => {}
            }
        }
        // After a random loss, turmoil repairs the link at the next message, even if it was cut. So cut it again.
        if self.active.iter().any(|active| matches!(active.effect, Effect::Loss { .. })) {
            for (pair, state) in self.links.iter().filter(|(_, state)| state.contains(&Link::Cut)) {
                pair.change([Link::Open; 2], *state, sim);
            }
        }
    }

    /// Handles a node's own exit. If an injected disk failure caused it, also cuts the node's power and returns true.
    pub fn disk_ended(&mut self, node: u64, why: &str, sim: &mut Simulator, recorder: &Recorder) -> bool {
        if !(why.contains("injected failure") || why.contains("the disk is gone")) {
            return false;
        }
        let fails = self.active.iter_mut().filter_map(|active| match &active.effect {
            Effect::DiskFails { node: hit, power, .. } if *hit == node => Some((&mut active.evidence, *power)),
            _ => None,
        });
        // The fault may end before the node exits. Of two faults, credit the one without evidence.
        let mut power = Power::Lost;
        if let Some((evidence, cut_with)) = fails.max_by_key(|(evidence, _)| matches!(evidence, Evidence::DiskFails)) {
            (*evidence, power) = (Evidence::Seen, cut_with);
        }
        self.crash(node, power, sim, recorder);
        true
    }

    /// Cancels the faults of a node that has left the cluster as planned.
    pub fn left(&mut self, node: u64) {
        for active in self.active.iter_mut().filter(|active| active.effect.hits(node)) {
            active.evidence = Evidence::Cancelled;
        }
    }

    /// Starts a node, and arms its next disk failure if there is one.
    pub fn start(&mut self, node: u64, sim: &mut Simulator) {
        sim.start(node);
        for active in &mut self.active {
            if let Effect::DiskFails { node: hit, operations, .. } = &mut active.effect
                && *hit == node
                && let Some(operation) = operations.pop()
            {
                sim.disks()[&node].fail(operation, disk::Fault::Halt);
            }
        }
    }

    fn crash(&self, node: u64, power: Power, sim: &mut Simulator, recorder: &Recorder) {
        recorder.fault(&host(node), history::Fault::Killed);
        let crash = match power {
            Power::Killed => Crash::KeepUnsynced,
            Power::Lost => Crash::DropUnsynced,
            Power::Torn => Crash::Tear(mix(self.plan.seed ^ sim.elapsed().as_micros() as u64 ^ node)),
        };
        sim.crash(node, crash);
    }

    /// The worker's host name, unless it is down.
    fn worker(&self, worker: u64) -> Option<String> {
        let name = worker_name(worker);
        let dead = |active: &Active| matches!(&active.effect, Effect::Worker(dead) if *dead == name);
        (!self.active.iter().any(dead)).then_some(name)
    }

    fn others(&self, name: &str, sim: &Simulator) -> Vec<String> {
        let workers = (1..=self.plan.workers).map(worker_name);
        let reorganizer = (!self.plan.changes.is_empty()).then(|| REORGANIZER.to_owned());
        (1..=sim.nodes())
            .map(host)
            .chain(workers)
            .chain([PRODUCER, OPERATOR].map(str::to_owned))
            .chain(reorganizer)
            .filter(|other| other != name)
            .collect()
    }

    /// Sets each disk's flush delay. A frozen node's flushes finish only when it thaws.
    fn slow_down(&self, sim: &Simulator) {
        let now = sim.elapsed();
        for (node, disk) in sim.disks() {
            let longest = self.active.iter().filter_map(|active| match &active.effect {
                Effect::SlowDisk(hit, by) if hit == node => Some(*by),
                Effect::SlowMajority(except, by) if except != node => Some(*by),
                Effect::Frozen { name, .. } if *name == host(*node) => Some(active.until.saturating_sub(now)),
                _ => None,
            });
            disk.slow_down(longest.max().unwrap_or_default());
        }
    }

    /// Gives each link the worst state that an active fault requires.
    fn relink(&mut self, sim: &Simulator) {
        let mut wanted: BTreeMap<Pair, [Link; 2]> = BTreeMap::new();
        let mut want = |from: &str, to: &str, state: Link| {
            let (pair, direction) = Pair::of(from, to);
            let link = &mut wanted.entry(pair).or_default()[direction];
            *link = state.max(*link);
        };
        for active in &self.active {
            match &active.effect {
                Effect::Cut { links, .. } => links.iter().for_each(|(from, to)| want(from, to, Link::Cut)),
                Effect::Frozen { name, .. } => {
                    for other in &self.others(name, sim) {
                        want(name, other, Link::Held);
                        want(other, name, Link::Held);
                    }
                }
                _ => {}
            }
        }
        sim.reset(self.active.iter().flat_map(|active| match &active.effect {
            Effect::Reset(links) => links.as_slice(),
            _ => &[],
        }));
        let known: BTreeSet<Pair> = self.links.keys().chain(wanted.keys()).cloned().collect();
        for pair in known {
            let was = self.links.get(&pair).copied().unwrap_or_default();
            let is = wanted.get(&pair).copied().unwrap_or_default();
            if was != is {
                pair.change(was, is, sim);
                self.links.insert(pair, is);
            }
        }
    }
}

/// The targeted node if it is a running member, or else the first that is.
fn find(target: Target, sim: &Simulator) -> Option<u64> {
    let target_node = match target {
        Target::Leader => sim.leader(),
        Target::Node(node) => Some(node).filter(|node| sim.is_participating(*node)),
    };
    target_node.or_else(|| (1..=sim.nodes()).find(|node| sim.is_participating(*node)))
}

impl Effect {
    /// Whether it keeps this node's disk full.
    fn fills(&self, node: u64) -> bool {
        matches!(self, Effect::FullDisk(hit) if *hit == node)
    }

    fn hits(&self, node: u64) -> bool {
        match self {
            Effect::Cut { links, worker: None } | Effect::Reset(links) => {
                links.iter().any(|(from, to)| [from, to].contains(&&host(node)))
            }
            Effect::Frozen { name, worker: false } => *name == host(node),
            Effect::Loss { node: hit, .. } | Effect::DiskFails { node: hit, .. } => *hit == node,
            Effect::SlowDisk(hit, _) | Effect::FullDisk(hit) => *hit == node,
            _ => false,
        }
    }
}

pub const PRODUCER: &str = "producer";
pub const OPERATOR: &str = "operator";
pub const REORGANIZER: &str = "reorganizer";

pub fn worker_name(worker: u64) -> String {
    format!("worker-{worker}")
}
