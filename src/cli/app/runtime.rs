//! Builds the tokio runtime for a command. See `docs/adr/performance.md#batching` for the design.

use std::io;
use std::num::NonZero;

use tokio::runtime::{Builder, Runtime};

use crate::allocator::{cache, purge};

/// How many ready tasks are polled before the runtime checks sockets and timers and resumes tasks that yielded. Each active
/// connection needs a few polls.
const EVENT_INTERVAL: u32 = 2_048;

/// A multi-threaded runtime, so that a command can block while its tasks continue.
pub fn multi_threaded() -> io::Result<Runtime> {
    threaded().build()
}

/// The runtime for a node or the load generator.
///
/// With one thread it uses the current-thread scheduler, which runs tasks in wake order: all requests that have arrived are
/// read before any is processed, so they form batches. The work-stealing scheduler would finish each request first.
///
/// The worker threads and the calling thread get allocator caches, and a background thread returns free memory to the OS.
pub fn for_load() -> io::Result<Runtime> {
    purge::start()?;
    cache::open();
    if threads() > 1 {
        // Only worker threads park, so the threads of the blocking pool get no cache.
        return threaded().on_thread_park(cache::open).on_thread_stop(cache::close).build();
    }
    Builder::new_current_thread().event_interval(EVENT_INTERVAL).enable_all().build()
}

fn threaded() -> Builder {
    let mut builder = Builder::new_multi_thread();
    builder.worker_threads(threads()).enable_all();
    builder
}

/// Half of the CPUs, leaving the rest to the log's thread and kernel networking. `TOKIO_WORKER_THREADS` overrides it.
fn threads() -> usize {
    let configured = std::env::var("TOKIO_WORKER_THREADS").ok().and_then(|threads| threads.parse().ok());
    configured
        .or_else(|| std::thread::available_parallelism().ok().and_then(|all| NonZero::new(all.get().div_ceil(2))))
        .map_or(1, NonZero::get)
}
