//! A line in copy-on-write pages: pushed at the back, popped at the front, read by position.

use std::collections::VecDeque;
use std::ops::Range;

// Without weak references: whether a page is shared is one look, not an exchange.
use triomphe::Arc;
use wharf_base::types::fetch::fetch_line;

const PAGE: usize = 1024;
const LOW: u32 = u32::MAX >> 1;

/// Positions grow for ever and name an element for as long as it is there.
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

    /// Of all elements.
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

    /// The position whose lowest 31 bits are these: there are never as many elements.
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

    /// In order, with positions: from one of its positions on, or from its end.
    pub fn iter_from(&self, position: u64) -> impl Iterator<Item = (u64, &T)> {
        let offset = (position - self.base) as usize;
        (position..).zip(self.pages.range(offset / PAGE..).flat_map(|page| page.iter()).skip(offset % PAGE))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn positions_name_elements_over_pages() {
        let mut line = Fifo::new();
        for n in 0..5000u64 {
            assert_eq!(line.push(n), n);
            if n % 3 == 0 {
                line.pop();
            }
        }
        let head = line.front().copied().expect("not empty");
        assert_eq!(line.get(head), Some(&head));
        assert_eq!(line.get(head - 1), None);
        assert!([head, 4999].iter().all(|position| line.position(*position as u32 & LOW) == *position));
        for from in [head, 2_047, 2_048, 5_000] {
            assert!(line.iter_from(from).map(|(position, n)| (position, *n)).eq((from..5_000).map(|n| (n, n))));
        }
        while line.pop().is_some() {}
        assert_eq!(line.len(), 0);
    }
}
