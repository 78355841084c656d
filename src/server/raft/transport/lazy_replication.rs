//! Thrifty replication: a follower that the quorum does without gets entries several at a time.
//!
//! An append costs a follower a write, a sync and four wake-ups, whatever is in it. While entries follow each other
//! closely and are committed before a follower has answered them, that one is *spare*: its appends are joined for some
//! milliseconds. `docs/adr/performance.md#lazy-replication` has the reasons.
//!
//! Invariants: all that Raft sends is sent, in its order; to Raft this is a slower link. No more followers are spare than a
//! quorum can do without, and none at which a client waits. Nothing is held beyond the [`Bounds`] of the load at the
//! time when it came.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::time::Duration;

use futures::Stream;
use futures::stream::{Fuse, StreamExt};
use openraft::EntryPayload;
use openraft::alias::LogIdOf;
use tokio::time::{Instant, timeout_at};
use wharf_base::types::limits;

use super::commit_notices::{Append, reach};
use crate::raft::types::TypeConfig;

const AGAIN: Duration = Duration::from_millis(limits::SPARE_AGAIN_MS);
/// The load is steady after so many entries in a row, each close to the one before.
const STEADY: u32 = 16;

/// For how long and how much is held.
struct Bounds {
    hold: Duration,
    /// The same of what is not committed meanwhile.
    hedge: Duration,
    /// Entries that are further apart, or larger than a quarter of `bytes`, end a steady load.
    close: Duration,
    bytes: usize,
}

/// Of small entries, whose round takes less than a millisecond.
const LIGHT: Bounds = Bounds {
    hold: Duration::from_millis(limits::SPARE_HOLD_MS),
    hedge: Duration::from_millis(limits::SPARE_HEDGE_MS),
    close: Duration::from_millis(limits::SPARE_HOLD_MS / 2),
    bytes: limits::SPARE_HOLD_BYTES,
};

/// While some are too large for those: a round takes several milliseconds then, as a rule.
const HEAVY: Bounds = {
    let hold = Duration::from_millis(limits::SPARE_HEAVY_HOLD_MS);
    Bounds { hold, hedge: hold, close: hold, bytes: limits::SPARE_HEAVY_HOLD_BYTES }
};

/// How many of a leader's followers are spare.
#[derive(Default)]
pub struct Spares(AtomicUsize);

/// One of them, until it is dropped.
pub struct Seat(Arc<Spares>);

impl Spares {
    /// None: as many as `most` are spare already.
    pub fn seat(self: &Arc<Self>, most: usize) -> Option<Seat> {
        self.0.fetch_update(Relaxed, Relaxed, |taken| (taken < most).then_some(taken + 1)).ok()?;
        Some(Seat(Arc::clone(self)))
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Relaxed);
    }
}

/// What a follower said last on its stream.
#[derive(Default)]
pub struct Follower {
    flushed: AtomicU64,
    patient: AtomicBool,
}

impl Follower {
    pub fn answered(&self, flushed: u64, patient: bool) {
        self.flushed.store(flushed, Relaxed);
        self.patient.store(patient, Relaxed);
    }
}

/// The stream as it goes to this follower.
pub fn sparing(
    input: impl Stream<Item = Append> + Unpin,
    follower: Arc<Follower>,
    find_seat: impl Fn() -> Option<Seat>,
) -> impl Stream<Item = Append> {
    let (input, now) = (input.fuse(), Instant::now());
    let thrift = Thrift {
        input,
        ahead: None,
        follower,
        find_seat,
        seat: None,
        needed_until: now,
        heavy_until: now,
        entries_at: now,
        in_a_row: 0,
    };
    futures::stream::unfold(thrift, |mut thrift| async move { Some((thrift.next().await?, thrift)) })
}

struct Thrift<S, F> {
    input: Fuse<S>,
    /// What came while others were held, and could not join them.
    ahead: Option<Append>,
    follower: Arc<Follower>,
    find_seat: F,
    seat: Option<Seat>,
    /// It is not spare before this.
    needed_until: Instant,
    /// The load is heavy until then.
    heavy_until: Instant,
    /// When the last entries came, and how many closely before them.
    entries_at: Instant,
    in_a_row: u32,
}

impl<S: Stream<Item = Append> + Unpin, F: Fn() -> Option<Seat>> Thrift<S, F> {
    async fn next(&mut self) -> Option<Append> {
        let mut append = match self.ahead.take() {
            Some(append) => append,
            None => self.input.next().await?,
        };
        let now = self.note(&append);
        if self.is_spare(&append, now) {
            self.gather(&mut append, now).await;
        }
        Some(append)
    }

    /// Notes the pace of entries; answers the time.
    fn note(&mut self, append: &Append) -> Instant {
        let now = Instant::now();
        let bytes = bytes(append);
        if bytes > LIGHT.bytes / 4 {
            self.heavy_until = now + HEAVY.close;
        }
        let bounds = self.bounds(now);
        if now - self.entries_at > bounds.close || bytes > bounds.bytes / 4 {
            self.in_a_row = 0;
        }
        if !append.entries.is_empty() {
            (self.entries_at, self.in_a_row) = (now, self.in_a_row.saturating_add(1));
        }
        now
    }

    fn bounds(&self, now: Instant) -> &'static Bounds {
        if now < self.heavy_until { &HEAVY } else { &LIGHT }
    }

    fn is_spare(&mut self, append: &Append, now: Instant) -> bool {
        if !self.follower.patient.load(Relaxed) {
            self.needed_until = now + AGAIN;
        }
        let overtaken = append.leader_commit.is_some_and(|commit| commit.index > self.follower.flushed.load(Relaxed));
        if self.in_a_row < STEADY || now < self.needed_until {
            self.seat = None;
        } else if self.seat.is_none() && overtaken {
            self.seat = (self.find_seat)();
        }
        self.seat.is_some()
    }

    /// Adds to `held` what follows it, for as long as the others commit without it.
    async fn gather(&mut self, held: &mut Append, began: Instant) {
        let (bounds, mut held_bytes) = (self.bounds(began), bytes(held));
        // How far each append reaches, and when it came.
        let mut open: VecDeque<(Option<LogIdOf<TypeConfig>>, Instant)> = VecDeque::from([(reach(held), began)]);
        loop {
            open.retain(|(reach, _)| *reach > held.leader_commit);
            let hedge = open.front().map(|(_, came)| *came + bounds.hedge);
            let until = hedge.into_iter().fold(began + bounds.hold, Instant::min);
            let Ok(Some(next)) = timeout_at(until, self.input.next()).await else { break };
            held_bytes += bytes(&next);
            if next.vote != held.vote || next.prev_log_id != reach(held) || held_bytes > bounds.bytes {
                self.ahead = Some(next);
                break;
            }
            let now = self.note(&next);
            open.push_back((reach(&next), now));
            held.entries.extend(next.entries);
            held.leader_commit = next.leader_commit;
            // A timeout does not end what is ready each time that it is asked.
            if now >= began + bounds.hold {
                break;
            }
        }
        // Whatever ended it: if the others have stalled, this follower is needed.
        let now = Instant::now();
        if open.iter().any(|(reach, came)| *reach > held.leader_commit && *came + bounds.hedge <= now) {
            (self.seat, self.needed_until) = (None, now + AGAIN);
        }
    }
}

/// Raft's own entries count as too large to be held: a change of members changes who is spare.
fn bytes(append: &Append) -> usize {
    let each = append.entries.iter().map(|entry| match &entry.payload {
        EntryPayload::Normal(batch) => batch.0.len(),
        EntryPayload::Blank | EntryPayload::Membership(_) => HEAVY.bytes + 1,
    });
    each.sum()
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep_until;

    use super::*;
    use crate::raft::tests::append;
    use crate::raft::types::EntryBytes;

    const ENTRIES: u64 = 300;

    /// Entries that come at even distances to a follower that is always behind.
    struct Load {
        every_ms: u64,
        bytes: usize,
        /// What is committed when an entry comes.
        commit: fn(u64) -> u64,
        patient: bool,
        seats: usize,
    }

    const USUAL: Load = Load { every_ms: 1, bytes: 100, commit: |index| index, patient: true, seats: 1 };
    const LARGE: Load = Load { bytes: limits::SPARE_HOLD_BYTES, ..USUAL };

    impl Load {
        /// For how many milliseconds each entry is held, and in how many appends they go.
        async fn run(self) -> (Vec<u64>, u64) {
            let (follower, spares, began) =
                (Arc::new(Follower::default()), Arc::new(Spares::default()), Instant::now());
            follower.answered(0, self.patient);
            let due = |index| began + Duration::from_millis(index * self.every_ms);
            let input = futures::stream::iter(0..ENTRIES).then(|before| async move {
                sleep_until(due(before)).await;
                let mut append = append(before, 1, (self.commit)(before));
                append.entries[0].payload = EntryPayload::Normal(EntryBytes(vec![0; self.bytes].into()));
                append
            });
            let mut output = Box::pin(sparing(Box::pin(input), follower, || spares.seat(self.seats)));
            let (mut held, mut appends) = (Vec::new(), 0);
            while let Some(append) = output.next().await {
                assert_eq!(append.prev_log_id.unwrap().index, held.len() as u64);
                assert!(bytes(&append) <= if self.bytes > LIGHT.bytes / 4 { HEAVY.bytes } else { LIGHT.bytes });
                for entry in append.entries {
                    held.push(due(held.len() as u64).elapsed().as_millis() as u64);
                    assert_eq!(entry.log_id.index, held.len() as u64);
                }
                assert_eq!(append.leader_commit.unwrap().index, (self.commit)(held.len() as u64 - 1));
                appends += 1;
            }
            assert_eq!(held.len() as u64, ENTRIES);
            assert!(spares.seat(1).is_some(), "its seat is free again");
            (held, appends)
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_spare_follower_gets_all_in_order_in_few_appends() {
        let (held, appends) = USUAL.run().await;
        assert_eq!(held.iter().max(), Some(&limits::SPARE_HOLD_MS));
        assert!(appends < ENTRIES / 5, "{appends}");
        let (_, appends) = Load { bytes: limits::SPARE_HOLD_BYTES / 4, ..USUAL }.run().await;
        assert!(appends < ENTRIES / 3, "{appends}");
    }

    #[tokio::test(start_paused = true)]
    async fn when_the_others_stall_it_gets_all_at_once() {
        let stall = |index| if (50..70).contains(&index) { 50 } else { index };
        let (held, _) = Load { commit: stall, ..USUAL }.run().await;
        let (needed, later) = held[50..].split_at(limits::SPARE_AGAIN_MS as usize);
        assert!(needed[..5].iter().all(|ms| *ms <= limits::SPARE_HEDGE_MS), "{needed:?}");
        assert!(needed[5..].iter().all(|ms| *ms == 0), "{needed:?}");
        assert!(later.contains(&limits::SPARE_HOLD_MS));
    }

    #[tokio::test(start_paused = true)]
    async fn large_entries_are_held_for_longer_until_the_others_stall() {
        let late = |index: u64| index.saturating_sub(2 * limits::SPARE_HEDGE_MS);
        let (held, appends) = Load { commit: late, ..LARGE }.run().await;
        assert_eq!(held.iter().max(), Some(&limits::SPARE_HEAVY_HOLD_MS));
        assert!(appends < ENTRIES / 5, "{appends}");
        let (_, appends) = Load { bytes: limits::SPARE_HEAVY_HOLD_BYTES / 4, ..USUAL }.run().await;
        assert!(appends < ENTRIES / 3, "{appends}");
        let (held, _) = Load { commit: |index| index.min(50), ..LARGE }.run().await;
        assert!(held[50 + 2 * limits::SPARE_HEAVY_HOLD_MS as usize..150].iter().all(|ms| *ms == 0), "{held:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn nothing_is_held_that_is_rare_large_awaited_or_needed() {
        for load in [
            Load { every_ms: 5, ..USUAL },
            Load { every_ms: limits::SPARE_HEAVY_HOLD_MS + 1, ..LARGE },
            Load { bytes: limits::SPARE_HEAVY_HOLD_BYTES / 2, ..USUAL },
            Load { patient: false, ..USUAL },
            Load { seats: 0, ..USUAL },
            Load { commit: |_| 0, ..USUAL },
        ] {
            assert_eq!(load.run().await, (vec![0; ENTRIES as usize], ENTRIES));
        }
    }
}
