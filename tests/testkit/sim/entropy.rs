//! Replaces libc's `getrandom`, so that a simulation can turn off the operating system's randomness.
//!
//! tokio randomizes the order in which it wakes a watch's waiters and polls the branches of `select!`, and dependencies have
//! randomly seeded hash maps. All of them get their seeds from `getrandom` through the standard library. tokio's own seed setting
//! would need a separate build with `--cfg tokio_unstable`.
//!
//! tokio also derives seeds from a process-wide counter, so a run is repeatable only in a process of its own.

#![expect(unsafe_code, reason = "it replaces libc's `getrandom`")]

use std::ffi::{c_uint, c_void};
use std::sync::atomic::{AtomicBool, Ordering};

static FIXED: AtomicBool = AtomicBool::new(false);

/// Makes every later `getrandom` call on any thread return the same bytes. Never call it in a process that serves real clients.
pub fn fix() {
    FIXED.store(true, Ordering::Relaxed);
}

/// Overrides libc's function, because the linker prefers the binary's own symbols.
///
/// # Safety
/// As in libc, `buffer` must be valid for writing `len` bytes.
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut c_void, len: usize, flags: c_uint) -> isize {
    // SAFETY: the caller guarantees `len` writable bytes, and they are initialized before the slice is made.
    let bytes = unsafe {
        std::ptr::write_bytes(buffer.cast::<u8>(), 0x5a, len);
        std::slice::from_raw_parts_mut(buffer.cast::<u8>(), len)
    };
    if FIXED.load(Ordering::Relaxed) {
        return len as isize;
    }
    let flags = rustix::rand::GetRandomFlags::from_bits_retain(flags);
    match rustix::rand::getrandom(&mut *bytes, flags) {
        Ok(drawn) => drawn as isize,
        Err(error) => fail_with(error),
    }
}

/// Sets `errno` and returns -1, as libc does.
pub(super) fn fail_with(error: rustix::io::Errno) -> isize {
    unsafe extern "C" {
        fn __errno_location() -> *mut i32;
    }
    // SAFETY: the pointer is to this thread's `errno`, which lives as long as the thread.
    unsafe { *__errno_location() = error.raw_os_error() };
    -1
}

#[cfg(test)]
mod tests {
    use std::hash::{BuildHasher, RandomState};

    fn draw() -> u64 {
        std::thread::spawn(|| RandomState::new().hash_one(7)).join().unwrap()
    }

    /// Shows that the standard library uses the replacement: hashers of two threads differ until it is fixed.
    #[test]
    fn randomness_is_constant_once_it_is_fixed() {
        assert_ne!(draw(), draw());
        super::fix();
        assert_eq!(draw(), draw());
        super::FIXED.store(false, super::Ordering::Relaxed);
        assert_ne!(draw(), draw());
    }
}
