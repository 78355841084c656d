//! Replaces libc's `clock_gettime`, so that a simulation's thread sees only simulated time.
//!
//! tokio's clock is paused in a simulation, but dependencies read the system's: h2 forgets a reset stream after a second, and
//! hyper puts the date in each response. That would make runs diverge on a busy machine.

#![expect(unsafe_code, reason = "it replaces libc's `clock_gettime`")]

use std::cell::Cell;
use std::ffi::{CStr, c_char, c_int, c_void};
use std::ptr;
use std::sync::atomic::{AtomicPtr, Ordering};
use std::time::Duration;

use rustix::io::Errno;

use super::entropy::fail_with;
use super::simulator::EPOCH;

/// The start of the monotonic clock. It is far from zero because code subtracts from it.
const BOOT: Duration = Duration::from_secs(1_000_000);

thread_local! {
    /// Simulated time. It has no destructor, so it can be read at any point in the thread's life.
    static ELAPSED: Cell<Option<Duration>> = const { Cell::new(None) };
}

/// Stops this thread's clocks at this simulated time, until the next call.
pub fn set_elapsed(elapsed: Duration) {
    ELAPSED.set(Some(elapsed));
}

/// libc's `timespec`.
#[repr(C)]
struct TimeSpec {
    seconds: i64,
    nanos: i64,
}

type ClockGettime = unsafe extern "C" fn(c_int, *mut TimeSpec) -> c_int;

/// Overrides libc's function, because the linker prefers the binary's own symbols.
///
/// # Safety
/// As in libc, `to` must be valid for writing a `timespec`.
#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: c_int, to: *mut TimeSpec) -> c_int {
    let began = match clock {
        // CLOCK_REALTIME and its coarse variant.
        0 | 5 => Some(EPOCH),
        // CLOCK_MONOTONIC, its raw and coarse variants, and CLOCK_BOOTTIME.
        1 | 4 | 6 | 7 => Some(BOOT),
        // CPU-time clocks and others.
        _ => None,
    };
    match (ELAPSED.get(), began) {
        (Some(elapsed), Some(began)) => {
            let now = began + elapsed;
            let now = TimeSpec { seconds: now.as_secs() as i64, nanos: i64::from(now.subsec_nanos()) };
            // SAFETY: the caller guarantees that `to` is writable.
            unsafe { to.write(now) };
            0
        }
        _ => match next() {
            // SAFETY: the arguments are passed on unchanged, with the caller's guarantee.
            Some(next) => unsafe { next(clock, to) },
            None => fail_with(Errno::NOSYS) as c_int,
        },
    }
}

/// The overridden function: libc's, or a preloaded one such as libfaketime in the nodes of a chaos run.
fn next() -> Option<ClockGettime> {
    unsafe extern "C" {
        fn dlsym(library: *mut c_void, name: *const c_char) -> *mut c_void;
    }
    /// Searches the libraries loaded after this binary.
    const RTLD_NEXT: isize = -1;
    const NAME: &CStr = c"clock_gettime";
    static NEXT: AtomicPtr<c_void> = AtomicPtr::new(ptr::null_mut());
    let mut next = NEXT.load(Ordering::Relaxed);
    if next.is_null() {
        // SAFETY: the name is NUL-terminated, and the lookup has no side effects.
        next = unsafe { dlsym(ptr::without_provenance_mut(RTLD_NEXT as usize), NAME.as_ptr()) };
        NEXT.store(next, Ordering::Relaxed);
    }
    // SAFETY: `clock_gettime` has this signature, and a null pointer becomes None.
    unsafe { std::mem::transmute::<*mut c_void, Option<ClockGettime>>(next) }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

    use super::super::simulator::EPOCH;

    /// Shows that the standard library uses the replacement.
    #[test]
    #[expect(clippy::disallowed_methods, reason = "this tests the system's clocks")]
    fn simulated_time_applies_only_to_its_own_thread() {
        let pause = || std::thread::sleep(Duration::from_millis(2));
        let simulated = std::thread::spawn(move || {
            super::set_elapsed(Duration::ZERO);
            let began = Instant::now();
            pause();
            assert_eq!(began.elapsed(), Duration::ZERO);
            super::set_elapsed(Duration::from_secs(3));
            assert_eq!(began.elapsed(), Duration::from_secs(3));
            assert_eq!(SystemTime::now().duration_since(UNIX_EPOCH).unwrap(), EPOCH + Duration::from_secs(3));
        });
        simulated.join().unwrap();
        let began = (Instant::now(), SystemTime::now());
        pause();
        assert!(began.0.elapsed() >= Duration::from_millis(2));
        assert!(began.1.elapsed().unwrap() >= Duration::from_millis(1));
        assert!(SystemTime::now().duration_since(UNIX_EPOCH).unwrap() > EPOCH + Duration::from_secs(60));
    }
}
