//! Who goes first when an entry is to be applied.
//!
//! Apply cannot be interrupted, and shares its thread with the sockets. So before a large entry the other tasks have their turn. A
//! follower under a flood lets other threads go first too: everybody waits for its log and for the leader, and nobody for what it
//! applies. `docs/adr/performance.md#yielding-the-cpu` has the reasons.
//!
//! Invariants: nothing is waited for that is not ready to run. A follower that is `MAX_ENTRIES_BEHIND_TO_YIELD` behind yields to
//! no thread, so yielding leaves it no further behind than that.

use wharf_base::types::limits;

/// Before a larger entry, all else that is ready has its turn: acknowledgements, and what the entry before brought. Then
/// disks, followers and workers are busy while this thread is.
const SLOW_ENTRY_BYTES: usize = 1 << 10;
/// So many changes of one entry tell of a flood. Under a lighter load apply is too short to hold anybody up, and a busy
/// neighbour would keep the processor for longer than a round takes.
const FLOOD_CHANGES: usize = 256;
/// Those that ran the first time mostly brought the next entries, which wake the log's thread.
const TIMES: usize = 2;

/// How a node stands before an entry.
#[derive(Clone, Copy)]
pub struct Outlook {
    pub leads: bool,
    /// What the entry before it changed.
    pub changes: usize,
    /// Committed entries that follow it.
    pub behind: u64,
}

/// Returns when it is the turn of an entry of this size. `yield_thread` gives the processor to whoever is ready for it.
pub async fn give_way(entry_bytes: usize, outlook: impl FnOnce() -> Outlook, yield_thread: impl Fn()) {
    if entry_bytes <= SLOW_ENTRY_BYTES {
        return;
    }
    let Outlook { leads, changes, behind } = outlook();
    tokio::task::yield_now().await;
    if !leads && changes >= FLOOD_CHANGES && behind < limits::MAX_ENTRIES_BEHIND_TO_YIELD {
        for _ in 0..TIMES {
            yield_thread();
            tokio::task::yield_now().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::pin::pin;

    use futures::FutureExt;

    use super::*;

    /// How often tasks had their turn, and how often threads.
    fn turns(entry_bytes: usize, outlook: impl FnOnce() -> Outlook) -> (usize, usize) {
        let threads = Cell::new(0);
        let mut way = pin!(give_way(entry_bytes, outlook, || threads.set(threads.get() + 1)));
        let tasks = std::iter::repeat_with(|| way.as_mut().now_or_never()).take_while(Option::is_none).count();
        (tasks, threads.get())
    }

    #[test]
    fn only_a_follower_that_keeps_up_with_a_flood_yields_to_threads() {
        let most = limits::MAX_ENTRIES_BEHIND_TO_YIELD;
        let flood = Outlook { leads: false, changes: FLOOD_CHANGES, behind: most - 1 };
        assert_eq!(turns(SLOW_ENTRY_BYTES + 1, || flood), (1 + TIMES, TIMES));
        for other in [
            Outlook { leads: true, ..flood },
            Outlook { changes: FLOOD_CHANGES - 1, ..flood },
            Outlook { behind: most, ..flood },
        ] {
            assert_eq!(turns(SLOW_ENTRY_BYTES + 1, || other), (1, 0));
        }
        assert_eq!(turns(SLOW_ENTRY_BYTES, || panic!("a small entry does not even look")), (0, 0));
    }
}
