//! The binary's allocator: mimalloc, behind a thread-local cache of small blocks ([`cache`]) on threads that handle load.
//!
//! mimalloc aligns every block of 16 bytes or more to 16. When it is asked for an alignment explicitly, as Rust always
//! does, it takes a slower path and a larger block (384 bytes for 320). So alignments of up to 16 are not passed on.
//!
//! Invariants: every block comes from mimalloc. A small block has the full capacity of its size class, however it was
//! allocated, so any thread can cache it.

#[cfg(target_os = "linux")]
mod arenas;
pub mod cache;
pub mod purge;

use std::alloc::{GlobalAlloc, Layout};

use mimalloc::MiMalloc;

use self::cache::Size;

const NATURAL_ALIGN: usize = 16;

/// The global allocator of the binary and the benchmarks.
pub struct Allocator;

#[inline]
fn small(layout: Layout) -> Option<Size> {
    Size::of(layout.size(), layout.align())
}

/// The layout to request from mimalloc.
#[inline]
fn mimalloc_layout(layout: Layout) -> Layout {
    match small(layout) {
        Some(size) => size.layout(),
        None if layout.align() > NATURAL_ALIGN => layout,
        None => Layout::from_size_align(layout.size(), 1).unwrap_or(layout),
    }
}

#[expect(unsafe_code, reason = "the trait is unsafe; each block comes from mimalloc and satisfies its layout")]
unsafe impl GlobalAlloc for Allocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        small(layout).and_then(cache::take).unwrap_or_else(|| unsafe { MiMalloc.alloc(mimalloc_layout(layout)) })
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        unsafe { MiMalloc.alloc_zeroed(mimalloc_layout(layout)) }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        if !small(layout).is_some_and(|size| unsafe { cache::put(size, block) }) {
            unsafe { MiMalloc.dealloc(block, mimalloc_layout(layout)) }
        }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        match Size::of(size, layout.align()) {
            None => unsafe { MiMalloc.realloc(block, mimalloc_layout(layout), size) },
            same if same == small(layout) => block,
            Some(new) => unsafe {
                let moved = self.alloc(new.layout());
                if !moved.is_null() {
                    moved.copy_from_nonoverlapping(block, size.min(layout.size()));
                    self.dealloc(block, layout);
                }
                moved
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[expect(unsafe_code, reason = "each block is used within its layout and freed once")]
    fn blocks_have_the_requested_alignment() {
        let sizes = (1..=2_000).chain([4_097, 10_248, 84_000, 131_080, (4 << 20) + 8]);
        for (size, shift) in sizes.flat_map(|size| (0..=7).map(move |shift| (size, shift))) {
            let align = 1 << shift;
            let layout = |size| Layout::from_size_align(size, align).expect("small");
            let check = |block: *mut u8, size| {
                assert!(!block.is_null() && block.addr().is_multiple_of(align), "{size} bytes, aligned to {align}");
            };
            unsafe {
                let block = Allocator.alloc(layout(size));
                check(block, size);
                block.write_bytes(7, size);
                let larger = Allocator.realloc(block, layout(size), 2 * size);
                check(larger, 2 * size);
                assert_eq!(larger.add(size - 1).read(), 7);
                let zeros = Allocator.alloc_zeroed(layout(size));
                check(zeros, size);
                assert_eq!(zeros.add(size - 1).read(), 0);
                let one = Allocator.realloc(larger, layout(2 * size), 1);
                check(one, 1);
                assert_eq!(one.read(), 7);
                Allocator.dealloc(one, layout(1));
                Allocator.dealloc(zeros, layout(size));
            }
        }
    }

    /// Allocates, resizes and frees blocks at random, also across threads. Each block is filled with its own number.
    #[test]
    #[expect(unsafe_code, reason = "each block is used within its layout and freed once")]
    fn blocks_do_not_overlap_and_have_the_requested_size() {
        let mut held: Vec<Option<(usize, Layout)>> = vec![None; 250];
        for (round, has_cache) in [true, false, true, true].into_iter().enumerate() {
            let work = || {
                has_cache.then(cache::open);
                for step in 0..50_000_u64 {
                    let noise = xxhash_rust::xxh3::xxh3_64_with_seed(&step.to_le_bytes(), round as u64) as usize;
                    let (number, size, align) = (noise % 250, 1 + (noise >> 8) % 700, 1 << ((noise >> 24) % 6));
                    let is_own =
                        |block, len| unsafe { std::slice::from_raw_parts(block, len) == vec![number as u8; len] };
                    let (block, layout) = match held[number].take() {
                        None => {
                            let layout = Layout::from_size_align(size, align).expect("small");
                            (unsafe { Allocator.alloc(layout) }, layout)
                        }
                        Some((address, layout)) => {
                            let block: *mut u8 = std::ptr::with_exposed_provenance_mut(address);
                            assert!(is_own(block, layout.size()), "at step {step}");
                            if noise >> 63 == 0 {
                                unsafe { Allocator.dealloc(block, layout) };
                                continue;
                            }
                            let block = unsafe { Allocator.realloc(block, layout, size) };
                            assert!(is_own(block, size.min(layout.size())), "at step {step}");
                            (block, Layout::from_size_align(size, layout.align()).expect("small"))
                        }
                    };
                    assert!(block.addr().is_multiple_of(layout.align()), "{layout:?}");
                    unsafe { block.write_bytes(number as u8, size) };
                    held[number] = Some((block.expose_provenance(), layout));
                }
                cache::close();
            };
            std::thread::scope(|scope| drop(scope.spawn(work)));
        }
    }
}
