//! The threads that a verb runs on. `docs/adr/performance.md#batching` has the reasons.

use std::io;
use std::num::NonZero;

use tokio::runtime::{Builder, Runtime};

use crate::allocator::{purge, stock};

/// So many tasks run, if as many are ready, before sockets and timers are looked at again and those that yielded go on. It
/// takes a few for each connection that has something to say.
const POLLS_A_TURN: u32 = 2_048;

/// For verbs that may block while their tasks go on.
pub fn ordinary() -> io::Result<Runtime> {
    threaded().build()
}

/// For a node, and for what loads one. Where they have a single thread, tasks run in the order in which they were woken: all
/// that has arrived is read before any of it is passed on. The other scheduler follows each request to its end first.
///
/// The threads that run tasks keep a stock of small blocks; the caller's does for as long as the process lives. Another gives
/// free memory back.
pub fn for_load() -> io::Result<Runtime> {
    purge::start()?;
    stock::open();
    if threads() > 1 {
        // Only those that run tasks ever park, not those that block.
        return threaded().on_thread_park(stock::open).on_thread_stop(stock::close).build();
    }
    Builder::new_current_thread().event_interval(POLLS_A_TURN).enable_all().build()
}

fn threaded() -> Builder {
    let mut builder = Builder::new_multi_thread();
    builder.worker_threads(threads()).enable_all();
    builder
}

/// Half of the processors, for the other half has the log's thread and the kernel's network to carry.
/// `TOKIO_WORKER_THREADS` sets another number.
fn threads() -> usize {
    let told = std::env::var("TOKIO_WORKER_THREADS").ok().and_then(|threads| threads.parse().ok());
    told.or_else(|| std::thread::available_parallelism().ok().and_then(|all| NonZero::new(all.get().div_ceil(2))))
        .map_or(1, NonZero::get)
}
