//! Timestamps each batch on the leader, with cluster time (ticks) and wall-clock time. See `docs/adr/0005`.
//!
//! Invariants:
//! - Ticks never decrease, and exceed the last applied value by at most `MAX_TICK_STEP_MS`. A leader that was paused or isolated
//!   therefore expires no leases, and the lost time is not made up.
//! - The wall time is the highest time that a quorum of the voters' clocks has reached, so one wrong clock has no effect. Each
//!   node delays a step of its own clock, so a brief jump of many clocks has none either.
//! - The wall time decreases only if it is far ahead of the quorum.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use wharf_base::types::{NodeId, Ticks, Wall, limits};

use crate::raft::common::clock::{AppliedTime, Reading};
use crate::raft::transport::peers::{PeerHealth, Peers};

struct Counter {
    /// Ticks at `since`.
    base: u64,
    since: Instant,
    ticks: u64,
    wall: u64,
}

pub struct Stamper {
    applied: Arc<AppliedTime>,
    peers: Arc<Peers>,
    counter: Mutex<Counter>,
}

impl Stamper {
    pub fn new(applied: Arc<AppliedTime>, peers: Arc<Peers>) -> Self {
        let counter = Counter { base: 0, since: Instant::now(), ticks: 0, wall: 0 };
        Self { applied, peers, counter: Mutex::new(counter) }
    }

    /// Continues from the applied timestamps. Call it when this node has become the leader and applied all earlier entries.
    pub fn start(&self) {
        let base = self.applied.ticks.load(Ordering::Relaxed);
        let wall = self.applied.wall.load(Ordering::Relaxed);
        *self.counter.lock() = Counter { base, since: Instant::now(), ticks: base, wall };
    }

    /// Subtracts from the elapsed time. Ticks do not decrease, but stand still until that time has passed again.
    pub fn discount(&self, time: Duration) {
        let mut counter = self.counter.lock();
        counter.since = (counter.since + time).min(Instant::now());
    }

    /// The timestamps for the next batch.
    pub fn stamp(&self) -> (Ticks, Wall) {
        let quorum = quorum_wall(&self.clocks(|reading| reading.steady));
        let mut counter = self.counter.lock();
        let ticks = self.tick(&mut counter);
        (Ticks(ticks), self.advance_wall(&mut counter, quorum))
    }

    /// The ticks that [`Self::stamp`] would return.
    pub fn ticks(&self) -> Ticks {
        Ticks(self.tick(&mut self.counter.lock()))
    }

    /// The wall time that [`Self::stamp`] would return.
    pub fn wall(&self) -> Wall {
        let quorum = quorum_wall(&self.clocks(|reading| reading.steady));
        self.advance_wall(&mut self.counter.lock(), quorum)
    }

    /// Without a quorum of clocks, the wall time stands still.
    fn advance_wall(&self, counter: &mut Counter, quorum: Option<Wall>) -> Wall {
        let applied = self.applied.wall.load(Ordering::Relaxed);
        let reached = counter.wall.max(applied);
        counter.wall = match quorum {
            Some(quorum) if is_far_ahead(Wall(reached), quorum) => quorum.0,
            _ => reached.max(quorum.map_or(0, |wall| wall.0)),
        };
        Wall(counter.wall)
    }

    fn tick(&self, counter: &mut Counter) -> u64 {
        let now = Instant::now();
        let counted = counter.base + (now - counter.since).as_millis() as u64;
        let max = self.applied.ticks.load(Ordering::Relaxed) + limits::MAX_TICK_STEP_MS;
        if counted > max {
            // The time during which nothing was applied is dropped.
            counter.base = max;
            counter.since = now;
        }
        counter.ticks = counter.ticks.max(counted.min(max));
        counter.ticks
    }

    /// An estimate of each voter's clock, or `None` if it has not reported recently.
    fn clocks(&self, which: fn(Reading) -> Wall) -> Vec<(NodeId, Option<Wall>)> {
        let own = which(self.peers.clock.read());
        let now = Instant::now();
        let stale = Duration::from_millis(limits::PEER_CLOCK_STALE_MS);
        let clock = |(node, heard): (NodeId, Option<PeerHealth>)| {
            if node == self.peers.node {
                return (node, Some(own));
            }
            let heard = heard.filter(|heard| now - heard.at < stale);
            (node, heard.map(|heard| which(heard.clock).plus((now - heard.at).as_millis() as u64)))
        };
        self.peers.voters().into_iter().map(clock).collect()
    }

    /// The voters whose clocks are far from the quorum's, with their offsets in milliseconds.
    pub fn skewed(&self) -> Vec<(NodeId, i64)> {
        let clocks = self.clocks(|reading| reading.system);
        let Some(quorum) = quorum_wall(&clocks) else { return Vec::new() };
        let skew = |(node, wall): &(NodeId, Option<Wall>)| {
            let off = (*wall)?.0 as i64 - quorum.0 as i64;
            (off.unsigned_abs() > limits::CLOCK_SKEW_MS).then_some((*node, off))
        };
        clocks.iter().filter_map(skew).collect()
    }
}

/// Whether the cluster's wall time must be set back to the quorum's. With a smaller lead, it waits for the quorum instead.
pub fn is_far_ahead(cluster: Wall, quorum: Wall) -> bool {
    cluster.since(quorum) > limits::CLOCK_SKEW_MS
}

/// The highest time that a quorum has reached, or `None` if too few clocks are known.
fn quorum_wall(clocks: &[(NodeId, Option<Wall>)]) -> Option<Wall> {
    let quorum = clocks.len() / 2 + 1;
    let mut known: Vec<Wall> = clocks.iter().filter_map(|(_, wall)| *wall).collect();
    known.sort_unstable_by(|a, b| b.cmp(a));
    known.get(quorum - 1).copied()
}

#[cfg(test)]
mod tests {
    use wharf_base::env::Env;

    use super::*;
    use crate::raft::common::Member;
    use crate::raft::common::clock::ManualClock;
    use crate::raft::transport::peers::home;

    fn wall(clocks: &[Option<u64>]) -> Option<u64> {
        let clocks: Vec<_> = clocks.iter().map(|wall| (1, wall.map(Wall))).collect();
        quorum_wall(&clocks).map(|wall| wall.0)
    }

    #[test]
    fn one_wrong_clock_has_no_effect() {
        assert_eq!(wall(&[Some(100), Some(101), Some(99)]), Some(100));
        assert_eq!(wall(&[Some(100), Some(101), Some(999_999)]), Some(101));
        assert_eq!(wall(&[Some(100), Some(101), Some(0)]), Some(100));
        assert_eq!(wall(&[Some(999_999), Some(101), None]), Some(101));
        assert_eq!(wall(&[Some(100), None, None]), None);
        assert_eq!(wall(&[Some(100)]), Some(100));
        assert_eq!(wall(&[]), None);
    }

    /// Node 1 of three voters, with its clock.
    fn three(wall: u64) -> (Arc<Peers>, Arc<ManualClock>) {
        let manual = Arc::new(ManualClock(wall.into()));
        let env = Env { clock: manual.clone(), ..Env::real() };
        let peers = Peers::new(1, Member::default(), home(1, 1), 1, env);
        let members = [1, 2, 3].map(|node| (node, Member::default()));
        peers.set_members(1, members.iter().map(|(node, member)| (*node, member, true)));
        (Arc::new(peers), manual)
    }

    fn report_clock(peers: &Peers, node: NodeId, wall_ms: u64) {
        peers.record_response(node, 0, Some(wharf_base::proto::internal::Health { wall_ms, ..Default::default() }));
    }

    #[tokio::test(start_paused = true)]
    async fn the_wall_time_is_set_back_only_if_it_is_far_ahead_of_the_quorum() {
        let (peers, _) = three(50_000);
        [2, 3].into_iter().for_each(|node| report_clock(&peers, node, 50_000));
        let stamp_after = |applied_wall| {
            let applied = Arc::new(AppliedTime::default());
            applied.note(0, applied_wall);
            let stamper = Stamper::new(applied, Arc::clone(&peers));
            stamper.start();
            stamper.stamp().1.0
        };
        let lead = 50_000 + limits::CLOCK_SKEW_MS;
        assert_eq!([0, lead, lead + 1].map(stamp_after), [50_000, lead, 50_000]);
    }

    #[tokio::test(start_paused = true)]
    async fn skewed_clocks_are_reported_and_stale_ones_are_ignored() {
        let (peers, manual) = three(100_000);
        let stamper = Stamper::new(Arc::default(), Arc::clone(&peers));
        stamper.start();
        report_clock(&peers, 2, 100_000 + limits::CLOCK_SKEW_MS);
        report_clock(&peers, 3, 100_000);
        assert_eq!(stamper.skewed(), []);
        report_clock(&peers, 2, 100_000 + limits::CLOCK_SKEW_MS + 1);
        assert_eq!(stamper.skewed(), [(2, limits::CLOCK_SKEW_MS as i64 + 1)]);
        assert_eq!(stamper.stamp().1, Wall(100_000));
        // Once the other clocks are stale, the wall time stands still, whatever this node's clock says.
        tokio::time::advance(Duration::from_millis(limits::PEER_CLOCK_STALE_MS)).await;
        manual.0.store(500_000, Ordering::Relaxed);
        assert_eq!(stamper.stamp().1, Wall(100_000));
        assert_eq!(stamper.skewed(), []);
    }

    #[tokio::test(start_paused = true)]
    async fn a_paused_leader_advances_ticks_by_one_step_at_most() {
        let peers = Peers::new(1, Member::default(), home(1, 1), 1, Env::real());
        let applied = Arc::new(AppliedTime::default());
        applied.note(5_000, 0);
        let stamper = Stamper::new(Arc::clone(&applied), Arc::new(peers));
        stamper.start();
        assert_eq!(stamper.ticks().0, 5_000);
        tokio::time::advance(Duration::from_millis(400)).await;
        assert_eq!(stamper.ticks().0, 5_400);
        tokio::time::advance(Duration::from_secs(60)).await;
        assert_eq!(stamper.ticks().0, 6_000, "at most a second past what is applied");
        applied.note(6_000, 0);
        assert_eq!(stamper.ticks().0, 6_000, "and the rest is not made up");
        tokio::time::advance(Duration::from_millis(10)).await;
        assert_eq!(stamper.ticks().0, 6_010);
    }
}
