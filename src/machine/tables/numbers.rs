//! A set of small numbers, in their order.
//!
//! Each package brings the number of its queue into such sets and out again. A tree would search it and move its neighbours each
//! time; here it is a bit.

/// Bits of a word.
const WORD: usize = u64::BITS as usize;

#[derive(Clone, Debug, Default)]
pub struct Numbers {
    /// One bit for each number.
    words: Vec<u64>,
    /// One bit for each word that is not empty: few of many numbers are found without reading all words.
    filled: Vec<u64>,
    len: usize,
}

impl PartialEq for Numbers {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl Numbers {
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub fn len(&self) -> usize {
        self.len
    }

    pub fn contains(&self, number: u32) -> bool {
        let (word, bit) = place(number as usize);
        self.words.get(word).is_some_and(|bits| bits & bit != 0)
    }

    #[inline]
    pub fn insert(&mut self, number: u32) {
        // Packages that follow each other are mostly of one queue.
        if !self.contains(number) {
            self.add(number);
        }
    }

    #[inline(never)]
    fn add(&mut self, number: u32) {
        let (word, bit) = place(number as usize);
        let (upper, filled) = place(word);
        if self.words.len() <= word {
            self.words.resize(word + 1, 0);
            self.filled.resize(upper + 1, 0);
        }
        self.len += 1;
        self.words[word] |= bit;
        self.filled[upper] |= filled;
    }

    pub fn remove(&mut self, number: u32) {
        let (word, bit) = place(number as usize);
        let Some(bits) = self.words.get_mut(word) else { return };
        self.len -= usize::from(*bits & bit != 0);
        *bits &= !bit;
        if *bits == 0 {
            let (upper, filled) = place(word);
            self.filled[upper] &= !filled;
        }
    }

    /// The lowest.
    pub fn first(&self) -> Option<u32> {
        self.from(0)
    }

    /// Takes the lowest out.
    pub fn pop(&mut self) -> Option<u32> {
        let first = self.first()?;
        self.remove(first);
        Some(first)
    }

    /// The lowest that is not below this one.
    pub fn from(&self, number: u32) -> Option<u32> {
        let (word, bit) = place(number as usize);
        let (word, bits) = match self.words.get(word)? & and_above(bit) {
            0 => {
                let word = lowest(&self.filled, word + 1)?;
                (word, self.words[word])
            }
            bits => (word, bits),
        };
        Some((word * WORD) as u32 + bits.trailing_zeros())
    }

    pub fn iter(&self) -> impl Iterator<Item = u32> {
        std::iter::successors(self.first(), |last| self.from(last + 1))
    }
}

/// The word of a number, and its bit there.
fn place(number: usize) -> (usize, u64) {
    (number / WORD, 1 << (number % WORD))
}

/// This bit and all above it.
fn and_above(bit: u64) -> u64 {
    !(bit - 1)
}

/// The lowest number in these words that is not below this one.
fn lowest(words: &[u64], number: usize) -> Option<usize> {
    let (mut word, bit) = place(number);
    let mut bits = words.get(word)? & and_above(bit);
    while bits == 0 {
        word += 1;
        bits = *words.get(word)?;
    }
    Some(word * WORD + bits.trailing_zeros() as usize)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn it_is_a_sorted_set() {
        let mut dice = 1u64;
        let mut roll = |sides: u64| {
            dice = dice.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            ((dice >> 33) % sides) as u32
        };
        // So many that there are words of words, and few enough of them that some are empty.
        for (range, grows) in [(100, 7), (20_000, 7), (20_000, 5)] {
            let (mut numbers, mut model) = (Numbers::default(), BTreeSet::<u32>::new());
            for step in 0..5_000 {
                let number = roll(range);
                match roll(10) {
                    9 => assert_eq!(numbers.pop(), model.pop_first()),
                    side if side < grows => {
                        numbers.insert(number);
                        model.insert(number);
                    }
                    _ => {
                        // One that is there, if there is any; and one that mostly is not.
                        for number in [model.range(number..).next().copied().unwrap_or(number), number] {
                            numbers.remove(number);
                            model.remove(&number);
                        }
                    }
                }
                let from = roll(range + 200);
                assert_eq!(numbers.from(from), model.range(from..).next().copied(), "from {from}");
                assert_eq!(numbers.contains(from), model.contains(&from));
                assert_eq!((numbers.first(), numbers.len()), (model.first().copied(), model.len()));
                assert_eq!(numbers.is_empty(), model.is_empty());
                if step % 97 == 0 {
                    assert!(numbers.iter().eq(model.iter().copied()));
                }
            }
            // Whatever room they have.
            let mut others = Numbers::default();
            model.iter().for_each(|number| others.insert(*number));
            assert!(others == numbers);
            others.insert(30_000);
            assert!(others != numbers);
            others.remove(30_000);
            assert!(others == numbers);
        }
    }
}
