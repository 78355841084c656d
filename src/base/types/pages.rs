//! Memory in huge pages, for the few places that gain by it and use all of it.
//!
//! A write past the system's cache goes to the disk as a list of the pieces of physical memory that hold it. Ordinary memory lies
//! in pieces of 4 KiB, each of which is pinned, listed and fetched by itself; a huge page is one piece (`docs/adr/0002`). And who
//! looks into a large table at random waits for the processor to find the page, before it waits for what is there (`docs/adr/performance.md#id-table-and-prefetching`).
//!
//! Invariant: the bytes begin at a page.

use std::alloc::{Layout, handle_alloc_error};
use std::ops::{Deref, DerefMut};

use memmap2::MmapMut;

/// No more than this takes no huge page.
const SMALL_BYTES: usize = 64 << 10;
pub const HUGE_PAGE_BYTES: usize = 2 << 20;

/// Bytes that grow at their end, as those of a `Vec` do.
#[derive(Debug)]
pub struct Pages {
    map: MmapMut,
    /// Where they begin in it.
    begin: usize,
    len: usize,
}

impl Default for Pages {
    fn default() -> Self {
        Self::with_room(0)
    }
}

impl Clone for Pages {
    fn clone(&self) -> Self {
        let mut copy = Self::with_room(self.len);
        copy.extend_from_slice(self);
        copy
    }
}

impl Pages {
    /// So many zeros, as the system gives them.
    pub fn zeros(len: usize) -> Self {
        Self { len, ..Self::with_room(len) }
    }

    fn with_room(bytes: usize) -> Self {
        if bytes <= SMALL_BYTES {
            return Self { map: map(SMALL_BYTES), begin: 0, len: 0 };
        }
        // One more, to begin where one does. What is never touched takes no memory.
        let map = map(bytes.next_multiple_of(HUGE_PAGE_BYTES) + HUGE_PAGE_BYTES);
        // A system without huge pages gives ordinary ones.
        #[cfg(target_os = "linux")]
        if !crate::platform::is_portable() {
            let _ = map.advise(memmap2::Advice::HugePage);
        }
        Self { begin: map.as_ptr().align_offset(HUGE_PAGE_BYTES), map, len: 0 }
    }

    #[inline]
    fn room(&self) -> usize {
        self.map.len() - self.begin
    }

    fn move_to_room(&mut self, bytes: usize) {
        let before = std::mem::replace(self, Self::with_room(bytes));
        self.extend_from_slice(&before);
    }

    /// So many more, of any content.
    #[inline]
    fn grow(&mut self, bytes: usize) -> &mut [u8] {
        let (from, to) = (self.len, self.len + bytes);
        if to > self.room() {
            self.move_to_room(to.max(2 * from));
        }
        self.len = to;
        &mut self[from..]
    }

    #[inline]
    pub fn extend_from_slice(&mut self, bytes: &[u8]) {
        self.grow(bytes.len()).copy_from_slice(bytes);
    }

    /// Cuts them off there, or adds zeros up to there.
    pub fn resize(&mut self, len: usize) {
        match len.checked_sub(self.len) {
            Some(more) => self.grow(more).fill(0),
            None => self.len = len,
        }
    }

    /// Gives back room that is much more than `bytes`.
    pub fn shrink_to(&mut self, bytes: usize) {
        if self.room() > bytes.max(self.len) + 2 * HUGE_PAGE_BYTES {
            self.move_to_room(bytes.max(self.len));
        }
    }
}

/// Without memory a node ends, here as anywhere.
fn map(bytes: usize) -> MmapMut {
    let layout = Layout::array::<u8>(bytes).expect("it is far smaller than memory");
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
    fn they_hold_what_a_vec_would_and_begin_at_a_page_of_their_size() {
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
            assert!(*pages == model && pages.room() <= 3 * HUGE_PAGE_BYTES, "with {left} left");
        }
    }
}
