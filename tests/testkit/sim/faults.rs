//! Does what a plan says to a stage, and takes it back.
//!
//! Faults overlap: what a link does follows from all that are there, the worst first. A fault stays until something shows
//! that it came ([`Sign`]); one that cannot begin, because no node runs, waits. What never came is told.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::mpsc;
use wharf_storage::disk::{self, Crash};

use super::links::{Link, Links, Pair, between, both};
use super::plan::{Fault, Plan, Planned, Power, Target};
use super::stage::{Stage, host};
use crate::dice::mix;
use crate::history::{self, Recorder};
use crate::report::Landed;

/// A fault that had to wait lasts so long at least.
const LASTS_AT_LEAST: Duration = Duration::from_millis(300);

/// What a call to the cluster shall do, carried out by the operator inside.
#[derive(Clone, Copy, Debug)]
pub enum Order {
    /// To this node, or to any other that takes it.
    Transfer {
        to: u64,
    },
    /// By this node, or the next that can.
    Snapshot {
        node: u64,
    },
    /// Gives a node with an empty disk the place of the one that had its number.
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

/// A fault of the plan that is there.
struct Active {
    place: usize,
    from: Duration,
    until: Duration,
    hold: Hold,
    sign: Sign,
}

/// What it keeps from working.
enum Hold {
    /// Nodes that are down.
    Down(Vec<u64>),
    Wiped(u64),
    Worker(String),
    /// Nothing goes these ways.
    Cut {
        links: Links,
        worker: Option<String>,
    },
    /// These ways answer with a reset.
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
    /// Operations that shall fail after each start, the next one last.
    DiskFails {
        node: u64,
        operations: Vec<u64>,
        power: Power,
    },
    /// There is nothing to take back.
    Nothing,
}

/// What shows that a fault came.
enum Sign {
    /// It was seen: who was hit ran, and is gone; a disk failed, and its node ended.
    Seen,
    /// Messages are kept back on these links: more than there were when it began.
    KeptBack(Links, u64),
    /// The disk was used: it did so many operations before.
    DiskUsed(u64, u64),
    /// The node says that it has no room.
    SaysFull(u64),
    /// The disk did not fail yet.
    DiskFails,
    Ordered(Done),
    /// Whom it hit left the cluster, as planned, or got another disk: nobody can tell any more.
    CalledOff,
}

impl Sign {
    fn kept_back(links: Links, stage: &Stage) -> Self {
        let before = stage.kept_back(&links);
        Self::KeptBack(links, before)
    }

    fn shows(&self, stage: &Stage) -> bool {
        match self {
            Sign::Seen | Sign::CalledOff => true,
            Sign::KeptBack(links, before) => stage.kept_back(links) > *before,
            Sign::DiskUsed(node, before) => stage.disks()[node].operations() > *before,
            Sign::SaysFull(node) => stage.says_full(*node),
            Sign::DiskFails => false,
            Sign::Ordered(done) => done.load(Ordering::Relaxed),
        }
    }
}

/// See the module.
pub struct Faults {
    plan: Plan,
    next: usize,
    /// Places of those that could not begin yet.
    waiting: Vec<usize>,
    postponed: Option<Postponed>,
    /// Places of the faults that were postponed. They are not missed if the run ends before they begin.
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

    /// Ends what is over by now, and begins what is due.
    pub fn turn(&mut self, stage: &mut Stage, recorder: &Recorder) {
        let now = stage.elapsed();
        let over = |active: &Active| active.until <= now && active.sign.shows(stage);
        let (over, active): (Vec<_>, Vec<_>) = std::mem::take(&mut self.active).into_iter().partition(over);
        self.active = active;
        let mut moved = !over.is_empty();
        for active in over {
            self.end(active, stage, recorder);
        }
        let mut due = std::mem::take(&mut self.waiting);
        while self.plan.faults.get(self.next).is_some_and(|planned| planned.at <= now) {
            due.push(self.next);
            self.next += 1;
        }
        for place in due {
            let planned = self.plan.faults[place].clone();
            if self.postponed.is_some_and(|which| which.includes(&planned.fault)) {
                self.were_postponed.insert(place);
                self.waiting.push(place);
                continue;
            }
            match self.begin(&planned.fault, find, stage, recorder) {
                Some((hold, sign)) => {
                    let until = planned.until.max(now + LASTS_AT_LEAST);
                    self.active.push(Active { place, from: now, until, hold, sign });
                    moved = true;
                }
                None => self.waiting.push(place),
            }
        }
        self.hurry(stage);
        self.slow_down(stage);
        if moved {
            self.relink(stage);
        }
    }

    /// Starts a fault that is not in the plan, unless its target is down.
    pub fn inject(&mut self, fault: Fault, lasts: Duration, stage: &mut Stage, recorder: &Recorder) {
        let exactly = |target, stage: &Stage| match target {
            Target::Leader => stage.leader(),
            Target::Node(node) => stage.runs(node).then_some(node),
        };
        let Some((hold, sign)) = self.begin(&fault, exactly, stage, recorder) else { return };
        let (place, from) = (self.next, stage.elapsed());
        self.plan.faults.insert(place, Planned { at: from, until: from + lasts, fault });
        self.next += 1;
        self.active.push(Active { place, from, until: from + lasts, hold, sign });
        self.slow_down(stage);
        self.relink(stage);
    }

    /// Makes these planned faults wait from now on.
    pub fn postpone(&mut self, which: Option<Postponed>) {
        self.postponed = which;
    }

    /// Ends the active faults of the postponed kinds as soon as they have taken effect.
    pub fn end_postponed_kinds(&mut self, now: Duration) {
        for active in &mut self.active {
            if self.postponed.is_some_and(|which| which.includes(&self.plan.faults[active.place].fault)) {
                active.until = active.until.min(now);
            }
        }
    }

    pub fn has_active(&self, which: Postponed) -> bool {
        self.active.iter().any(|active| which.includes(&self.plan.faults[active.place].fault))
    }

    /// Counts a step of an incident in the report.
    pub fn count(&mut self, name: &str, now: Duration) {
        self.landed.push(Landed { name: name.to_owned(), from: now, until: now });
    }

    /// Stops a node and empties its disk.
    pub fn wipe(&mut self, node: u64, stage: &mut Stage, recorder: &Recorder) {
        recorder.fault(&host(node), history::Fault::Killed);
        stage.wipe(node);
        // The new disk has free space.
        for full in self.active.iter_mut().filter(|active| active.hold.fills(node)) {
            full.sign = Sign::CalledOff;
        }
    }

    /// Ends everything at once, but for what the operator was told to do.
    pub fn heal(&mut self, stage: &mut Stage, recorder: &Recorder) {
        for place in std::mem::take(&mut self.waiting) {
            if !self.were_postponed.contains(&place) {
                self.missed.push(format!("{}: it could not begin", self.name(place)));
            }
        }
        self.next = self.plan.faults.len();
        let ordered = |active: &Active| matches!(active.sign, Sign::Ordered(_));
        let (ordered, over): (Vec<_>, Vec<_>) = std::mem::take(&mut self.active).into_iter().partition(ordered);
        self.active = ordered;
        for active in over {
            self.end(active, stage, recorder);
        }
        self.slow_down(stage);
        self.relink(stage);
    }

    /// What came, and what was planned and never showed.
    pub fn leave(mut self, stage: &mut Stage, recorder: &Recorder) -> (Vec<Landed>, Vec<String>) {
        self.heal(stage, recorder);
        for active in std::mem::take(&mut self.active) {
            self.end(active, stage, recorder);
        }
        (self.landed, self.missed)
    }

    fn name(&self, place: usize) -> &'static str {
        self.plan.faults[place].fault.name()
    }

    /// None: nobody is there whom it could hit.
    fn begin(
        &mut self,
        fault: &Fault,
        find: fn(Target, &Stage) -> Option<u64>,
        stage: &mut Stage,
        recorder: &Recorder,
    ) -> Option<(Hold, Sign)> {
        let node = |target: &Target, stage: &Stage| find(*target, stage);
        let nodes = 1..=stage.nodes();
        let cut = |links: Links, stage: &Stage| {
            let sign = Sign::kept_back(links.clone(), stage);
            (Hold::Cut { links, worker: None }, sign)
        };
        Some(match fault {
            Fault::Crash { target, power } => {
                let node = node(target, stage)?;
                self.crash(node, *power, stage, recorder);
                (Hold::Down(vec![node]), Sign::Seen)
            }
            Fault::CrashAll { power } => {
                let up: Vec<u64> = nodes.filter(|node| stage.runs(*node)).collect();
                (!up.is_empty()).then_some(())?;
                for node in &up {
                    self.crash(*node, *power, stage, recorder);
                }
                (Hold::Down(up), Sign::Seen)
            }
            Fault::Partition { apart } => {
                let apart = apart.iter().map(|target| node(target, stage)).collect::<Option<BTreeSet<u64>>>()?;
                cut(between(stage.nodes(), |a, b| apart.contains(&a) == apart.contains(&b)), stage)
            }
            Fault::OneWay { target, deaf } => {
                let node = node(target, stage)?;
                let others = nodes.filter(|other| *other != node).map(host);
                let one = |other: String| if *deaf { (other, host(node)) } else { (host(node), other) };
                cut(others.map(one).collect(), stage)
            }
            Fault::Bridge { over } => {
                let over = node(over, stage)?;
                // The others fall into two halves by turns.
                let half = |node: u64| (node + u64::from(node > over)) % 2;
                cut(between(stage.nodes(), |a, b| a == over || b == over || half(a) == half(b)), stage)
            }
            Fault::Ring => {
                node(&Target::Leader, stage)?;
                let count = stage.nodes();
                cut(between(count, |a, b| [1, count - 1].contains(&a.abs_diff(b))), stage)
            }
            Fault::Loss { target, per_mille } => {
                let (node, chance) = (node(target, stage)?, *per_mille as f64 / 1_000.0);
                stage.lose(node, chance);
                let links = between(stage.nodes(), |a, b| a != node && b != node);
                (Hold::Loss { node, chance }, Sign::kept_back(links, stage))
            }
            Fault::Reset => {
                let node = node(&Target::Leader, stage)?;
                let links = between(stage.nodes(), |a, b| a != node && b != node);
                (Hold::Reset(links.clone()), Sign::kept_back(links, stage))
            }
            Fault::Freeze { target } => self.freeze(host(node(target, stage)?), false, stage),
            Fault::WorkerFreeze { worker } => {
                let name = self.worker(*worker)?;
                recorder.fault(&name, history::Fault::Frozen);
                self.freeze(name, true, stage)
            }
            Fault::Delay { target, ms } => {
                let name = host(node(target, stage)?);
                let most = Duration::from_millis(*ms);
                for other in self.others(&name, stage) {
                    stage.delay(&name, &other, Some(most));
                }
                (Hold::Delay(name, most), Sign::Seen)
            }
            Fault::ClockStep { target, by_ms } => {
                stage.step_clock(node(target, stage)?, *by_ms);
                (Hold::Nothing, Sign::Seen)
            }
            Fault::SlowDisk { target, ms } => {
                let node = node(target, stage)?;
                let before = stage.disks()[&node].operations();
                (Hold::SlowDisk(node, Duration::from_millis(*ms)), Sign::DiskUsed(node, before))
            }
            Fault::SlowMajority { except, ms } => {
                (Hold::SlowMajority(node(except, stage)?, Duration::from_millis(*ms)), Sign::Seen)
            }
            Fault::FullDisk { target } => {
                // On a disk of no bytes no node can make its directory, and none is meant to start.
                let node = node(target, stage).filter(|node| !stage.disks()[node].is_blank())?;
                stage.disks()[&node].fill();
                (Hold::FullDisk(node), Sign::SaysFull(node))
            }
            Fault::DiskFails { target, operations, power } => {
                let node = node(target, stage)?;
                let mut operations: Vec<u64> = operations.iter().rev().copied().collect();
                stage.disks()[&node].fail(operations.pop()?, disk::Fault::Halt);
                (Hold::DiskFails { node, operations, power: *power }, Sign::DiskFails)
            }
            Fault::Wipe { target } => {
                let node = node(target, stage)?;
                self.wipe(node, stage, recorder);
                (Hold::Wiped(node), Sign::Seen)
            }
            Fault::Transfer { to } => (Hold::Nothing, Sign::Ordered(self.order(Order::Transfer { to: *to })?)),
            Fault::Snapshot { node } => (Hold::Nothing, Sign::Ordered(self.order(Order::Snapshot { node: *node })?)),
            Fault::WorkerCrash { worker } => {
                let name = self.worker(*worker)?;
                recorder.fault(&name, history::Fault::Killed);
                stage.crash_host(&name);
                (Hold::Worker(name), Sign::Seen)
            }
            Fault::WorkerCut { worker, deaf, mute } => {
                let name = self.worker(*worker)?;
                let mut links = Vec::new();
                for node in nodes.map(host) {
                    links.extend(deaf.then(|| (node.clone(), name.clone())));
                    links.extend(mute.then(|| (name.clone(), node)));
                }
                recorder.fault(&name, history::Fault::CutOff);
                let sign = Sign::kept_back(links.clone(), stage);
                (Hold::Cut { links, worker: Some(name) }, sign)
            }
        })
    }

    fn freeze(&self, name: String, worker: bool, stage: &Stage) -> (Hold, Sign) {
        let links = self.others(&name, stage).into_iter().flat_map(|other| both(&name, &other)).collect();
        (Hold::Frozen { name, worker }, Sign::kept_back(links, stage))
    }

    /// None: too many wait.
    pub fn order(&self, order: Order) -> Option<Done> {
        let done = Done::default();
        self.orders.try_send((order, Arc::clone(&done))).ok().map(|()| done)
    }

    fn end(&mut self, active: Active, stage: &mut Stage, recorder: &Recorder) {
        let name = self.name(active.place);
        match &active.sign {
            Sign::CalledOff => {}
            sign if sign.shows(stage) => {
                self.landed.push(Landed { name: name.to_owned(), from: active.from, until: stage.elapsed() });
            }
            _ => self.missed.push(format!("{name}: nothing shows that it came")),
        }
        match active.hold {
            Hold::Down(nodes) => {
                for node in nodes {
                    recorder.fault(&host(node), history::Fault::Healed);
                    self.start(node, stage);
                }
            }
            Hold::Wiped(node) => {
                recorder.fault(&host(node), history::Fault::Healed);
                self.start(node, stage);
                // There is room: a run has few orders.
                let _ = self.order(Order::Replace { node });
            }
            Hold::Worker(name) => {
                recorder.fault(&name, history::Fault::Healed);
                stage.start_host(&name);
            }
            Hold::Cut { worker: Some(name), .. } | Hold::Frozen { name, worker: true } => {
                recorder.fault(&name, history::Fault::Healed);
            }
            Hold::Cut { worker: None, .. }
            | Hold::Frozen { worker: false, .. }
            | Hold::Reset(_)
            | Hold::SlowDisk(..)
            | Hold::SlowMajority(..)
            | Hold::Nothing => {}
            Hold::Delay(name, _) => {
                for other in self.others(&name, stage) {
                    stage.delay(&name, &other, None);
                }
                // The longest of those that are left.
                let left = self.active.iter().filter_map(|active| match &active.hold {
                    Hold::Delay(name, most) => Some((name, most)),
                    _ => None,
                });
                for (name, most) in left {
                    for other in self.others(name, stage) {
                        stage.delay(name, &other, Some(*most));
                    }
                }
            }
            Hold::Loss { node, .. } => stage.lose(node, 0.0),
            // Unless another fault keeps it full.
            Hold::FullDisk(node) if !self.active.iter().any(|active| active.hold.fills(node)) => {
                stage.disks()[&node].set_capacity(None);
            }
            Hold::FullDisk(_) => {}
            Hold::DiskFails { node, .. } => stage.disks()[&node].recover(),
        }
    }

    /// What comes by chance comes for certain once half of its time is over.
    fn hurry(&mut self, stage: &mut Stage) {
        let now = stage.elapsed();
        for active in &mut self.active {
            if now < active.from + (active.until - active.from) / 2 || matches!(active.sign, Sign::Seen) {
                continue;
            }
            match active.hold {
                Hold::DiskFails { node, .. } if stage.runs(node) => stage.disks()[&node].fail(0, disk::Fault::Halt),
                Hold::Loss { node, chance } => {
                    let shows = active.sign.shows(stage);
                    stage.lose(node, if shows { chance } else { 1.0 });
                    if shows {
                        active.sign = Sign::Seen;
                    }
                }
                _ => {}
            }
        }
        // What turmoil loses it mends at the next message, also what was cut.
        if self.active.iter().any(|active| matches!(active.hold, Hold::Loss { .. })) {
            for (pair, state) in self.links.iter().filter(|(_, state)| state.contains(&Link::Cut)) {
                pair.change([Link::Well; 2], *state, stage);
            }
        }
    }

    /// A node ended by itself. Whether its disk made it; its power ends then too.
    pub fn disk_ended(&mut self, node: u64, why: &str, stage: &mut Stage, recorder: &Recorder) -> bool {
        if !(why.contains("injected failure") || why.contains("the disk is gone")) {
            return false;
        }
        let fails = self.active.iter_mut().filter_map(|active| match &active.hold {
            Hold::DiskFails { node: hit, power, .. } if *hit == node => Some((&mut active.sign, *power)),
            _ => None,
        });
        // The fault may be over before its victim is. Of two, it was the one that had not come yet.
        let mut power = Power::Lost;
        if let Some((sign, its)) = fails.max_by_key(|(sign, _)| matches!(sign, Sign::DiskFails)) {
            (*sign, power) = (Sign::Seen, its);
        }
        self.crash(node, power, stage, recorder);
        true
    }

    /// A node left the cluster, as planned, and does not come back.
    pub fn left(&mut self, node: u64) {
        for active in self.active.iter_mut().filter(|active| active.hold.hits(node)) {
            active.sign = Sign::CalledOff;
        }
    }

    /// Starts a node; its disk may be to fail once more.
    pub fn start(&mut self, node: u64, stage: &mut Stage) {
        stage.start(node);
        for active in &mut self.active {
            if let Hold::DiskFails { node: hit, operations, .. } = &mut active.hold
                && *hit == node
                && let Some(operation) = operations.pop()
            {
                stage.disks()[&node].fail(operation, disk::Fault::Halt);
            }
        }
    }

    fn crash(&self, node: u64, power: Power, stage: &mut Stage, recorder: &Recorder) {
        recorder.fault(&host(node), history::Fault::Killed);
        let crash = match power {
            Power::Killed => Crash::KeepUnsynced,
            Power::Lost => Crash::DropUnsynced,
            Power::Torn => Crash::Tear(mix(self.plan.seed ^ stage.elapsed().as_micros() as u64 ^ node)),
        };
        stage.crash(node, crash);
    }

    /// A worker that runs.
    fn worker(&self, worker: u64) -> Option<String> {
        let name = worker_name(worker);
        let dead = |active: &Active| matches!(&active.hold, Hold::Worker(dead) if *dead == name);
        (!self.active.iter().any(dead)).then_some(name)
    }

    fn others(&self, name: &str, stage: &Stage) -> Vec<String> {
        let workers = (1..=self.plan.workers).map(worker_name);
        let reorganizer = (!self.plan.changes.is_empty()).then(|| REORGANIZER.to_owned());
        (1..=stage.nodes())
            .map(host)
            .chain(workers)
            .chain([PRODUCER, OPERATOR].map(str::to_owned))
            .chain(reorganizer)
            .filter(|other| other != name)
            .collect()
    }

    /// A slow disk takes its time for each flush; of a frozen node, none ends before it thaws.
    fn slow_down(&self, stage: &Stage) {
        let now = stage.elapsed();
        for (node, disk) in stage.disks() {
            let longest = self.active.iter().filter_map(|active| match &active.hold {
                Hold::SlowDisk(hit, by) if hit == node => Some(*by),
                Hold::SlowMajority(except, by) if except != node => Some(*by),
                Hold::Frozen { name, .. } if *name == host(*node) => Some(active.until.saturating_sub(now)),
                _ => None,
            });
            disk.slow_down(longest.max().unwrap_or_default());
        }
    }

    /// Brings every link to what the faults that are there make of it, the worst first.
    fn relink(&mut self, stage: &Stage) {
        let mut wanted: BTreeMap<Pair, [Link; 2]> = BTreeMap::new();
        let mut want = |from: &str, to: &str, state: Link| {
            let (pair, way) = Pair::of(from, to);
            let link = &mut wanted.entry(pair).or_default()[way];
            *link = state.max(*link);
        };
        for active in &self.active {
            match &active.hold {
                Hold::Cut { links, .. } => links.iter().for_each(|(from, to)| want(from, to, Link::Cut)),
                Hold::Frozen { name, .. } => {
                    for other in &self.others(name, stage) {
                        want(name, other, Link::Held);
                        want(other, name, Link::Held);
                    }
                }
                _ => {}
            }
        }
        stage.reset(self.active.iter().flat_map(|active| match &active.hold {
            Hold::Reset(links) => links.as_slice(),
            _ => &[],
        }));
        let known: BTreeSet<Pair> = self.links.keys().chain(wanted.keys()).cloned().collect();
        for pair in known {
            let was = self.links.get(&pair).copied().unwrap_or_default();
            let is = wanted.get(&pair).copied().unwrap_or_default();
            if was != is {
                pair.change(was, is, stage);
                self.links.insert(pair, is);
            }
        }
    }
}

/// The targeted node if it is a running member, or else the first that is.
fn find(target: Target, stage: &Stage) -> Option<u64> {
    let meant = match target {
        Target::Leader => stage.leader(),
        Target::Node(node) => Some(node).filter(|node| stage.takes_part(*node)),
    };
    meant.or_else(|| (1..=stage.nodes()).find(|node| stage.takes_part(*node)))
}

impl Hold {
    /// That it keeps this node's disk full.
    fn fills(&self, node: u64) -> bool {
        matches!(self, Hold::FullDisk(hit) if *hit == node)
    }

    /// That this very node is its victim.
    fn hits(&self, node: u64) -> bool {
        match self {
            Hold::Cut { links, worker: None } | Hold::Reset(links) => {
                links.iter().any(|(from, to)| [from, to].contains(&&host(node)))
            }
            Hold::Frozen { name, worker: false } => *name == host(node),
            Hold::Loss { node: hit, .. } | Hold::DiskFails { node: hit, .. } => *hit == node,
            Hold::SlowDisk(hit, _) | Hold::FullDisk(hit) => *hit == node,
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
