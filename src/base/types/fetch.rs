//! Asking for memory before it is wanted.
//!
//! A read that waits for memory soon holds up all that follows. What was asked for comes meanwhile, and much of it at a time.

/// Bytes that come together.
const LINE: usize = 64;

/// Asks for all of this value's own memory.
#[inline]
pub fn fetch<T>(value: &T) {
    fetch_bytes(std::ptr::from_ref(value).cast(), size_of::<T>());
}

/// Asks for so many bytes, whoever has them.
#[inline]
pub fn fetch_bytes(begin: *const u8, size: usize) {
    let mut offset = 0;
    while offset < size {
        fetch_line(begin.wrapping_add(offset));
        offset += LINE;
    }
    // It need not begin where a line does.
    fetch_line(begin.wrapping_add(size.saturating_sub(1)));
}

/// Asks for the line in which this address is.
#[cfg(target_arch = "x86_64")]
#[expect(unsafe_code, reason = "each such processor has the instruction, which reads nothing and takes any address")]
#[inline]
pub fn fetch_line<T>(address: *const T) {
    use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
    unsafe { _mm_prefetch::<_MM_HINT_T0>(address.cast()) }
}

/// Others wait when they want it.
#[cfg(not(target_arch = "x86_64"))]
#[inline]
pub fn fetch_line<T>(_address: *const T) {}
