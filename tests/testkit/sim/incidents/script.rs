//! The operations from which incidents are written: waiting, injecting faults and postponing the planned ones.

use std::cell::{Ref, RefCell, RefMut};
use std::future::poll_fn;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::Duration;

use wharf_server::raft::handle::Status;

use crate::history::Recorder;
use crate::sim::faults::{Faults, Order, Postponed};
use crate::sim::invariants::incarnation;
use crate::sim::plan::{Fault, Plan};
use crate::sim::simulator::Simulator;

/// A wait fails this long after it began or after all faults were healed, whichever is later.
const PATIENCE: Duration = Duration::from_secs(40);
/// A node whose disk has failed exits within this time.
const STABLE_FOR: Duration = Duration::from_millis(500);

/// The state that a run shares with its incident.
pub struct World {
    pub sim: Simulator,
    pub faults: Faults,
    pub recorder: Recorder,
}

/// An incident's handle on the simulation. Its futures register no waker, because the run polls them after every step.
pub struct Script {
    pub world: Rc<RefCell<World>>,
    pub plan: Plan,
}

impl Script {
    pub fn sim(&self) -> Ref<'_, Simulator> {
        Ref::map(self.world.borrow(), |world| &world.sim)
    }

    pub fn sim_mut(&self) -> RefMut<'_, Simulator> {
        RefMut::map(self.world.borrow_mut(), |world| &mut world.sim)
    }

    pub fn act<T>(&self, action: impl FnOnce(&mut Faults, &mut Simulator, &Recorder) -> T) -> T {
        let World { sim, faults, recorder } = &mut *self.world.borrow_mut();
        action(faults, sim, recorder)
    }

    pub fn now(&self) -> Duration {
        self.sim().elapsed()
    }

    pub fn nodes(&self) -> Vec<u64> {
        (1..=self.plan.nodes).collect()
    }

    /// The default status if the node is not running.
    pub fn status(&self, node: u64) -> Status {
        self.sim().status(node).unwrap_or_default()
    }

    /// Waits for `done`, but no longer than `limit`. Returns whether it happened.
    pub async fn within(&self, limit: Duration, mut done: impl FnMut() -> bool) -> bool {
        let deadline = self.now() + limit;
        poll_fn(|_| match done() {
            false if self.now() < deadline => Poll::Pending,
            is_done => Poll::Ready(is_done),
        })
        .await
    }

    pub async fn sleep(&self, time: Duration) {
        self.within(time, || false).await;
    }

    pub async fn until(&self, what: &str, done: impl FnMut() -> bool) -> anyhow::Result<()> {
        let limit = self.plan.fault_time.saturating_sub(self.now()) + PATIENCE;
        anyhow::ensure!(self.within(limit, done).await, "timed out at {:?} waiting until {what}", self.now());
        Ok(())
    }

    /// Waits until `holds` has been true for `time` without interruption.
    pub async fn until_stable(
        &self,
        what: &str,
        time: Duration,
        mut holds: impl FnMut() -> bool,
    ) -> anyhow::Result<()> {
        let mut since = self.now();
        self.until(what, || {
            if !holds() {
                since = self.now();
            }
            self.now() - since >= time
        })
        .await
    }

    /// Waits for a leader, and returns it.
    pub async fn leader(&self) -> anyhow::Result<u64> {
        self.until("a leader is elected", || self.sim().leader().is_some()).await?;
        Ok(self.sim().leader().expect("no step has passed"))
    }

    /// The voters of the leader's membership that still have their data directory. Empty during a membership change.
    pub fn voters(&self) -> Vec<u64> {
        let status = self.sim().leader().map(|leader| self.status(leader));
        let members = status.filter(|status| !status.change_under_way).map(|status| status.members);
        let mut members = members.unwrap_or_default();
        members.retain(|one| one.voter && incarnation(&self.sim(), one.node) == Some(one.member.incarnation));
        members.iter().map(|one| one.node).collect()
    }

    pub async fn until_all_vote(&self) -> anyhow::Result<()> {
        self.until("all nodes are voters", || self.voters() == self.plan.voters()).await
    }

    /// Waits until every node has applied what is committed now, and none is stale.
    pub async fn until_caught_up(&self) -> anyhow::Result<()> {
        self.leader().await?;
        let committed = self.nodes().into_iter().map(|node| self.status(node).committed_index).max().unwrap_or(0);
        for node in self.nodes() {
            let is_current = || {
                let status = self.status(node);
                status.applied_index >= committed && status.alarms.iter().all(|alarm| alarm.name != "NODE_STALE")
            };
            self.until(&format!("node {node} catches up"), is_current).await?;
        }
        Ok(())
    }

    /// Ends these faults and postpones new ones until [`Self::resume`]. Returns once all nodes are running.
    pub async fn postpone(&self, which: Postponed) -> anyhow::Result<()> {
        self.act(|faults, _, _| faults.postpone(Some(which)));
        self.end_faults();
        let is_quiet = || {
            let World { sim, faults, .. } = &*self.world.borrow();
            !faults.has_active(which) && (1..=sim.nodes()).all(|node| sim.handle(node).is_some())
        };
        self.until_stable("all nodes are running", STABLE_FOR, is_quiet).await
    }

    pub fn resume(&self) {
        self.act(|faults, _, _| faults.postpone(None));
    }

    /// Ends the active faults of the postponed kinds, including injected ones.
    pub fn end_faults(&self) {
        self.act(|faults, sim, _| faults.end_postponed_kinds(sim.elapsed()));
    }

    /// Starts a fault now, unless its target is down.
    pub fn inject(&self, fault: Fault, lasts: Duration) {
        self.act(|faults, sim, recorder| faults.inject(fault, lasts, sim, recorder));
    }

    /// Has the operator carry out an order, and waits for that.
    pub async fn order(&self, order: Order) -> anyhow::Result<()> {
        let done = self.act(|faults, _, _| faults.order(order));
        let done = done.ok_or_else(|| anyhow::anyhow!("too many orders are waiting"))?;
        self.until(&format!("{order:?} succeeds"), || done.load(Ordering::Relaxed)).await
    }

    pub async fn snapshot(&self, node: u64) -> anyhow::Result<()> {
        self.order(Order::Snapshot { node }).await
    }

    /// Counts a fault in the report.
    pub fn count(&self, name: &str) {
        self.act(|faults, sim, _| faults.count(name, sim.elapsed()));
    }
}
