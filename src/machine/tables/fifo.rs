//! A FIFO queue in copy-on-write pages, with access by position.

use std::collections::VecDeque;
use std::ops::Range;

// This `Arc` has no weak references, so checking uniqueness is a load instead of a compare-and-swap.
use triomphe::Arc;
use wharf_base::types::fetch::fetch_line;

const PAGE: usize = 1024;
const LOW: u32 = u32::MAX >> 1;

/// Positions only increase, and an element keeps its position until it is popped.
#[derive(Clone, Debug)]
pub struct Fifo<T> {
    pages: VecDeque<Arc<Vec<T>>>,
    /// Position of the first page's first element; a multiple of the page size.
    base: u64,
    /// Position of the first element.
    head: u64,
    /// Position after the last element.
    tail: u64,
}

impl<T: Clone> Fifo<T> {
    pub fn new() -> Self {
        Self { pages: VecDeque::new(), base: 0, head: 0, tail: 0 }
    }

    pub fn len(&self) -> u64 {
        self.tail - self.head
    }

    #[inline(always)]
    pub fn push(&mut self, value: T) -> u64 {
        if (self.tail - self.base) as usize == self.pages.len() * PAGE {
            self.pages.push_back(Arc::new(Vec::with_capacity(PAGE.min(16 << self.pages.len().min(6)))));
        }
        let page = self.pages.back_mut().expect("a page was just made or has room");
        Arc::make_mut(page).push(value);
        fetch_line(page.as_slice().as_ptr_range().end.wrapping_add(4));
        self.tail += 1;
        self.tail - 1
    }

    pub fn front(&self) -> Option<&T> {
        self.get(self.head)
    }

    pub fn back(&self) -> Option<&T> {
        self.get(self.tail.checked_sub(1)?)
    }

    pub fn positions(&self) -> Range<u64> {
        self.head..self.tail
    }

    /// The first element and its position.
    pub fn pop(&mut self) -> Option<(u64, T)> {
        let position = self.head;
        let value = self.get(position)?.clone();
        self.head += 1;
        if self.head - self.base == PAGE as u64 {
            self.pages.pop_front();
            self.base += PAGE as u64;
        }
        Some((position, value))
    }

    /// Recovers a position from its low 31 bits. There are always fewer than 2^31 elements.
    pub fn position(&self, low: u32) -> u64 {
        self.head + u64::from(low.wrapping_sub(self.head as u32) & LOW)
    }

    pub fn get(&self, position: u64) -> Option<&T> {
        if position < self.head || position >= self.tail {
            return None;
        }
        let offset = (position - self.base) as usize;
        self.pages.get(offset / PAGE)?.get(offset % PAGE)
    }

    /// Iterates from `position`, which must be that of an element or the end.
    pub fn iter_from(&self, position: u64) -> impl Iterator<Item = (u64, &T)> {
        let offset = (position - self.base) as usize;
        (position..).zip(self.pages.range(offset / PAGE..).flat_map(|page| page.iter()).skip(offset % PAGE))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn positions_are_stable_across_pages() {
        let mut fifo = Fifo::new();
        for n in 0..5000u64 {
            assert_eq!(fifo.push(n), n);
            if n % 3 == 0 {
                fifo.pop();
            }
        }
        let head = fifo.front().copied().expect("not empty");
        assert_eq!(fifo.get(head), Some(&head));
        assert_eq!(fifo.get(head - 1), None);
        assert!([head, 4999].iter().all(|position| fifo.position(*position as u32 & LOW) == *position));
        for from in [head, 2_047, 2_048, 5_000] {
            assert!(fifo.iter_from(from).map(|(position, n)| (position, *n)).eq((from..5_000).map(|n| (n, n))));
        }
        while fifo.pop().is_some() {}
        assert_eq!(fifo.len(), 0);
    }
}
