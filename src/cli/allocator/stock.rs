//! Small blocks that a thread has freed, kept for its next requests.
//!
//! Blocks come and go by the hundred, a round of Raft apart, and have left the caches by then. mimalloc notes each free block in the
//! one before it: to hand one out is to wait for memory, and then to wait again for each of its lines. Here their addresses stand
//! side by side, so a block is asked for before its turn, and is not touched when it is freed. `docs/adr/performance.md#allocator-cache` has the reasons.
//!
//! Invariants: a block on a shelf is mimalloc's, of that shelf's size, and nobody uses it. A stock is seen by one thread only.

use std::alloc::{GlobalAlloc, Layout};
use std::cell::Cell;
use std::ptr::NonNull;

use mimalloc::MiMalloc;
use wharf_base::types::fetch::fetch_bytes;

use super::GIVEN;

/// Larger blocks are not kept.
const LARGEST_BYTES: usize = 512;
const SHELVES: usize = LARGEST_BYTES / GIVEN;
/// Blocks of each size: as many as are under way in a flood. 17 MB if all shelves are full; a flood fills few of them.
const DEPTH: usize = 2_048;
/// A block is asked for when so many stand before it.
const AHEAD: usize = 2;

thread_local! {
    /// It has nothing to drop, so an allocator may use it at any time.
    static STOCK: Cell<Option<NonNull<Stock>>> = const { Cell::new(None) };
}

type Stock = [Shelf; SHELVES];

/// Blocks of one size; the last to come is the first to go.
struct Shelf {
    len: Cell<usize>,
    blocks: [Cell<*mut u8>; DEPTH],
}

/// The size of a small block: a multiple of [`GIVEN`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Size(usize);

impl Size {
    /// None: such a block is not kept.
    #[inline]
    pub fn of(bytes: usize, align: usize) -> Option<Self> {
        ((1..=LARGEST_BYTES).contains(&bytes) && align <= GIVEN).then(|| Self(bytes.next_multiple_of(GIVEN)))
    }

    /// What mimalloc is asked for.
    #[inline]
    pub fn layout(self) -> Layout {
        Layout::from_size_align(self.0, 1).expect("it is small")
    }
}

/// From now on this thread keeps blocks. Before it ends it must [`close`], or they are lost.
pub fn open() {
    if STOCK.get().is_none() {
        STOCK.set(Some(Box::leak(empty()).into()));
    }
}

/// Apart: each shelf is made on the stack first, and a function that holds room for it there touches all of that at each call.
#[cold]
#[inline(never)]
fn empty() -> Box<Stock> {
    let shelf = |_| Shelf { len: Cell::new(0), blocks: [const { Cell::new(std::ptr::null_mut()) }; DEPTH] };
    (0..SHELVES).map(shelf).collect::<Box<[_]>>().try_into().unwrap_or_else(|_| unreachable!("there are so many"))
}

/// Gives back what this thread has kept; it keeps no more.
#[expect(unsafe_code, reason = "`open` leaked it, and it is found no more; its blocks are mimalloc's and unused")]
pub fn close() {
    let Some(stock) = STOCK.take() else { return };
    let stock = unsafe { Box::from_raw(stock.as_ptr()) };
    for (shelf, size) in stock.iter().zip((GIVEN..).step_by(GIVEN)) {
        for block in &shelf.blocks[..shelf.len.get()] {
            unsafe { MiMalloc.dealloc(block.get(), Size(size).layout()) };
        }
    }
}

#[expect(unsafe_code, reason = "it lives until this thread closes it, which no `look` does")]
#[inline]
fn with_shelf<R>(size: Size, look: impl FnOnce(&Shelf) -> Option<R>) -> Option<R> {
    let stock = unsafe { STOCK.get()?.as_ref() };
    look(stock.get(size.0 / GIVEN - 1)?)
}

/// A block that was kept, if there is one.
#[inline]
pub(super) fn take(size: Size) -> Option<*mut u8> {
    with_shelf(size, |shelf| {
        let last = shelf.len.get().checked_sub(1)?;
        let block = shelf.blocks.get(last)?.get();
        shelf.len.set(last);
        if let Some(soon) = last.checked_sub(AHEAD) {
            fetch_bytes(shelf.blocks[soon].get(), size.0);
        }
        Some(block)
    })
}

/// Keeps a block. False: there is no room for it.
///
/// # Safety
///
/// It is mimalloc's, of this size, and its owner gives it up.
#[expect(unsafe_code, reason = "the block is handed out again")]
#[inline]
pub(super) unsafe fn keep(size: Size, block: *mut u8) -> bool {
    let kept = with_shelf(size, |shelf| {
        shelf.blocks.get(shelf.len.get())?.set(block);
        shelf.len.set(shelf.len.get() + 1);
        Some(())
    });
    kept.is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[expect(unsafe_code, reason = "each block is kept or given back, once")]
    fn a_thread_keeps_so_many_of_each_size_while_it_has_a_stock() {
        let [size, other] = [40, 49].map(|bytes| Size::of(bytes, 8).expect("small"));
        let blocks: Vec<_> = (0..=DEPTH).map(|_| unsafe { MiMalloc.alloc(size.layout()) }).collect();
        assert!(!unsafe { keep(size, blocks[0]) }, "it has none yet");
        open();
        assert_eq!(blocks.iter().position(|block| !unsafe { keep(size, *block) }), Some(DEPTH));
        assert_eq!([other, size].map(take), [None, Some(blocks[DEPTH - 1])]);
        assert!(std::thread::spawn(move || take(size).is_none()).join().expect("no panic"));
        close();
        assert_eq!(take(size), None);
        blocks[DEPTH - 1..].iter().for_each(|block| unsafe { MiMalloc.dealloc(*block, size.layout()) });
    }
}
