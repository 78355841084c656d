//! Yields the CPU before a large entry is applied.
//!
//! Apply cannot be interrupted, and shares its thread with the sockets, so it first lets other tasks run. A follower under heavy
//! load also yields to other threads: commits wait for its log and for the leader, but not for its apply. See
//! `docs/adr/performance.md#yielding-the-cpu`.
//!
//! Invariants: yielding waits only for work that is ready to run. A follower that is `MAX_ENTRIES_BEHIND_TO_YIELD` entries behind
//! does not yield to threads, so yielding cannot put it further behind than that.

use wharf_base::types::limits;

/// Before a larger entry, ready tasks send their acknowledgements and the previous entry's deliveries. That keeps disks,
/// followers and workers busy during the apply.
const SLOW_ENTRY_BYTES: usize = 1 << 10;
/// An entry with this many changes indicates heavy load. Under a lighter load, apply is too short to delay anything, and a busy
/// process on the same host could keep the CPU for longer than a Raft round.
const HEAVY_LOAD_CHANGES: usize = 256;
/// The threads that run during the first yield often deliver more entries, which wake the log's thread. It runs in the second.
const THREAD_YIELDS: usize = 2;

/// The load on a node just before it applies an entry.
#[derive(Clone, Copy)]
pub struct NodeLoad {
    pub leads: bool,
    /// The number of changes that the previous entry made.
    pub changes: usize,
    /// The number of committed entries after this one.
    pub behind: u64,
}

/// Yields as needed before an entry of this size is applied. `yield_thread` gives the CPU to other threads.
pub async fn yield_before_apply(entry_bytes: usize, node_load: impl FnOnce() -> NodeLoad, yield_thread: impl Fn()) {
    if entry_bytes <= SLOW_ENTRY_BYTES {
        return;
    }
    let NodeLoad { leads, changes, behind } = node_load();
    tokio::task::yield_now().await;
    if !leads && changes >= HEAVY_LOAD_CHANGES && behind < limits::MAX_ENTRIES_BEHIND_TO_YIELD {
        for _ in 0..THREAD_YIELDS {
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

    fn yields(entry_bytes: usize, node_load: impl FnOnce() -> NodeLoad) -> (usize, usize) {
        let threads = Cell::new(0);
        let mut future = pin!(yield_before_apply(entry_bytes, node_load, || threads.set(threads.get() + 1)));
        let tasks = std::iter::repeat_with(|| future.as_mut().now_or_never()).take_while(Option::is_none).count();
        (tasks, threads.get())
    }

    #[test]
    fn only_a_follower_that_keeps_up_with_heavy_load_yields_to_threads() {
        let most = limits::MAX_ENTRIES_BEHIND_TO_YIELD;
        let heavy = NodeLoad { leads: false, changes: HEAVY_LOAD_CHANGES, behind: most - 1 };
        assert_eq!(yields(SLOW_ENTRY_BYTES + 1, || heavy), (1 + THREAD_YIELDS, THREAD_YIELDS));
        for other in [
            NodeLoad { leads: true, ..heavy },
            NodeLoad { changes: HEAVY_LOAD_CHANGES - 1, ..heavy },
            NodeLoad { behind: most, ..heavy },
        ] {
            assert_eq!(yields(SLOW_ENTRY_BYTES + 1, || other), (1, 0));
        }
        assert_eq!(yields(SLOW_ENTRY_BYTES, || panic!("the load is not read for a small entry")), (0, 0));
    }
}
