//! A growable array of millions of `u32`s. It is paged, so that growing moves only the last page.

use wharf_base::types::fetch::fetch_line;

/// 16 KiB.
const PAGE: usize = 1 << 12;

#[derive(Clone, Debug, Default)]
pub struct Cells {
    /// All but the last are full.
    pages: Vec<Vec<u32>>,
}

impl Cells {
    /// The cell must have been set.
    #[inline]
    pub fn at(&self, number: u32) -> u32 {
        self.pages[number as usize / PAGE][number as usize % PAGE]
    }

    /// Prefetches a cell.
    #[inline]
    pub fn fetch(&self, number: u32) {
        if let Some(page) = self.pages.get(number as usize / PAGE) {
            fetch_line(page.as_ptr().wrapping_add(number as usize % PAGE));
        }
    }

    #[inline]
    pub fn set(&mut self, number: u32, value: u32) {
        let (page, offset) = (number as usize / PAGE, number as usize % PAGE);
        match self.pages.get_mut(page).and_then(|page| page.get_mut(offset)) {
            Some(cell) => *cell = value,
            None => self.grow_to(page, offset)[offset] = value,
        }
    }

    /// Allocates the cells up to this one and some spare. The first page starts small, because most queues are small.
    #[cold]
    fn grow_to(&mut self, page: usize, offset: usize) -> &mut [u32] {
        if self.pages.len() <= page {
            self.pages.last_mut().into_iter().for_each(|last| last.resize(PAGE, 0));
            self.pages.resize_with(page, || vec![0; PAGE]);
            self.pages.push(Vec::new());
        }
        self.pages[page].resize(if page == 0 { (offset + 1).next_power_of_two() } else { PAGE }, 0);
        &mut self.pages[page]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cells_can_be_set_in_any_order() {
        let page = PAGE as u32;
        let numbers = [2, 0, 5, 3 * page + 1, page - 1, page, 3 * page, 4 * page, 2 * page + 7];
        let mut cells = Cells::default();
        for (done, number) in numbers.into_iter().enumerate() {
            cells.set(number, 1);
            cells.set(number, !number);
            assert!(numbers[..=done].iter().all(|number| cells.at(*number) == !number), "after {number}");
        }
    }

    #[test]
    fn small_arrays_allocate_little() {
        let mut cells = Cells::default();
        (0..5).for_each(|number| cells.set(number, number));
        assert_eq!(cells.pages.iter().map(Vec::capacity).sum::<usize>(), 8);
    }
}
