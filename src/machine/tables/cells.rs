//! Numbers by number, from 0 on. There are millions, so they stand in pages: growing moves none but those of the last.

use wharf_base::types::fetch::fetch_line;

/// 16 KiB.
const PAGE: usize = 1 << 12;

#[derive(Clone, Debug, Default)]
pub struct Cells {
    /// All but the last are whole.
    pages: Vec<Vec<u32>>,
}

impl Cells {
    /// It must have been set.
    #[inline]
    pub fn at(&self, number: u32) -> u32 {
        self.pages[number as usize / PAGE][number as usize % PAGE]
    }

    /// Asks for the memory of one that is wanted soon.
    #[inline]
    pub fn fetch(&self, number: u32) {
        if let Some(page) = self.pages.get(number as usize / PAGE) {
            fetch_line(page.as_ptr().wrapping_add(number as usize % PAGE));
        }
    }

    #[inline]
    pub fn set(&mut self, number: u32, value: u32) {
        let (page, place) = (number as usize / PAGE, number as usize % PAGE);
        match self.pages.get_mut(page).and_then(|page| page.get_mut(place)) {
            Some(cell) => *cell = value,
            None => self.reach(page, place)[place] = value,
        }
    }

    /// Makes all cells up to this one, and some behind it. Most queues have few.
    #[cold]
    fn reach(&mut self, page: usize, place: usize) -> &mut [u32] {
        if self.pages.len() <= page {
            self.pages.last_mut().into_iter().for_each(|last| last.resize(PAGE, 0));
            self.pages.resize_with(page, || vec![0; PAGE]);
            self.pages.push(Vec::new());
        }
        self.pages[page].resize(if page == 0 { (place + 1).next_power_of_two() } else { PAGE }, 0);
        &mut self.pages[page]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_holds_what_it_was_set_to_last_in_whatever_order() {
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
    fn few_take_little_room() {
        let mut cells = Cells::default();
        (0..5).for_each(|number| cells.set(number, number));
        assert_eq!(cells.pages.iter().map(Vec::capacity).sum::<usize>(), 8);
    }
}
