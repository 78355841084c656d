//! Numbered slots in copy-on-write pages.
//!
//! Cloning copies the spine of pages, not the pages: microseconds for a million slots. A page is
//! copied when it is first written after a clone. Free slots form a list inside the pages, so a
//! slab that was stored and restored hands out the same slots as the original.

// Without weak references: whether a page is shared is one look, not an exchange.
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
    /// Beyond the last slot they hold free ones that are on no list.
    pages: Vec<Arc<[Slot<T>; PAGE]>>,
    /// Slots ever made: the next new one's number.
    slots: u32,
    used: u32,
    free: u32,
}

impl<T: Clone, const PAGE: usize> Slab<T, PAGE> {
    pub fn new() -> Self {
        Self { pages: Vec::new(), slots: 0, used: 0, free: NONE }
    }

    /// From all slots in order and the head of the free list, as stored.
    pub fn restore(slots: impl IntoIterator<Item = Slot<T>>, free: u32) -> Self {
        let mut slab = Self::new();
        slots.into_iter().for_each(|slot| slab.append(slot));
        slab.set_free_head(free);
        slab
    }

    /// Restores the next slot; [`Self::set_free_head`] ends it.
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
        let (page, place) = (number as usize / PAGE, number as usize % PAGE);
        if place == 0 {
            self.pages.push(free_page());
        }
        own(&mut self.pages[page])[place] = slot;
        self.slots += 1;
        number
    }

    /// The slot that the next to be inserted gets.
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
        Some(&mut own(page)[number as usize % PAGE])
    }

    pub fn get(&self, number: u32) -> Option<&T> {
        match &self.pages.get(number as usize / PAGE)?[number as usize % PAGE] {
            Slot::Used(value) => Some(value),
            Slot::Free(_) => None,
        }
    }

    /// Asks for the memory of a slot that is wanted soon.
    #[inline(always)]
    pub fn fetch(&self, number: u32) {
        if let Some(page) = self.pages.get(number as usize / PAGE) {
            // Who writes to it looks at the count of its page's references first.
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

    /// Every free slot is on the list, once.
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

/// The page, to be written: a copy of it, if a clone has it too.
#[inline]
fn own<T: Clone, const PAGE: usize>(page: &mut Arc<[Slot<T>; PAGE]>) -> &mut [Slot<T>; PAGE] {
    if !page.is_unique() {
        copy(page);
    }
    Arc::get_mut(page).expect("nobody else has it now")
}

/// Apart, as is [`free_page`]: a page is made on the stack first, and a function that holds room for one there touches all of
/// it each time that it is called.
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
        slab.check().expect("sound");
        restored.check().expect("sound");
        assert_eq!(frozen.len(), 7);
        assert_eq!(frozen.get(3), None);
    }
}
