//! Who goes first when an entry is to be applied.
//!
//! Apply cannot be interrupted, and shares its thread with the sockets. So before a large entry the other tasks have their turn. A
//! follower under a flood lets other threads go first too: everybody waits for its log and for the leader, and nobody for what it
//! applies. `docs/adr/0025` has the reasons.
//!
//! Invariants: nothing is waited for that is not ready to run. A follower that is `MAX_ENTRIES_BEHIND_TO_YIELD` behind yields to
//! no thread, so yielding leaves it no further behind than that.

use crate::types::limits;

/// Before a larger entry, all else that is ready has its turn: acknowledgements, and what the entry before brought. Then
/// disks, followers and workers are busy while this thread is.
const SLOW_ENTRY_BYTES: usize = 1 << 10;
/// So many changes of one entry tell of a flood. Under a lighter load apply is too short to hold anybody up, and a busy
/// neighbour would keep the processor for longer than a round takes.
const FLOOD_CHANGES: u64 = 256;
/// Those that ran the first time mostly brought the next entries, which wake the log's thread.
const TIMES: usize = 2;

/// How a node stands before an entry.
#[derive(Clone, Copy)]
pub struct Outlook {
    pub entry_bytes: usize,
    pub leads: bool,
    /// What the entry before it changed.
    pub changes: u64,
    /// Committed entries that follow it.
    pub behind: u64,
}

/// Who goes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum First {
    Nobody,
    Tasks,
    TasksAndThreads,
}

impl Outlook {
    /// Returns when it is the entry's turn.
    pub async fn give_way(self) {
        let first = self.first();
        if first != First::Nobody {
            tokio::task::yield_now().await;
        }
        if first == First::TasksAndThreads {
            for _ in 0..TIMES {
                std::thread::yield_now();
                tokio::task::yield_now().await;
            }
        }
    }

    fn first(self) -> First {
        if self.entry_bytes <= SLOW_ENTRY_BYTES {
            First::Nobody
        } else if self.leads || self.changes < FLOOD_CHANGES || self.behind >= limits::MAX_ENTRIES_BEHIND_TO_YIELD {
            First::Tasks
        } else {
            First::TasksAndThreads
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_follower_that_keeps_up_with_a_flood_yields_to_threads() {
        let most = limits::MAX_ENTRIES_BEHIND_TO_YIELD;
        let flood =
            Outlook { entry_bytes: SLOW_ENTRY_BYTES + 1, leads: false, changes: FLOOD_CHANGES, behind: most - 1 };
        assert_eq!(flood.first(), First::TasksAndThreads);
        assert_eq!(Outlook { leads: true, ..flood }.first(), First::Tasks);
        assert_eq!(Outlook { changes: FLOOD_CHANGES - 1, ..flood }.first(), First::Tasks);
        assert_eq!(Outlook { behind: most, ..flood }.first(), First::Tasks);
        assert_eq!(Outlook { entry_bytes: SLOW_ENTRY_BYTES, ..flood }.first(), First::Nobody);
    }
}
