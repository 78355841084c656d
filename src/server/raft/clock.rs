//! The stamps of a batch, made by the leader: cluster time and the calendar.
//!
//! Invariants: ticks never go back, and pass the last applied ones by at most
//! `MAX_TICK_STEP_MS`, so that a leader that lay frozen or alone ages no lease; what it missed is
//! not made up. The wall is the highest time that a quorum of the voters' clocks has reached: one
//! wrong clock moves nothing. Each node holds back a step of its own clock for a while, so a brief jump of
//! many clocks moves nothing either. The wall goes back only if it is far ahead of the quorum.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use wharf_base::env::Clock;
use wharf_base::types::{NodeId, Ticks, Wall, limits};

use super::transport::peers::{Heard, Peers};

/// The last stamps that were applied; the adapter notes them, the clock counts on from them.
#[derive(Default)]
pub struct AppliedTime {
    ticks: AtomicU64,
    wall: AtomicU64,
}

impl AppliedTime {
    pub fn note(&self, ticks: u64, wall: u64) {
        self.ticks.fetch_max(ticks, Ordering::Relaxed);
        self.wall.store(wall, Ordering::Relaxed);
    }

    /// The state was replaced by a later one.
    pub fn reset(&self, ticks: Ticks, wall: Wall) {
        self.ticks.store(ticks.0, Ordering::Relaxed);
        self.wall.store(wall.0, Ordering::Relaxed);
    }
}

/// A wall clock that follows a step of the system clock only after `CLOCK_JUMP_HOLD_MS`.
pub struct SteadyClock {
    system: Arc<dyn Clock>,
    steady: Mutex<Steady>,
}

struct Steady {
    /// The last reading that was accepted, and when.
    accepted: (Wall, Instant),
    /// Since when readings have been far from it.
    held_since: Option<Instant>,
    last_jump: Option<(Instant, i64)>,
}

/// One reading of a node's clock.
#[derive(Clone, Copy, Debug)]
pub struct Reading {
    pub system: Wall,
    pub steady: Wall,
}

impl SteadyClock {
    pub fn new(system: Arc<dyn Clock>) -> Self {
        let steady = Steady { accepted: (system.wall(), Instant::now()), held_since: None, last_jump: None };
        Self { system, steady: Mutex::new(steady) }
    }

    pub fn read(&self) -> Reading {
        let mut steady = self.steady.lock();
        let (system, now) = (self.system.wall(), Instant::now());
        let expected = steady.accepted.0.plus((now - steady.accepted.1).as_millis() as u64);
        let jump = system.0 as i64 - expected.0 as i64;
        if jump.unsigned_abs() > limits::CLOCK_SKEW_MS {
            steady.last_jump = Some((now, jump));
            if now - *steady.held_since.get_or_insert(now) < Duration::from_millis(limits::CLOCK_JUMP_HOLD_MS) {
                return Reading { system, steady: expected };
            }
        }
        (steady.accepted, steady.held_since) = ((system, now), None);
        Reading { system, steady: system }
    }

    /// When the system clock was last far from this one, and by how many milliseconds.
    pub fn last_jump(&self) -> Option<(Instant, i64)> {
        self.read();
        self.steady.lock().last_jump
    }
}

struct Counting {
    /// Ticks at `since`.
    base: u64,
    since: Instant,
    /// The last that was given out.
    ticks: u64,
    wall: u64,
}

/// See the module.
pub struct Stamper {
    applied: Arc<AppliedTime>,
    peers: Arc<Peers>,
    counting: Mutex<Counting>,
}

impl Stamper {
    pub fn new(applied: Arc<AppliedTime>, peers: Arc<Peers>) -> Self {
        let counting = Counting { base: 0, since: Instant::now(), ticks: 0, wall: 0 };
        Self { applied, peers, counting: Mutex::new(counting) }
    }

    /// This node leads from now on, and its state has all that was committed before.
    pub fn start(&self) {
        let base = self.applied.ticks.load(Ordering::Relaxed);
        let wall = self.applied.wall.load(Ordering::Relaxed);
        *self.counting.lock() = Counting { base, since: Instant::now(), ticks: base, wall };
    }

    /// Subtracts from the time that has passed. Ticks do not go back, but stand still until it has passed again.
    pub fn discount(&self, time: Duration) {
        let mut counting = self.counting.lock();
        counting.since = (counting.since + time).min(Instant::now());
    }

    /// The stamps of the next batch.
    pub fn stamp(&self) -> (Ticks, Wall) {
        let quorum = quorum_wall(&self.clocks(|reading| reading.steady));
        let mut counting = self.counting.lock();
        let ticks = self.tick(&mut counting);
        (Ticks(ticks), self.calendar(&mut counting, quorum))
    }

    /// What `stamp` would give.
    pub fn ticks(&self) -> Ticks {
        Ticks(self.tick(&mut self.counting.lock()))
    }

    /// What `stamp` would give.
    pub fn wall(&self) -> Wall {
        let quorum = quorum_wall(&self.clocks(|reading| reading.steady));
        self.calendar(&mut self.counting.lock(), quorum)
    }

    /// Without a quorum of clocks the calendar stands.
    fn calendar(&self, counting: &mut Counting, quorum: Option<Wall>) -> Wall {
        let applied = self.applied.wall.load(Ordering::Relaxed);
        let reached = counting.wall.max(applied);
        counting.wall = match quorum {
            Some(quorum) if is_far_ahead(Wall(reached), quorum) => quorum.0,
            _ => reached.max(quorum.map_or(0, |wall| wall.0)),
        };
        Wall(counting.wall)
    }

    fn tick(&self, counting: &mut Counting) -> u64 {
        let now = Instant::now();
        let counted = counting.base + (now - counting.since).as_millis() as u64;
        let most = self.applied.ticks.load(Ordering::Relaxed) + limits::MAX_TICK_STEP_MS;
        if counted > most {
            // Time that nobody saw pass does not count.
            counting.base = most;
            counting.since = now;
        }
        counting.ticks = counting.ticks.max(counted.min(most));
        counting.ticks
    }

    /// Each voter's clock as it stands now, if it was heard lately.
    fn clocks(&self, which: fn(Reading) -> Wall) -> Vec<(NodeId, Option<Wall>)> {
        let own = which(self.peers.clock.read());
        let now = Instant::now();
        let stale = Duration::from_millis(limits::PEER_CLOCK_STALE_MS);
        let clock = |(node, heard): (NodeId, Option<Heard>)| {
            if node == self.peers.node {
                return (node, Some(own));
            }
            let heard = heard.filter(|heard| now - heard.at < stale);
            (node, heard.map(|heard| which(heard.clock).plus((now - heard.at).as_millis() as u64)))
        };
        self.peers.voters().into_iter().map(clock).collect()
    }

    /// The voters whose clocks are far from the quorum's: (node, ms ahead or behind).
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

/// Whether cluster time is to be set back to the quorum's. A smaller lead is waited out.
pub fn is_far_ahead(cluster: Wall, quorum: Wall) -> bool {
    cluster.since(quorum) > limits::CLOCK_SKEW_MS
}

/// The highest time that a quorum has reached. None: too few are known.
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
    use crate::raft::transport::peers::home;
    use crate::raft::types::Member;

    fn wall(clocks: &[Option<u64>]) -> Option<u64> {
        let clocks: Vec<_> = clocks.iter().map(|wall| (1, wall.map(Wall))).collect();
        quorum_wall(&clocks).map(|wall| wall.0)
    }

    #[test]
    fn one_wrong_clock_moves_nothing() {
        assert_eq!(wall(&[Some(100), Some(101), Some(99)]), Some(100));
        assert_eq!(wall(&[Some(100), Some(101), Some(999_999)]), Some(101));
        assert_eq!(wall(&[Some(100), Some(101), Some(0)]), Some(100));
        assert_eq!(wall(&[Some(999_999), Some(101), None]), Some(101));
        assert_eq!(wall(&[Some(100), None, None]), None);
        assert_eq!(wall(&[Some(100)]), Some(100));
        assert_eq!(wall(&[]), None);
    }

    /// A calendar that a test sets.
    #[derive(Default)]
    struct Hands(AtomicU64);

    impl wharf_base::env::Clock for Hands {
        fn wall(&self) -> Wall {
            Wall(self.0.load(Ordering::Relaxed))
        }
    }

    /// Node 1 of three voters, with its clock.
    fn three(wall: u64) -> (Arc<Peers>, Arc<Hands>) {
        let hands = Arc::new(Hands(wall.into()));
        let env = Env { clock: hands.clone(), ..Env::real() };
        let peers = Peers::new(1, Member::default(), home(1, 1), 1, env);
        let members = [1, 2, 3].map(|node| (node, Member::default()));
        peers.set_members(1, members.iter().map(|(node, member)| (*node, member, true)));
        (Arc::new(peers), hands)
    }

    fn tells(peers: &Peers, node: NodeId, wall_ms: u64) {
        peers.heard(node, 0, Some(wharf_base::proto::internal::Health { wall_ms, ..Default::default() }));
    }

    #[tokio::test(start_paused = true)]
    async fn a_small_lead_over_the_quorum_is_waited_out_and_a_large_one_is_given_up() {
        let (peers, _) = three(50_000);
        [2, 3].into_iter().for_each(|node| tells(&peers, node, 50_000));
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
    async fn a_step_of_the_system_clock_is_followed_only_once_it_has_lasted() {
        const YEAR: u64 = 365 * 24 * 3_600_000;
        let hands = Arc::new(Hands(YEAR.into()));
        let clock = SteadyClock::new(hands.clone());
        let read_after = async |ms, system| {
            tokio::time::advance(Duration::from_millis(ms)).await;
            hands.0.store(system, Ordering::Relaxed);
            clock.read().steady.0
        };
        assert_eq!(read_after(100, YEAR + 150).await, YEAR + 150);
        assert_eq!(clock.last_jump(), None);
        assert_eq!(read_after(50, 2 * YEAR + 200).await, YEAR + 200);
        assert_eq!(read_after(1_500, YEAR + 1_700).await, YEAR + 1_700);
        assert_eq!(clock.last_jump().map(|(_, ms)| ms), Some(YEAR as i64));
        assert_eq!(read_after(300, 5).await, YEAR + 2_000);
        assert_eq!(read_after(limits::CLOCK_JUMP_HOLD_MS, 30_005).await, 30_005);
    }

    #[tokio::test(start_paused = true)]
    async fn clocks_that_differ_are_named_and_those_not_heard_lately_do_not_count() {
        let (peers, hands) = three(100_000);
        let stamper = Stamper::new(Arc::default(), Arc::clone(&peers));
        stamper.start();
        tells(&peers, 2, 100_000 + limits::CLOCK_SKEW_MS);
        tells(&peers, 3, 100_000);
        assert_eq!(stamper.skewed(), []);
        tells(&peers, 2, 100_000 + limits::CLOCK_SKEW_MS + 1);
        assert_eq!(stamper.skewed(), [(2, limits::CLOCK_SKEW_MS as i64 + 1)]);
        assert_eq!(stamper.stamp().1, Wall(100_000));
        // The others fall silent: the calendar stands, whatever this node's own clock says.
        tokio::time::advance(Duration::from_millis(limits::PEER_CLOCK_STALE_MS)).await;
        hands.0.store(500_000, Ordering::Relaxed);
        assert_eq!(stamper.stamp().1, Wall(100_000));
        assert_eq!(stamper.skewed(), []);
    }

    #[tokio::test(start_paused = true)]
    async fn a_frozen_leader_ages_no_lease() {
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
