//! Takes the operating system's clocks out of a thread, once it is given others.
//!
//! tokio's clock is paused inside a simulation, but dependencies look at the system's: h2 forgets a stream that was reset a
//! second ago, hyper writes the date into each answer. On a machine that is busy, a run then went another way.

#![expect(unsafe_code, reason = "it replaces libc's `clock_gettime`")]

use std::cell::Cell;
use std::ffi::{CStr, c_char, c_int, c_void};
use std::ptr;
use std::sync::atomic::{AtomicPtr, Ordering};
use std::time::Duration;

use rustix::io::Errno;

use super::entropy::refused;
use super::stage::EPOCH;

/// Where the monotonic clock begins. Far from zero: programs subtract from it.
const BOOT: Duration = Duration::from_secs(1_000_000);

thread_local! {
    /// Simulated time. Without a destructor, so that it can be asked at any moment of the thread.
    static ELAPSED: Cell<Option<Duration>> = const { Cell::new(None) };
}

/// From here on this thread's clocks stand, at so much simulated time.
pub fn stand_at(elapsed: Duration) {
    ELAPSED.set(Some(elapsed));
}

/// What the C library has.
#[repr(C)]
struct TimeSpec {
    seconds: i64,
    nanos: i64,
}

type ClockGettime = unsafe extern "C" fn(c_int, *mut TimeSpec) -> c_int;

/// Stands before the C library's: the linker prefers what the program itself has.
///
/// # Safety
/// As the C library's: `to` has room for a `timespec`.
#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: c_int, to: *mut TimeSpec) -> c_int {
    let began = match clock {
        // The wall's, and the coarse one.
        0 | 5 => Some(EPOCH),
        // The monotonic ones, and the one that counts on while the machine sleeps.
        1 | 4 | 6 | 7 => Some(BOOT),
        // Those that count work.
        _ => None,
    };
    match (ELAPSED.get(), began) {
        (Some(elapsed), Some(began)) => {
            let now = began + elapsed;
            let now = TimeSpec { seconds: now.as_secs() as i64, nanos: i64::from(now.subsec_nanos()) };
            // SAFETY: the caller gave room for it.
            unsafe { to.write(now) };
            0
        }
        _ => match next() {
            // SAFETY: the caller's word goes on as it came.
            Some(next) => unsafe { next(clock, to) },
            None => refused(Errno::NOSYS) as c_int,
        },
    }
}

/// The one that this stands before: the C library's, or what was loaded in its place, as libfaketime is for the nodes of
/// a chaos run, to show each its own time.
fn next() -> Option<ClockGettime> {
    unsafe extern "C" {
        fn dlsym(library: *mut c_void, name: *const c_char) -> *mut c_void;
    }
    /// Looks in what was loaded after this program.
    const RTLD_NEXT: isize = -1;
    const NAME: &CStr = c"clock_gettime";
    static NEXT: AtomicPtr<c_void> = AtomicPtr::new(ptr::null_mut());
    let mut next = NEXT.load(Ordering::Relaxed);
    if next.is_null() {
        // SAFETY: the name ends with a zero; to look changes nothing.
        next = unsafe { dlsym(ptr::without_provenance_mut(RTLD_NEXT as usize), NAME.as_ptr()) };
        NEXT.store(next, Ordering::Relaxed);
    }
    // SAFETY: a function of this name has this form, and null is None.
    unsafe { std::mem::transmute::<*mut c_void, Option<ClockGettime>>(next) }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

    use super::super::stage::EPOCH;

    /// The standard library does ask here.
    #[test]
    #[expect(clippy::disallowed_methods, reason = "what the system tells is what is tested")]
    fn clocks_stand_in_one_thread_and_go_on_in_the_others() {
        let pause = || std::thread::sleep(Duration::from_millis(2));
        let stands = std::thread::spawn(move || {
            super::stand_at(Duration::ZERO);
            let began = Instant::now();
            pause();
            assert_eq!(began.elapsed(), Duration::ZERO);
            super::stand_at(Duration::from_secs(3));
            assert_eq!(began.elapsed(), Duration::from_secs(3));
            assert_eq!(SystemTime::now().duration_since(UNIX_EPOCH).unwrap(), EPOCH + Duration::from_secs(3));
        });
        stands.join().unwrap();
        let began = (Instant::now(), SystemTime::now());
        pause();
        assert!(began.0.elapsed() >= Duration::from_millis(2));
        assert!(began.1.elapsed().unwrap() >= Duration::from_millis(1));
        assert!(SystemTime::now().duration_since(UNIX_EPOCH).unwrap() > EPOCH + Duration::from_secs(60));
    }
}
