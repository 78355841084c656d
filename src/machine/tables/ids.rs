//! Point look-ups by a hash that is the same on every node. Cannot be iterated.

use std::ops::{Deref, DerefMut};
use std::sync::OnceLock;

use wharf_base::types::PackageId;
use wharf_base::types::fetch::fetch_bytes;
use wharf_base::types::pages::{HUGE_PAGE_BYTES, Pages};

use super::Cells;

static SALT: OnceLock<[u64; 2]> = OnceLock::new();

/// Two random numbers for the tables of this process, to be given once, before it makes any. Then nobody can choose ids
/// that all stand at one place, where each look-up would pass by them all. It shows in nothing else.
pub fn salt(salt: [u64; 2]) {
    let _ = SALT.set(salt);
}

/// What stands under an id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IdTarget {
    /// A package, by its slot.
    Package(u32),
    /// A tombstone, by the low half of its position; see [`super::Fifo::position`].
    Tombstone(u32),
}

/// Where it is noted what is known under an id. Who keeps the number changes that without a search.
pub type CardNo = u32;

/// The kept part of a hash above, and below it the number of its card.
type Entry = u64;

/// No entry: the kept part is never 0.
const FREE: Entry = 0;
/// Places of the smallest table. Each larger one has twice as many as the one before.
const LEAST: usize = 4;
/// Places of a table that fills a huge page. Then there come more tables, not larger ones: a table is there twice while it grows.
const WHOLE: usize = HUGE_PAGE_BYTES / size_of::<Entry>();
/// To move all entries of a table at once would hold up the node for 10 ms. So those of so many places go at a time, and so many
/// new ones come in between: a table takes a sixteenth more at the most, until it is left.
const PLACES_A_STEP: u64 = 512;
const INSERTS_A_STEP: usize = 32;

/// From an id's hash to what is known under it; equality is decided by whoever holds the ids. A few bits of the hash
/// are kept in a table: there are millions of entries, and each look at one is a wait for memory. A false match only costs a look at
/// its card, and at the id.
#[derive(Clone, Debug)]
pub struct Ids {
    /// By the lowest bits of what is kept of the hash. They are split one after the other, round after round, and one bit more
    /// counts for those that had their turn (*linear hashing*, Litwin 1980).
    shards: Vec<Table>,
    leaving: Option<Box<Leaving>>,
    cards: Cards,
    salt: [u64; 2],
}

/// A table that became too full. Its entries move into the shards that took its place, by the order of their hashes.
#[derive(Clone, Debug)]
struct Leaving {
    table: Table,
    /// One larger, or two among which it is split.
    heirs: [usize; 2],
    /// What stands here under a lower hash has moved, and counts no more.
    moved: u64,
    inserts: usize,
}

impl Leaving {
    fn holds(&self, short: u32, shard: usize) -> bool {
        self.heirs.contains(&shard) && u64::from(short) >= self.moved
    }
}

impl Default for Ids {
    fn default() -> Self {
        let salt = SALT.get().copied().unwrap_or_default();
        Self { shards: vec![Table::default()], leaving: None, cards: Cards::default(), salt }
    }
}

impl Ids {
    /// What is kept of a hash. All of it counts, and the salt.
    fn short(&self, hash: u128) -> u32 {
        let [low, high] = [hash as u64 ^ self.salt[0], (hash >> 64) as u64 ^ self.salt[1]];
        let product = u128::from(low) * u128::from(high);
        ((product ^ (product >> 64)) as u32).max(1)
    }

    fn table(&self, short: u32) -> &Table {
        let shard = self.shard_of(short);
        match &self.leaving {
            Some(leaving) if leaving.holds(short, shard) => &leaving.table,
            _ => &self.shards[shard],
        }
    }

    fn table_mut(&mut self, short: u32) -> &mut Table {
        let shard = self.shard_of(short);
        match &mut self.leaving {
            Some(leaving) if leaving.holds(short, shard) => &mut leaving.table,
            _ => &mut self.shards[shard],
        }
    }

    fn shard_of(&self, short: u32) -> usize {
        let round = self.round();
        let shard = short as usize & (2 * round - 1);
        if shard < self.shards.len() { shard } else { shard - round }
    }

    /// How many shards there were when this round of splits began.
    fn round(&self) -> usize {
        1 << self.shards.len().ilog2()
    }

    /// Which of several comes first is not the same on every node.
    pub fn find(&self, hash: u128, mut is_it: impl FnMut(IdTarget) -> bool) -> Option<IdTarget> {
        self.alike(self.short(hash)).map(|(_, card)| self.cards.read(card)).find(|known| is_it(*known))
    }

    /// The entries that have kept this of their hash: where they stand, and their cards.
    #[inline(always)]
    fn alike(&self, short: u32) -> impl Iterator<Item = (usize, CardNo)> {
        let alike = self.table(short).row(short).filter(move |(_, entry)| short_of(*entry) == short);
        alike.map(|(place, entry)| (place, entry as CardNo))
    }

    /// False: nothing is known under this hash.
    #[inline(always)]
    pub fn may_have(&self, hash: u128) -> bool {
        self.alike(self.short(hash)).next().is_some()
    }

    /// Asks for the memory where a search for this hash will begin, and mostly end.
    pub fn fetch(&self, hash: u128) {
        let short = self.short(hash);
        let table = self.table(short);
        fetch_bytes(table.places.as_ptr().wrapping_add(table.home(short)).cast(), size_of::<[Entry; 6]>());
    }

    pub fn insert(&mut self, hash: u128, known: IdTarget) -> CardNo {
        if self.leaving.is_none() {
            self.leaving = self.too_full();
        }
        if let Some(leaving) = self.leaving.take() {
            self.leaving = self.move_on(leaving);
        }
        let (short, card) = (self.short(hash), self.cards.take(known));
        self.table_mut(short).put(pack(short, card));
        card
    }

    /// Takes out the table whose turn it is, if that is too full, and puts empty ones in its place. Much stays free, so that rows are short.
    /// Whole ones of one round fill alike: each has its own limit below three quarters, or all would be split at once.
    fn too_full(&mut self) -> Option<Box<Leaving>> {
        let (round, next) = (self.round(), self.shards.len() - self.round());
        let (len, places) = (self.shards[next].len, self.shards[next].places.len());
        let mut heirs = [next; 2];
        if places < WHOLE {
            if (len + 1) * 16 <= places * 10 {
                return None;
            }
        } else if len * round <= WHOLE / 16 * (9 * round + 3 * next) {
            return None;
        } else {
            heirs[1] = self.shards.len();
            self.shards.push(Table::with_places(WHOLE));
        }
        let table = std::mem::replace(&mut self.shards[next], Table::with_places((2 * places).clamp(LEAST, WHOLE)));
        Some(Box::new(Leaving { table, heirs, moved: 0, inserts: 0 }))
    }

    /// Once for each insert. None: all has moved.
    fn move_on(&mut self, mut leaving: Box<Leaving>) -> Option<Box<Leaving>> {
        const ALL: u64 = 1 << 32;
        if leaving.inserts.is_multiple_of(INSERTS_A_STEP) {
            let upto = ALL.min(leaving.moved + ALL * PLACES_A_STEP / leaving.table.places.len().max(1) as u64);
            for entry in leaving.table.between(leaving.moved as u32, (upto - 1) as u32) {
                let shard = self.shard_of(short_of(entry));
                self.shards[shard].put(entry);
            }
            leaving.moved = upto;
        }
        leaving.inserts += 1;
        (leaving.moved < ALL).then_some(leaving)
    }

    pub fn remove(&mut self, hash: u128, known: IdTarget) {
        let short = self.short(hash);
        let Some((place, card)) = self.alike(short).find(|(_, card)| self.cards.read(*card) == known) else { return };
        self.table_mut(short).vacate(place);
        self.cards.give_back(card);
    }

    /// What is noted on a card that is in use.
    pub fn read(&self, card: CardNo) -> IdTarget {
        self.cards.read(card)
    }

    /// What is there changes into something else under the same id.
    #[inline]
    pub fn replace(&mut self, card: CardNo, by: IdTarget) {
        self.cards.write(card, by);
    }

    pub fn len(&self) -> usize {
        (self.cards.made - self.cards.free) as usize
    }
}

/// What is known, apart from the table: ids come and go in about the same order, and so their cards lie side by side.
#[derive(Clone, Debug, Default)]
struct Cards {
    /// Of a card in use: a number, and in the lowest bit what it is of. Of a free one: the one that was given back before it.
    cells: Cells,
    made: u32,
    /// How many are free, and the last of them.
    free: u32,
    last_free: CardNo,
}

impl Cards {
    #[inline]
    fn take(&mut self, known: IdTarget) -> CardNo {
        let card = if self.free == 0 {
            self.made += 1;
            self.made - 1
        } else {
            self.free -= 1;
            let before = self.cells.at(self.last_free);
            std::mem::replace(&mut self.last_free, before)
        };
        self.write(card, known);
        card
    }

    fn give_back(&mut self, card: CardNo) {
        self.cells.set(card, std::mem::replace(&mut self.last_free, card));
        self.free += 1;
    }

    fn read(&self, card: CardNo) -> IdTarget {
        let cell = self.cells.at(card);
        if cell & 1 == 0 { IdTarget::Package(cell >> 1) } else { IdTarget::Tombstone(cell >> 1) }
    }

    #[inline]
    fn write(&mut self, card: CardNo, known: IdTarget) {
        let cell = match known {
            IdTarget::Package(slot) => slot << 1,
            IdTarget::Tombstone(position) => position << 1 | 1,
        };
        self.cells.set(card, cell);
    }
}

/// An entry stands where its hash says, or in the next place that was free: mostly one wait finds it, and its neighbours.
#[derive(Clone, Debug, Default)]
struct Table {
    places: Places,
    len: usize,
}

#[derive(Clone, Debug)]
enum Places {
    Few(Vec<Place>),
    Many(Pages),
}

/// The bytes of an [`Entry`].
type Place = [u8; size_of::<Entry>()];

impl Default for Places {
    fn default() -> Self {
        Self::Few(Vec::new())
    }
}

impl Deref for Places {
    type Target = [Place];

    fn deref(&self) -> &[Place] {
        match self {
            Self::Few(places) => places,
            Self::Many(pages) => pages.as_chunks().0,
        }
    }
}

impl DerefMut for Places {
    fn deref_mut(&mut self) -> &mut [Place] {
        match self {
            Self::Few(places) => places,
            Self::Many(pages) => pages.as_chunks_mut().0,
        }
    }
}

impl Table {
    /// All are free.
    fn with_places(count: usize) -> Self {
        let places = match count {
            ..WHOLE => Places::Few(vec![Place::default(); count]),
            WHOLE.. => Places::Many(Pages::zeros(count * size_of::<Place>())),
        };
        Self { places, len: 0 }
    }

    fn at(&self, place: usize) -> Entry {
        Entry::from_ne_bytes(self.places[place])
    }

    fn set(&mut self, place: usize, entry: Entry) {
        self.places[place] = entry.to_ne_bytes();
    }

    /// The place that a hash says; a higher hash says none before it, so that growing goes through both tables in order.
    fn home(&self, short: u32) -> usize {
        ((u64::from(short) * self.places.len() as u64) >> 32) as usize
    }

    /// All entries from its home to the next free place, and where they stand.
    fn row(&self, short: u32) -> impl Iterator<Item = (usize, Entry)> {
        let (places, mut next) = (&*self.places, self.home(short));
        std::iter::from_fn(move || {
            let (place, entry) = (next, Entry::from_ne_bytes(*places.get(next)?));
            next = (place + 1) & (places.len() - 1);
            (entry != FREE).then_some((place, entry))
        })
    }

    /// The entries whose hashes lie between these two, with both.
    fn between(&self, lowest: u32, highest: u32) -> impl Iterator<Item = Entry> {
        let (places, first) = (self.places.len(), self.home(lowest));
        let end = (self.home(highest) + self.row(highest).count()).min(first + places);
        let rows = self.places[first..end.min(places)].iter().chain(&self.places[..end.saturating_sub(places)]);
        let wanted = lowest.max(1)..=highest;
        rows.map(|place| Entry::from_ne_bytes(*place)).filter(move |entry| wanted.contains(&short_of(*entry)))
    }

    /// At the end of its row.
    #[inline(always)]
    fn put(&mut self, entry: Entry) {
        // It was left long before, unless hashes are not what they should be.
        if (self.len + 1) * 8 > self.places.len() * 7 {
            self.grow();
        }
        let (short, last) = (short_of(entry), self.places.len() - 1);
        let mut place = self.home(short);
        let places = &mut *self.places;
        while Entry::from_ne_bytes(places[place]) != FREE {
            place = (place + 1) & last;
        }
        places[place] = entry.to_ne_bytes();
        self.len += 1;
    }

    #[cold]
    fn grow(&mut self) {
        let wider = Self::with_places(2 * self.places.len());
        std::mem::replace(self, wider).between(0, u32::MAX).for_each(|entry| self.put(entry));
    }

    fn vacate(&mut self, mut free: usize) {
        self.len -= 1;
        // A search ends at a free place. So each entry that follows moves into it, unless that lies before its home.
        let last = self.places.len() - 1;
        let mut next = (free + 1) & last;
        while self.at(next) != FREE {
            let home = self.home(short_of(self.at(next)));
            let way_from = |place: usize| next.wrapping_sub(place) & last;
            if way_from(home) >= way_from(free) {
                self.set(free, self.at(next));
                free = next;
            }
            next = (next + 1) & last;
        }
        self.set(free, FREE);
    }
}

fn pack(short: u32, card: CardNo) -> Entry {
    Entry::from(short) << 32 | Entry::from(card)
}

fn short_of(entry: Entry) -> u32 {
    (entry >> 32) as u32
}

/// A hash of bytes that is the same on every node. Part of the machine version.
pub fn hash_of(bytes: impl AsRef<[u8]>) -> u64 {
    xxhash_rust::xxh3::xxh3_64(bytes.as_ref())
}

/// An id and the hash by which queues know it: made once for all look-ups.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct HashedId {
    /// It stands in tombstones, and leads into [`Ids`]. Part of the machine version. First, for it is quickly compared.
    pub hash: u128,
    pub id: PackageId,
}

impl HashedId {
    /// The hash alone, without a copy of the id.
    #[inline(always)]
    pub fn hash_of(id: &PackageId) -> u128 {
        id.show(|form, bytes| xxhash_rust::xxh3::xxh3_128_with_seed(bytes, form))
    }
}

impl From<&PackageId> for HashedId {
    fn from(id: &PackageId) -> Self {
        Self { hash: Self::hash_of(id), id: id.clone() }
    }
}

impl From<&str> for HashedId {
    fn from(text: &str) -> Self {
        Self::from(&PackageId::from(text))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    const SOME_SALT: [u64; 2] = [0x243f_6a88_85a3_08d3, 0x1319_8a2e_0370_7344];

    #[test]
    fn what_came_is_found_until_it_goes() {
        let mut dice = 1u64;
        let mut roll = |sides: u64| {
            dice = dice.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (dice >> 33) % sides
        };
        // Without a salt all of these have one home.
        for salt in [SOME_SALT, [0; 2]] {
            let (mut ids, mut model) = (Ids { salt, ..Ids::default() }, BTreeMap::<(u128, u32), CardNo>::new());
            let mut most = 0;
            for step in 0..5_000u32 {
                let hash = u128::from(roll(300));
                let there = model.range((hash, 0)..=(hash, u32::MAX)).next().map(|((_, slot), card)| (*slot, *card));
                match (there, roll(4)) {
                    (Some((slot, _)), 0 | 1) => {
                        ids.remove(hash, IdTarget::Package(slot));
                        model.remove(&(hash, slot));
                        assert_eq!(ids.find(hash, |known| known == IdTarget::Package(slot)), None);
                    }
                    (Some((slot, card)), 2) => {
                        ids.replace(card, IdTarget::Package(step));
                        model.remove(&(hash, slot));
                        model.insert((hash, step), card);
                    }
                    _ => drop(model.insert((hash, step), ids.insert(hash, IdTarget::Package(step)))),
                }
                most = most.max(model.len());
                assert_eq!((ids.len(), ids.cards.made as usize), (model.len(), most), "cards are used again");
                if step % 50 == 0 {
                    for (hash, slot) in model.keys() {
                        let wanted = IdTarget::Package(*slot);
                        assert_eq!(ids.find(*hash, |known| known == wanted), Some(wanted), "{hash} at step {step}");
                    }
                }
            }
        }
    }

    #[test]
    fn many_ids_grow_their_room_bit_by_bit() {
        let hash = |slot: u32| HashedId::from(slot.to_string().as_str()).hash;
        let room = |ids: &Ids| ids.shards.iter().map(|table| table.places.len()).sum::<usize>();
        let mut ids = Ids { salt: SOME_SALT, ..Ids::default() };
        const MANY: u32 = 1_400_000;
        for thousand in 0..MANY / 1_000 {
            let before = room(&ids);
            for slot in (thousand * 1_000..).take(1_000) {
                ids.insert(hash(slot), IdTarget::Package(slot));
            }
            assert!(room(&ids) - before <= WHOLE, "from {before} to {} places", room(&ids));
            assert!(room(&ids) < 4 * ids.len(), "{} places for {}", room(&ids), ids.len());
        }
        // In the middle of a round.
        assert!(!ids.shards.len().is_power_of_two() && ids.shards.iter().all(|table| table.places.len() == WHOLE));
        (0..MANY).step_by(2).for_each(|slot| ids.remove(hash(slot), IdTarget::Package(slot)));
        let copy = ids.clone();
        for slot in 0..MANY {
            assert_eq!(copy.find(hash(slot), |known| known == IdTarget::Package(slot)).is_some(), slot % 2 == 1);
        }
    }

    /// What happened: the insert at which a table was split took 8 to 12 ms.
    #[test]
    fn no_insert_moves_many_and_all_is_found_meanwhile() {
        let hash = |slot: u32| HashedId::from(slot.to_string().as_str()).hash;
        let settled = |ids: &Ids| ids.shards.iter().map(|table| table.len).sum::<usize>();
        let has = |ids: &Ids, slot, known| ids.find(hash(slot), |found| found == known).is_some();
        let mut ids = Ids { salt: SOME_SALT, ..Ids::default() };
        let (mut meanwhile, mut cards) = (0, Vec::new());
        for slot in 0..400_000 {
            let (before, was_leaving) = (settled(&ids), ids.leaving.is_some());
            cards.push(ids.insert(hash(slot), IdTarget::Package(slot)));
            let Some(leaving) = &ids.leaving else { continue };
            let taken_out = if was_leaving { 0 } else { leaving.table.len };
            assert!(settled(&ids) + taken_out <= before + PLACES_A_STEP as usize, "at {slot}");
            // An older one becomes a tombstone, goes, and is there again.
            let (old, package, tombstone) = (slot / 2, IdTarget::Package(slot / 2), IdTarget::Tombstone(slot / 2));
            ids.replace(cards[old as usize], tombstone);
            assert!(has(&ids, old, tombstone) && !has(&ids, old, package), "{old} at {slot}");
            ids.remove(hash(old), tombstone);
            assert!(!has(&ids, old, tombstone), "{old} at {slot}");
            cards[old as usize] = ids.insert(hash(old), package);
            meanwhile += 1;
        }
        assert!(meanwhile > 20_000 && ids.shards.len() == 4 && ids.leaving.is_none(), "{meanwhile} came meanwhile");
        assert!((0..400_000).all(|slot| has(&ids, slot, IdTarget::Package(slot))));
        assert_eq!((settled(&ids), ids.len()), (400_000, 400_000), "each is there once");
    }

    #[test]
    fn a_table_that_fills_out_of_turn_grows() {
        let mut table = Table::with_places(LEAST);
        (1..=1_000).for_each(|card| table.put(pack(card << 20, card)));
        assert!((1..=1_000).all(|card| table.row(card << 20).any(|(_, entry)| entry == pack(card << 20, card))));
        assert_eq!((table.len, table.places.len()), (1_000, 2_048));
    }

    #[test]
    fn ids_that_were_chosen_to_stand_at_one_place_do_not() {
        // Alike in all but some bits of one half.
        for shift in [0, 40, 64, 104] {
            let mut ids = Ids { salt: SOME_SALT, ..Ids::default() };
            let hash = |slot: u32| u128::from(slot) << shift;
            for slot in 0..10_000 {
                ids.insert(hash(slot), IdTarget::Package(slot));
            }
            let mut looks = 0;
            let found = ids.find(hash(7), |known| {
                looks += 1;
                known == IdTarget::Package(7)
            });
            assert_eq!(found, Some(IdTarget::Package(7)));
            assert!(looks < 10, "{looks} looks");
            let longest =
                (0..10_000).map(|slot| ids.short(hash(slot))).map(|short| ids.table(short).row(short).count()).max();
            assert!(longest < Some(100), "a row of {longest:?}");
        }
    }
}
