//! Numbered slots in copy-on-write pages.
//!
//! Cloning copies the spine of pages, not the pages: microseconds for a million slots. A page is
//! copied when it is first written after a clone. Free slots form a list inside the pages, so a
//! slab that was stored and restored hands out the same slots as the original.

// This `Arc` has no weak references, so checking uniqueness is a load instead of a compare-and-swap.
use triomphe::Arc;
use wharf_base::types::fetch::{fetch, fetch_line};

/// No slot.
pub const NONE: u32 = u32::MAX;

#[derive(Clone, Debug, PartialEq)]
pub enum Slot<T> {
    /// The next free slot, or [`NONE`].
    Free(u32),
    Used(T),
}

#[derive(Clone, Debug)]
pub struct Slab<T, const PAGE: usize> {
    /// The last page is padded with free slots that are not on the free list.
    pages: Vec<Arc<[Slot<T>; PAGE]>>,
    /// The number of slots ever allocated, which is also the next new slot's number.
    slots: u32,
    used: u32,
    free: u32,
}

impl<T: Clone, const PAGE: usize> Slab<T, PAGE> {
    pub fn new() -> Self {
        Self { pages: Vec::new(), slots: 0, used: 0, free: NONE }
    }

    /// Rebuilds a slab from its stored slots and the head of its free list.
    pub fn restore(slots: impl IntoIterator<Item = Slot<T>>, free: u32) -> Self {
        let mut slab = Self::new();
        slots.into_iter().for_each(|slot| slab.append(slot));
        slab.set_free_head(free);
        slab
    }

    /// Restores the next slot. Call [`Self::set_free_head`] after the last one.
    pub fn append(&mut self, slot: Slot<T>) {
        self.used += u32::from(matches!(slot, Slot::Used(_)));
        self.push(slot);
    }

    /// Where the restored free list begins.
    pub fn set_free_head(&mut self, free: u32) {
        self.free = free;
    }

    fn push(&mut self, slot: Slot<T>) -> u32 {
        let number = self.slots;
        let (page, offset) = (number as usize / PAGE, number as usize % PAGE);
        if offset == 0 {
            self.pages.push(free_page());
        }
        unshare(&mut self.pages[page])[offset] = slot;
        self.slots += 1;
        number
    }

    /// The slot that the next insert will use.
    pub fn vacant(&self) -> u32 {
        if self.free == NONE { self.slots } else { self.free }
    }

    #[inline(always)]
    pub fn insert(&mut self, value: T) -> u32 {
        self.used += 1;
        if self.free == NONE {
            return self.push(Slot::Used(value));
        }
        let number = self.free;
        let slot = self.slot_mut(number).expect("the free list names slots that exist");
        let Slot::Free(next) = std::mem::replace(slot, Slot::Used(value)) else {
            unreachable!("the free list names free slots")
        };
        self.free = next;
        self.fetch(next);
        number
    }

    /// The slot must be used.
    #[inline(always)]
    pub fn remove(&mut self, number: u32) -> T {
        let free = self.free;
        let slot = self.slot_mut(number).expect("the slot exists");
        let Slot::Used(value) = std::mem::replace(slot, Slot::Free(free)) else { unreachable!("the slot is used") };
        self.free = number;
        self.used -= 1;
        value
    }

    fn slot_mut(&mut self, number: u32) -> Option<&mut Slot<T>> {
        let page = self.pages.get_mut(number as usize / PAGE)?;
        Some(&mut unshare(page)[number as usize % PAGE])
    }

    pub fn get(&self, number: u32) -> Option<&T> {
        match &self.pages.get(number as usize / PAGE)?[number as usize % PAGE] {
            Slot::Used(value) => Some(value),
            Slot::Free(_) => None,
        }
    }

    /// Prefetches a slot.
    #[inline(always)]
    pub fn fetch(&self, number: u32) {
        if let Some(page) = self.pages.get(number as usize / PAGE) {
            // A write reads the page's reference count first.
            fetch_line(page.heap_ptr());
            fetch(&page[number as usize % PAGE]);
        }
    }

    /// The slot must be used.
    pub fn at(&self, number: u32) -> &T {
        self.get(number).expect("the slot is used")
    }

    /// The slot must be used.
    pub fn at_mut(&mut self, number: u32) -> &mut T {
        match self.slot_mut(number) {
            Some(Slot::Used(value)) => value,
            _ => unreachable!("the slot is used"),
        }
    }

    /// Used slots.
    pub fn len(&self) -> u32 {
        self.used
    }

    /// Slots ever made.
    pub fn slots(&self) -> u32 {
        self.slots
    }

    pub fn free_head(&self) -> u32 {
        self.free
    }

    /// Used slots by number.
    pub fn iter(&self) -> impl Iterator<Item = (u32, &T)> {
        self.iter_slots().enumerate().filter_map(|(number, slot)| match slot {
            Slot::Used(value) => Some((number as u32, value)),
            Slot::Free(_) => None,
        })
    }

    /// Every slot by number.
    pub fn iter_slots(&self) -> impl Iterator<Item = &Slot<T>> {
        self.pages.iter().flat_map(|page| page.iter()).take(self.slots as usize)
    }

    /// Checks that every free slot is on the free list exactly once.
    pub fn check(&self) -> Result<(), String> {
        let mut seen = 0u32;
        let mut next = self.free;
        while next != NONE {
            let slot = self.pages.get(next as usize / PAGE).filter(|_| next < self.slots);
            match slot.map(|page| &page[next as usize % PAGE]) {
                Some(Slot::Free(after)) if seen < self.slots => next = *after,
                _ => return Err(format!("the free list is broken at slot {next}")),
            }
            seen += 1;
        }
        if seen + self.used != self.slots {
            return Err(format!("{} slots, {} used, but {seen} on the free list", self.slots, self.used));
        }
        Ok(())
    }
}

/// Returns the page for writing, after copying it if it is shared.
#[inline]
fn unshare<T: Clone, const PAGE: usize>(page: &mut Arc<[Slot<T>; PAGE]>) -> &mut [Slot<T>; PAGE] {
    if !page.is_unique() {
        copy(page);
    }
    Arc::get_mut(page).expect("the page is unshared")
}

/// Kept out of line, like [`free_page`]: the page is built on the stack, and a function with such a large frame probes
/// all of it on every call.
#[cold]
#[inline(never)]
fn copy<T: Clone, const PAGE: usize>(page: &mut Arc<[Slot<T>; PAGE]>) {
    Arc::make_mut(page);
}

#[cold]
#[inline(never)]
fn free_page<T, const PAGE: usize>() -> Arc<[Slot<T>; PAGE]> {
    Arc::new(std::array::from_fn(|_| Slot::Free(NONE)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restored_slab_hands_out_the_same_slots() {
        let mut slab: Slab<u32, 4> = Slab::new();
        for n in 0..10 {
            slab.insert(n);
        }
        for n in [3, 9, 0] {
            slab.remove(n);
        }
        let mut restored: Slab<u32, 4> =
            Slab::restore(slab.iter_slots().cloned().collect::<Vec<_>>(), slab.free_head());
        let frozen = slab.clone();
        for n in 100..105 {
            assert_eq!([slab.vacant(); 2], [slab.insert(n), restored.insert(n)]);
        }
        slab.check().expect("valid");
        restored.check().expect("valid");
        assert_eq!(frozen.len(), 7);
        assert_eq!(frozen.get(3), None);
    }
}
