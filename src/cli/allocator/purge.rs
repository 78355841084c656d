//! Free memory goes back to the system, from a thread of its own.
//!
//! mimalloc leaves that to whoever asks it for a block. Under load that is the thread that carries it, each second; at rest it may
//! be nobody. Here memory goes back at rest, and under load now and then. `docs/adr/performance.md#releasing-free-memory` has the reasons.

use std::ffi::c_long;
use std::time::Duration;
use std::{io, thread};

use libmimalloc_sys::{mi_collect, mi_option_set_default, mi_option_t, mi_thread_init};
use rustix::time::{ClockId, clock_gettime};

/// `mi_option_purge_delay` of mimalloc.h, which the crate does not name.
const PURGE_DELAY: mi_option_t = 15;
/// What mimalloc is told to wait before it purges by itself: longer than this thread does.
const OWN_DELAY_MS: c_long = 60_000;

const LOOK_EVERY: Duration = Duration::from_secs(1);
/// A process is at rest that took no more of a processor between two looks.
const REST: Duration = Duration::from_millis(100);
/// Under load, memory goes back after so many looks: as long as jemalloc keeps it.
const LOOKS_UNDER_LOAD: u32 = 10;

/// For as long as the process lives. `MIMALLOC_PURGE_DELAY` still counts: -1 keeps all memory.
///
/// Call it before starting other threads. Otherwise mimalloc keeps its own, shorter delay as well.
#[expect(unsafe_code, reason = "they take plain values; the option is set only while there is no other thread")]
#[expect(clippy::disallowed_methods, reason = "nothing tells that a process has come to rest")]
pub fn start() -> io::Result<()> {
    if is_only_thread() {
        // SAFETY: mimalloc's options are not synchronized. No other thread exists, and only this one could start one.
        unsafe { mi_option_set_default(PURGE_DELAY, OWN_DELAY_MS) };
    }
    let purge = || {
        // A thread that mimalloc does not know collects nothing.
        unsafe { mi_thread_init() };
        let mut watch = Watch::default();
        loop {
            thread::sleep(LOOK_EVERY);
            if watch.is_due(clock_gettime(ClockId::ProcessCPUTime).try_into().unwrap_or_default()) {
                unsafe { mi_collect(true) };
            }
        }
    };
    thread::Builder::new().name("purge".to_owned()).spawn(purge).map(drop)
}

fn is_only_thread() -> bool {
    std::fs::read_dir("/proc/self/task").is_ok_and(|threads| threads.count() == 1)
}

#[derive(Default)]
struct Watch {
    worked: Duration,
    /// Since the last purge.
    looks: u32,
}

impl Watch {
    /// At each look. `worked`: all the processor time that the process has taken.
    fn is_due(&mut self, worked: Duration) -> bool {
        let rests = worked.saturating_sub(std::mem::replace(&mut self.worked, worked)) <= REST;
        self.looks = if rests { 0 } else { (self.looks + 1) % LOOKS_UNDER_LOAD };
        self.looks == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_goes_back_at_rest_and_now_and_then_under_load() {
        let (mut watch, mut worked) = (Watch::default(), Duration::ZERO);
        let loads = [[2 * REST; 3].as_slice(), &[REST; 2], &[2 * REST; 21], &[Duration::ZERO]].concat();
        let due = (1..).zip(loads).filter(|(_, load)| {
            worked += *load;
            watch.is_due(worked)
        });
        assert_eq!(due.map(|(look, _)| look).collect::<Vec<_>>(), [4, 5, 15, 25, 27]);
    }

    #[test]
    #[expect(unsafe_code, reason = "it takes a plain value")]
    fn the_option_is_left_alone_beside_other_threads() {
        std::thread::spawn(start).join().expect("no panic").expect("the thread starts");
        assert_ne!(unsafe { libmimalloc_sys::mi_option_get(PURGE_DELAY) }, OWN_DELAY_MS);
    }

    /// Its neighbours have other values, so another mimalloc that numbers them anew shows here.
    #[test]
    #[expect(unsafe_code, reason = "it takes a plain value")]
    fn the_option_is_the_delay() {
        assert_eq!(unsafe { libmimalloc_sys::mi_option_get(PURGE_DELAY) }, 1_000);
    }
}
