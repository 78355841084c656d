//! A sorted map from sequence number to slot, with a few bytes per entry.
//!
//! Most entries are added at the back and removed at the front, in constant time. A requeued package returns to its old
//! position, so entries are kept in sorted chunks that are cheap to shift.
//!
//! Invariants: a chunk's key is at most its first sequence number, and above all in the previous chunk. No chunk
//! exceeds [`CHUNK`] entries. Only a sole chunk may be empty, so that its allocation is reused.

use std::collections::VecDeque;

/// Maximum entries per chunk.
const CHUNK: usize = 64;

/// Distance from the chunk's key, and slot.
type Entry = (u32, u32);

#[derive(Clone, Debug, Default)]
pub struct Ordered {
    chunks: VecDeque<Chunk>,
    len: usize,
}

#[derive(Clone, Debug)]
struct Chunk {
    key: u64,
    /// Entries before this index have been removed.
    begin: usize,
    entries: Vec<Entry>,
}

impl Chunk {
    fn new(seq: u64, slot: u32) -> Self {
        Self { key: seq, begin: 0, entries: vec![(0, slot)] }
    }

    /// Like `new`, but allocates the full capacity.
    fn preallocated(seq: u64, slot: u32) -> Self {
        let mut entries = Vec::with_capacity(CHUNK);
        entries.push((0, slot));
        Self { key: seq, begin: 0, entries }
    }

    fn live(&self) -> &[Entry] {
        &self.entries[self.begin..]
    }

    fn iter(&self) -> impl DoubleEndedIterator<Item = (u64, u32)> {
        self.live().iter().map(|(distance, slot)| (self.key + u64::from(*distance), *slot))
    }

    /// The number of entries below `seq`.
    fn before(&self, seq: u64) -> usize {
        let is_lower = |(distance, _): &Entry| self.key + u64::from(*distance) < seq;
        // Most lookups are for the first entry.
        if self.live().first().is_some_and(is_lower) { self.live().partition_point(is_lower) } else { 0 }
    }

    fn last(&self) -> Option<u64> {
        self.iter().next_back().map(|(seq, _)| seq)
    }

    fn is_full(&self) -> bool {
        self.entries.len() - self.begin >= CHUNK
    }

    /// The chunk must not be full.
    fn push(&mut self, distance: u32, slot: u32) {
        // Reserve the full capacity, because most chunks of a long queue fill up.
        if self.entries.len() == self.entries.capacity() && self.entries.len() >= CHUNK / 8 {
            self.entries.reserve_exact(CHUNK - self.entries.len());
        }
        self.entries.push((distance, slot));
    }

    /// Drops the removed entries at the front.
    fn compact(&mut self) {
        self.entries.drain(..std::mem::take(&mut self.begin));
    }

    /// Moves its key up to its first sequence.
    fn raise_key(&mut self) {
        self.compact();
        let first = self.entries.first().map_or(0, |(distance, _)| *distance);
        self.entries.iter_mut().for_each(|(distance, _)| *distance -= first);
        self.key += u64::from(first);
    }

    /// Lowers the key to `seq`. Returns false if an entry's distance would overflow.
    fn lower_key(&mut self, seq: u64) -> bool {
        self.compact();
        let further = self.key - seq;
        let widest = self.live().last().map_or(0, |(distance, _)| u64::from(*distance)) + further;
        if u32::try_from(widest).is_err() {
            return false;
        }
        self.entries.iter_mut().for_each(|(distance, _)| *distance += further as u32);
        self.key = seq;
        true
    }
}

impl PartialEq for Ordered {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl Ordered {
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub fn len(&self) -> usize {
        self.len
    }

    /// The number of entries below `seq`.
    pub fn count_before(&self, seq: u64) -> usize {
        let at = self.chunk_of(seq);
        let whole: usize = self.chunks.range(..at).map(|chunk| chunk.live().len()).sum();
        whole + self.chunks.get(at).map_or(0, |chunk| chunk.before(seq))
    }

    /// The lowest sequence and its slot.
    pub fn first(&self) -> Option<(u64, u32)> {
        self.chunks.front()?.iter().next()
    }

    /// The highest sequence and its slot.
    pub fn last(&self) -> Option<(u64, u32)> {
        self.chunks.back()?.iter().next_back()
    }

    /// The slot at this zero-based rank.
    pub fn nth(&self, mut index: usize) -> Option<u32> {
        // Fast path: a session that runs everything it receives asks for the last entry, then for the one after it.
        match self.len.checked_sub(index) {
            None | Some(0) => return None,
            Some(1) => return self.last().map(|(_, slot)| slot),
            Some(_) => {}
        }
        for chunk in &self.chunks {
            match chunk.live().get(index) {
                Some((_, slot)) => return Some(*slot),
                None => index -= chunk.live().len(),
            }
        }
        None
    }

    #[inline]
    pub fn get(&self, seq: u64) -> Option<u32> {
        self.first().filter(|(first, _)| *first == seq).map(|(_, slot)| slot).or_else(|| self.search(seq))
    }

    fn search(&self, seq: u64) -> Option<u32> {
        let chunk = self.chunks.get(self.chunk_of(seq))?;
        let (distance, slot) = chunk.live().get(chunk.before(seq))?;
        (chunk.key + u64::from(*distance) == seq).then_some(*slot)
    }

    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (u64, u32)> {
        self.chunks.iter().flat_map(Chunk::iter)
    }

    pub fn slots(&self) -> impl DoubleEndedIterator<Item = u32> {
        self.iter().map(|(_, slot)| slot)
    }

    /// Appends the first `count` slots to `list`.
    pub fn list(&self, count: usize, list: &mut Vec<u32>) {
        let end = list.len() + count.min(self.len);
        list.reserve(end - list.len());
        for chunk in &self.chunks {
            list.extend(chunk.live().iter().take(end - list.len()).map(|(_, slot)| *slot));
            if list.len() == end {
                break;
            }
        }
    }

    /// Iterates over the entries at or above `seq`.
    pub fn from(&self, seq: u64) -> impl Iterator<Item = (u64, u32)> {
        let at = self.chunk_of(seq).min(self.chunks.len());
        self.chunks.range(at..).flat_map(Chunk::iter).skip_while(move |(known, _)| *known < seq)
    }

    /// Iterates over the entries at or below `seq`, highest first.
    pub fn down_from(&self, seq: u64) -> impl Iterator<Item = (u64, u32)> {
        let end = (self.chunk_of(seq) + 1).min(self.chunks.len());
        self.chunks.range(..end).flat_map(Chunk::iter).rev().skip_while(move |(known, _)| *known > seq)
    }

    /// The chunk that does or would contain `seq`. Searches exponentially from the front, where most removals happen.
    fn chunk_of(&self, seq: u64) -> usize {
        let reaches = |index: usize| self.chunks.get(index).is_some_and(|chunk| chunk.key <= seq);
        let mut beyond = 1;
        while reaches(beyond) {
            beyond *= 2;
        }
        let mut at = beyond / 2;
        beyond = beyond.min(self.chunks.len());
        while at + 1 < beyond {
            let middle = at.midpoint(beyond);
            if reaches(middle) {
                at = middle;
            } else {
                beyond = middle;
            }
        }
        at
    }

    /// `seq` must not be present.
    #[inline]
    pub fn insert(&mut self, seq: u64, slot: u32) {
        self.len += 1;
        // Fast path: append to the last chunk without allocating.
        if let Some(chunk) = self.chunks.back_mut()
            && chunk.entries.len() < chunk.entries.capacity().min(CHUNK)
            && chunk.last().is_some_and(|highest| highest < seq)
            && let Ok(distance) = u32::try_from(seq - chunk.key)
        {
            return chunk.entries.push((distance, slot));
        }
        self.insert_anywhere(seq, slot);
    }

    #[inline(never)]
    fn insert_anywhere(&mut self, seq: u64, slot: u32) {
        let Some(last) = self.chunks.back_mut() else {
            return self.chunks.push_back(Chunk::new(seq, slot));
        };
        match last.last() {
            None => {
                last.compact();
                last.key = seq;
                last.push(0, slot);
            }
            Some(highest) if highest < seq => match u32::try_from(seq - last.key) {
                Ok(distance) if last.entries.len() < CHUNK => last.push(distance, slot),
                // The queue is long, so this chunk will fill up too.
                _ => self.chunks.push_back(Chunk::preallocated(seq, slot)),
            },
            Some(_) => self.insert_within(seq, slot),
        }
    }

    /// Inserts below the highest sequence number.
    fn insert_within(&mut self, seq: u64, slot: u32) {
        let at = self.chunk_of(seq);
        let chunk = &mut self.chunks[at];
        let is_first = chunk.before(seq) == 0;
        if chunk.is_full() && !is_first {
            self.split(at);
            return self.insert_within(seq, slot);
        }
        // Requeued packages arrive newest first, so a chunk fills from its end and the next one is inserted before it.
        if chunk.is_full() || (seq < chunk.key && !chunk.lower_key(seq)) {
            chunk.raise_key();
            return self.chunks.insert(at, Chunk::new(seq, slot));
        }
        let Ok(distance) = u32::try_from(seq - chunk.key) else {
            return self.chunks.insert(at + 1, Chunk::new(seq, slot));
        };
        chunk.compact();
        let index = chunk.before(seq);
        chunk.entries.insert(index, (distance, slot));
    }

    /// Splits a chunk in half.
    fn split(&mut self, at: usize) {
        let chunk = &mut self.chunks[at];
        chunk.compact();
        let mut half = Chunk { key: chunk.key, begin: 0, entries: chunk.entries.split_off(CHUNK / 2) };
        half.raise_key();
        self.chunks.insert(at + 1, half);
    }

    #[inline]
    pub fn remove(&mut self, seq: u64) {
        // Fast path: the first entry, unless that empties its chunk.
        if let Some(chunk) = self.chunks.front_mut()
            && let [(distance, _), _, ..] = chunk.live()
            && chunk.key + u64::from(*distance) == seq
        {
            chunk.begin += 1;
            self.len -= 1;
            return;
        }
        self.remove_anywhere(seq);
    }

    #[inline(never)]
    fn remove_anywhere(&mut self, seq: u64) {
        let at = self.chunk_of(seq);
        let Some(chunk) = self.chunks.get_mut(at) else { return };
        let index = chunk.before(seq);
        if chunk.live().get(index).is_none_or(|(distance, _)| chunk.key + u64::from(*distance) != seq) {
            return;
        }
        self.len -= 1;
        if index == 0 {
            chunk.begin += 1;
        } else {
            chunk.entries.remove(chunk.begin + index);
        }
        match chunk.live().len() {
            0 if self.chunks.len() > 1 => drop(self.chunks.remove(at)),
            // The first chunk drains anyway.
            few if few <= CHUNK / 8 && at > 0 => self.join(at),
            _ => {}
        }
    }

    /// Merges the next chunk into this one, if both are small.
    fn join(&mut self, at: usize) {
        let (Some(chunk), Some(next)) = (self.chunks.get(at), self.chunks.get(at + 1)) else { return };
        let widest = next.last().unwrap_or(next.key) - chunk.key;
        if next.live().len() > CHUNK / 2 || u32::try_from(widest).is_err() {
            return;
        }
        let Some(next) = self.chunks.remove(at + 1) else { return };
        let chunk = &mut self.chunks[at];
        chunk.compact();
        let further = (next.key - chunk.key) as u32;
        chunk.entries.extend(next.live().iter().map(|(distance, slot)| (further + distance, *slot)));
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    /// A deterministic random number generator.
    struct Rng(u64);

    impl Rng {
        fn roll(&mut self, sides: u64) -> u64 {
            self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (self.0 >> 33) % sides
        }
    }

    fn check(ordered: &Ordered, model: &BTreeMap<u64, u32>) {
        assert!(ordered.iter().eq(model.iter().map(|(seq, slot)| (*seq, *slot))));
        assert_eq!(ordered.first(), model.first_key_value().map(|(seq, slot)| (*seq, *slot)));
        assert_eq!(ordered.is_empty(), model.is_empty());
        let places = model.keys().step_by(31).flat_map(|seq| [*seq, seq + 1]).chain([0, u64::MAX]);
        for seq in places {
            assert!(
                ordered.down_from(seq).take(9).eq(model.range(..=seq).rev().take(9).map(|(seq, slot)| (*seq, *slot)))
            );
            assert!(ordered.from(seq).take(90).eq(model.range(seq..).take(90).map(|(seq, slot)| (*seq, *slot))));
        }
        assert_eq!(ordered.last(), model.last_key_value().map(|(seq, slot)| (*seq, *slot)));
        assert_eq!(ordered.len(), model.len());
        for (index, (seq, slot)) in model.iter().enumerate().step_by(37) {
            assert_eq!((ordered.get(*seq), ordered.nth(index)), (Some(*slot), Some(*slot)));
            assert_eq!(ordered.count_before(*seq), index);
            assert_eq!(ordered.get(seq + 1), model.get(&(seq + 1)).copied());
        }
        assert_eq!(ordered.nth(model.len()), None);
        for count in [0, 1, 100, usize::MAX] {
            let mut listed = vec![7];
            ordered.list(count, &mut listed);
            assert!(listed.iter().eq([&7].into_iter().chain(model.values().take(count))));
        }
        assert_eq!(model.len().checked_sub(1).and_then(|last| ordered.nth(last)), model.values().next_back().copied());
        let mut last = None;
        for chunk in &ordered.chunks {
            let least = usize::from(ordered.chunks.len() > 1);
            assert!((least..=CHUNK).contains(&chunk.live().len()) && chunk.entries.len() <= CHUNK);
            assert!(last.is_none_or(|last| last < chunk.key));
            last = chunk.last().or(last);
        }
    }

    #[test]
    fn behaves_like_a_sorted_map() {
        for (seed, range) in [(1, 300), (2, 5_000), (3, 1 << 40)] {
            let (mut ordered, mut model, mut rng) = (Ordered::default(), BTreeMap::new(), Rng(seed));
            for step in 0..20_000u64 {
                // Alternate between growing and shrinking.
                let grows = (step / 2_000).is_multiple_of(2);
                if rng.roll(10) < if grows { 7 } else { 3 } {
                    let seq = rng.roll(range);
                    if model.insert(seq, step as u32).is_none() {
                        ordered.insert(seq, step as u32);
                    } else {
                        ordered.remove(seq);
                        ordered.insert(seq, step as u32);
                    }
                } else if let Some(seq) = model.keys().nth(rng.roll(model.len() as u64 + 1) as usize).copied() {
                    model.remove(&seq);
                    ordered.remove(seq);
                }
                if step % 97 == 0 {
                    check(&ordered, &model);
                }
            }
            check(&ordered, &model);
        }
    }

    #[test]
    fn chunks_stay_dense_after_requeues() {
        let mut ordered = Ordered::default();
        (0..6_400).for_each(|seq| ordered.insert(seq, seq as u32));
        assert_eq!(ordered.chunks.len(), 100);
        assert!((0..6_400).all(|seq| ordered.get(seq) == Some(seq as u32)));
        (0..640).for_each(|seq| ordered.remove(seq));
        // Newest first, as a reclaim returns them.
        (0..640).rev().for_each(|seq| ordered.insert(seq, seq as u32));
        assert!(ordered.iter().map(|(seq, _)| seq).eq(0..6_400));
        assert!(ordered.chunks.len() <= 101);
    }

    #[test]
    fn inserts_before_a_full_chunk_with_a_removed_prefix() {
        let (mut ordered, mut model) = (Ordered::default(), BTreeMap::new());
        let gone = (0..20).map(|step| (false, step * 10));
        let filled = (0..20).map(|step| (true, 301 + step * 2)).chain((0..30).rev().map(|step| (true, 101 + step * 2)));
        for (is_insert, seq) in (0..100).map(|step| (true, step * 10)).chain(gone).chain(filled) {
            if is_insert {
                model.insert(seq, seq as u32);
                ordered.insert(seq, seq as u32);
            } else {
                model.remove(&seq);
                ordered.remove(seq);
            }
        }
        check(&ordered, &model);
    }
}
