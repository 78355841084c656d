//! A thread-local cache of small freed blocks. See `docs/adr/performance.md#allocator-cache`.
//!
//! Blocks are freed in hundreds and reused one Raft round later, when they have left the CPU caches. mimalloc's free lists
//! are linked through the blocks, so each allocation is a cache miss. This cache keeps the addresses in arrays, so it can
//! prefetch a block before it is needed, and does not touch a block when it is freed.
//!
//! Invariants: a block in a bin comes from mimalloc, has that bin's size, and is unused. Only one thread accesses a cache.

use std::alloc::{GlobalAlloc, Layout};
use std::cell::Cell;
use std::ptr::NonNull;

use mimalloc::MiMalloc;
use wharf_base::types::fetch::fetch_bytes;

use super::NATURAL_ALIGN;

/// Larger blocks are not cached.
const LARGEST_BYTES: usize = 512;
const BINS: usize = LARGEST_BYTES / NATURAL_ALIGN;
/// Blocks per bin: about as many as are in use under saturating load. Full bins would hold 17 MB, but few of them fill.
const DEPTH: usize = 2_048;
/// How many positions ahead a block is prefetched.
const PREFETCH_DISTANCE: usize = 2;

thread_local! {
    /// It has no destructor, so the allocator can use it at any point in a thread's life.
    static CACHE: Cell<Option<NonNull<Cache>>> = const { Cell::new(None) };
}

type Cache = [Bin; BINS];

/// A stack of blocks of one size.
struct Bin {
    len: Cell<usize>,
    blocks: [Cell<*mut u8>; DEPTH],
}

/// The size class of a small block: a multiple of [`NATURAL_ALIGN`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Size(usize);

impl Size {
    /// Returns `None` for a block that cannot be cached.
    #[inline]
    pub fn of(bytes: usize, align: usize) -> Option<Self> {
        ((1..=LARGEST_BYTES).contains(&bytes) && align <= NATURAL_ALIGN)
            .then(|| Self(bytes.next_multiple_of(NATURAL_ALIGN)))
    }

    /// The layout to request from mimalloc.
    #[inline]
    pub fn layout(self) -> Layout {
        Layout::from_size_align(self.0, 1).expect("it is small")
    }
}

/// Enables the cache for this thread. The thread must call [`close`] before it exits, or the blocks leak.
pub fn open() {
    if CACHE.get().is_none() {
        CACHE.set(Some(Box::leak(empty()).into()));
    }
}

/// Not inlined: each bin is built on the stack, and a caller with such a large frame would probe all of it on every call.
#[cold]
#[inline(never)]
fn empty() -> Box<Cache> {
    let bin = |_| Bin { len: Cell::new(0), blocks: [const { Cell::new(std::ptr::null_mut()) }; DEPTH] };
    (0..BINS).map(bin).collect::<Box<[_]>>().try_into().unwrap_or_else(|_| unreachable!("the length is BINS"))
}

/// Frees this thread's cached blocks, and disables its cache.
#[expect(unsafe_code, reason = "`open` leaked the box, and this is its only pointer; its blocks are unused")]
pub fn close() {
    let Some(cache) = CACHE.take() else { return };
    let cache = unsafe { Box::from_raw(cache.as_ptr()) };
    for (bin, size) in cache.iter().zip((NATURAL_ALIGN..).step_by(NATURAL_ALIGN)) {
        for block in &bin.blocks[..bin.len.get()] {
            unsafe { MiMalloc.dealloc(block.get(), Size(size).layout()) };
        }
    }
}

#[expect(unsafe_code, reason = "the cache lives until this thread closes it, which no `f` does")]
#[inline]
fn with_bin<R>(size: Size, f: impl FnOnce(&Bin) -> Option<R>) -> Option<R> {
    let cache = unsafe { CACHE.get()?.as_ref() };
    f(cache.get(size.0 / NATURAL_ALIGN - 1)?)
}

/// Takes a block from the cache, if there is one.
#[inline]
pub(super) fn take(size: Size) -> Option<*mut u8> {
    with_bin(size, |bin| {
        let last = bin.len.get().checked_sub(1)?;
        let block = bin.blocks.get(last)?.get();
        bin.len.set(last);
        if let Some(ahead) = last.checked_sub(PREFETCH_DISTANCE) {
            fetch_bytes(bin.blocks[ahead].get(), size.0);
        }
        Some(block)
    })
}

/// Caches a block. Returns false if the bin is full or the thread has no cache.
///
/// # Safety
///
/// The block must come from mimalloc and have this size, and the caller must not use it afterwards.
#[expect(unsafe_code, reason = "the block is handed out again")]
#[inline]
pub(super) unsafe fn put(size: Size, block: *mut u8) -> bool {
    let cached = with_bin(size, |bin| {
        bin.blocks.get(bin.len.get())?.set(block);
        bin.len.set(bin.len.get() + 1);
        Some(())
    });
    cached.is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[expect(unsafe_code, reason = "each block is cached or freed, once")]
    fn an_open_cache_holds_a_limited_number_of_blocks_per_size() {
        let [size, other] = [40, 49].map(|bytes| Size::of(bytes, 8).expect("small"));
        let blocks: Vec<_> = (0..=DEPTH).map(|_| unsafe { MiMalloc.alloc(size.layout()) }).collect();
        assert!(!unsafe { put(size, blocks[0]) }, "the cache is not open yet");
        open();
        assert_eq!(blocks.iter().position(|block| !unsafe { put(size, *block) }), Some(DEPTH));
        assert_eq!([other, size].map(take), [None, Some(blocks[DEPTH - 1])]);
        assert!(std::thread::spawn(move || take(size).is_none()).join().expect("no panic"));
        close();
        assert_eq!(take(size), None);
        blocks[DEPTH - 1..].iter().for_each(|block| unsafe { MiMalloc.dealloc(*block, size.layout()) });
    }
}
