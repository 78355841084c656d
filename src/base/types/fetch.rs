//! CPU prefetch helpers.
//!
//! A cache miss stalls the instructions behind it. Prefetching lets several misses overlap with other work.

/// Size of a cache line.
const LINE: usize = 64;

/// Prefetches a value, but not what it points to.
#[inline]
pub fn fetch<T>(value: &T) {
    fetch_bytes(std::ptr::from_ref(value).cast(), size_of::<T>());
}

/// Prefetches `size` bytes from `begin`, which need not be a valid pointer.
#[inline]
pub fn fetch_bytes(begin: *const u8, size: usize) {
    let mut offset = 0;
    while offset < size {
        fetch_line(begin.wrapping_add(offset));
        offset += LINE;
    }
    // An unaligned range can extend into one more line.
    fetch_line(begin.wrapping_add(size.saturating_sub(1)));
}

/// Prefetches the cache line that contains `address`.
#[cfg(target_arch = "x86_64")]
#[expect(unsafe_code, reason = "every x86-64 CPU has this instruction, and it accepts any address without faulting")]
#[inline]
pub fn fetch_line<T>(address: *const T) {
    use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
    unsafe { _mm_prefetch::<_MM_HINT_T0>(address.cast()) }
}

/// Does nothing on other architectures.
#[cfg(not(target_arch = "x86_64"))]
#[inline]
pub fn fetch_line<T>(_address: *const T) {}
