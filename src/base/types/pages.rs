//! A growable byte buffer in huge pages, for the few large buffers that benefit from them and are fully used.
//!
//! Direct I/O pins and lists each physical page of a buffer, so one huge page is much cheaper than 512 small ones
//! (`docs/adr/0002`). Random lookups in a large table also cause fewer TLB misses
//! (`docs/adr/performance.md#id-table-and-prefetching`).
//!
//! Invariant: the buffer starts at a page boundary.

use std::alloc::{Layout, handle_alloc_error};
use std::ops::{Deref, DerefMut};

use memmap2::MmapMut;

/// Buffers up to this size use ordinary pages.
const SMALL_BYTES: usize = 64 << 10;
pub const HUGE_PAGE_BYTES: usize = 2 << 20;

/// A page-aligned counterpart of `Vec<u8>`.
#[derive(Debug)]
pub struct Pages {
    map: MmapMut,
    /// Offset of the first byte in `map`.
    begin: usize,
    len: usize,
}

impl Default for Pages {
    fn default() -> Self {
        Self::with_capacity(0)
    }
}

impl Clone for Pages {
    fn clone(&self) -> Self {
        let mut copy = Self::with_capacity(self.len);
        copy.extend_from_slice(self);
        copy
    }
}

impl Pages {
    /// Returns `len` zero bytes, without writing to them.
    pub fn zeros(len: usize) -> Self {
        Self { len, ..Self::with_capacity(len) }
    }

    fn with_capacity(bytes: usize) -> Self {
        if bytes <= SMALL_BYTES {
            return Self { map: map(SMALL_BYTES), begin: 0, len: 0 };
        }
        // Map one extra huge page for alignment. Untouched pages use no memory.
        let map = map(bytes.next_multiple_of(HUGE_PAGE_BYTES) + HUGE_PAGE_BYTES);
        // Without huge pages, the system falls back to ordinary ones.
        #[cfg(target_os = "linux")]
        if !crate::platform::is_portable() {
            let _ = map.advise(memmap2::Advice::HugePage);
        }
        Self { begin: map.as_ptr().align_offset(HUGE_PAGE_BYTES), map, len: 0 }
    }

    #[inline]
    fn capacity(&self) -> usize {
        self.map.len() - self.begin
    }

    fn reallocate(&mut self, bytes: usize) {
        let before = std::mem::replace(self, Self::with_capacity(bytes));
        self.extend_from_slice(&before);
    }

    /// Appends `bytes` bytes of unspecified content and returns them.
    #[inline]
    fn grow(&mut self, bytes: usize) -> &mut [u8] {
        let (from, to) = (self.len, self.len + bytes);
        if to > self.capacity() {
            self.reallocate(to.max(2 * from));
        }
        self.len = to;
        &mut self[from..]
    }

    #[inline]
    pub fn extend_from_slice(&mut self, bytes: &[u8]) {
        self.grow(bytes.len()).copy_from_slice(bytes);
    }

    /// Truncates to `len`, or pads with zeros.
    pub fn resize(&mut self, len: usize) {
        match len.checked_sub(self.len) {
            Some(more) => self.grow(more).fill(0),
            None => self.len = len,
        }
    }

    /// Releases capacity if it is far above both `bytes` and the length.
    pub fn shrink_to(&mut self, bytes: usize) {
        if self.capacity() > bytes.max(self.len) + 2 * HUGE_PAGE_BYTES {
            self.reallocate(bytes.max(self.len));
        }
    }
}

/// Aborts if the mapping fails, like any other allocation.
fn map(bytes: usize) -> MmapMut {
    let layout = Layout::array::<u8>(bytes).expect("the size fits in isize");
    MmapMut::map_anon(bytes).unwrap_or_else(|_| handle_alloc_error(layout))
}

impl Deref for Pages {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        &self.map[self.begin..self.begin + self.len]
    }
}

impl DerefMut for Pages {
    #[inline]
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.map[self.begin..self.begin + self.len]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAGE_BYTES: usize = 4 << 10;

    #[test]
    fn behaves_like_a_vec_and_is_page_aligned() {
        let (mut pages, mut model) = (Pages::default(), Vec::new());
        let steps =
            [(10, 5), (100, 200), (SMALL_BYTES, 7), (HUGE_PAGE_BYTES + 1, 99), (5 * HUGE_PAGE_BYTES, 3), (1, 50)];
        for (value, (added, left)) in (1..).zip(steps) {
            model.resize(model.len() + added, value);
            pages.extend_from_slice(&model[pages.len()..]);
            let page = if model.len() > SMALL_BYTES { HUGE_PAGE_BYTES } else { PAGE_BYTES };
            assert!(*pages == model && pages.as_ptr().addr().is_multiple_of(page), "with {added} more");
            model.resize(left, 0);
            pages.resize(left);
            pages.shrink_to(HUGE_PAGE_BYTES);
            assert!(*pages == model && pages.capacity() <= 3 * HUGE_PAGE_BYTES, "with {left} left");
        }
    }
}
