//! Point look-ups by a hash that is the same on every node. Cannot be iterated.

use std::ops::{Deref, DerefMut};
use std::sync::OnceLock;

use crate::types::PackageId;
use crate::types::fetch::fetch_bytes;
use crate::types::pages::{HUGE_PAGE_BYTES, Pages};

static SALT: OnceLock<[u64; 2]> = OnceLock::new();

/// Two random numbers for the tables of this process, to be given once, before it makes any. Then nobody can choose ids
/// that all stand at one place, where each look-up would pass by them all. It shows in nothing else.
pub fn salt(salt: [u64; 2]) {
    let _ = SALT.set(salt);
}

/// What stands under an id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Known {
    /// A package, by its slot.
    Package(u32),
    /// A tombstone, by the low half of its position; see [`super::Fifo::position`].
    Grave(u32),
}

/// The kept part of a hash above, and below it what is known.
type Entry = u64;

/// No entry: the kept part is never 0.
const FREE: Entry = 0;
/// Places of the smallest table. Each larger one has twice as many as the one before.
const LEAST: usize = 4;
/// Places of a table that fills a huge page. Then there come more tables, not larger ones: one that grows holds up the node until
/// all of its entries have moved.
const WHOLE: usize = HUGE_PAGE_BYTES / size_of::<Entry>();

/// From an id's hash to what is known under it; equality is decided by whoever holds the ids. A few bits of the hash
/// are kept, and one table has both: there are millions of entries, and each look at one is a wait for memory. A false
/// match only costs a look at the id.
#[derive(Clone, Debug)]
pub struct Ids {
    /// By the lowest bits of what is kept of the hash. They are split one after the other, round after round, and one bit more
    /// counts for those that had their turn (*linear hashing*, Litwin 1980).
    shards: Vec<Table>,
    len: usize,
    salt: [u64; 2],
}

impl Default for Ids {
    fn default() -> Self {
        Self { shards: vec![Table::default()], len: 0, salt: SALT.get().copied().unwrap_or_default() }
    }
}

impl Ids {
    /// What is kept of a hash, and the number of its shard. All of it counts, and the salt.
    fn locate(&self, hash: u128) -> (u32, usize) {
        let [low, high] = [hash as u64 ^ self.salt[0], (hash >> 64) as u64 ^ self.salt[1]];
        let product = u128::from(low) * u128::from(high);
        let short = ((product ^ (product >> 64)) as u32).max(1);
        (short, self.shard_of(short))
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
    pub fn find(&self, hash: u128, mut is_it: impl FnMut(Known) -> bool) -> Option<Known> {
        let (short, shard) = self.locate(hash);
        let alike = self.shards[shard].row(short).filter(|(_, entry)| short_of(*entry) == short);
        alike.map(|(_, entry)| open(entry)).find(|known| is_it(*known))
    }

    /// False: nothing is known under this hash.
    pub fn may_have(&self, hash: u128) -> bool {
        self.find(hash, |_| true).is_some()
    }

    /// Asks for the memory where a search for this hash will begin, and mostly end.
    pub fn fetch(&self, hash: u128) {
        let (short, shard) = self.locate(hash);
        let table = &self.shards[shard];
        fetch_bytes(table.places.as_ptr().wrapping_add(table.home(short)).cast(), size_of::<[Entry; 6]>());
    }

    pub fn insert(&mut self, hash: u128, known: Known) {
        let (round, next) = (self.round(), self.shards.len() - self.round());
        // Those of one round fill alike. Each has its own limit below three quarters, or all would be split at once.
        if self.shards[next].len * round > WHOLE / 16 * (9 * round + 3 * next) {
            self.split(next);
        }
        self.put(pack(self.locate(hash).0, known));
        self.len += 1;
    }

    fn split(&mut self, shard: usize) {
        let before = std::mem::replace(&mut self.shards[shard], Table::with_places(WHOLE));
        self.shards.push(Table::with_places(WHOLE));
        before.entries().for_each(|entry| self.put(entry));
    }

    fn put(&mut self, entry: Entry) {
        let shard = self.shard_of(short_of(entry));
        let table = &mut self.shards[shard];
        // Much stays free, so that rows are short. A whole one is split before, unless hashes are not what they should be.
        let sixteenths = if table.places.len() < WHOLE { 10 } else { 13 };
        if (table.len + 1) * 16 > table.places.len() * sixteenths {
            table.grow();
        }
        table.put(entry);
    }

    pub fn remove(&mut self, hash: u128, known: Known) {
        let (short, shard) = self.locate(hash);
        if let Some(place) = self.shards[shard].place_of(pack(short, known)) {
            self.shards[shard].vacate(place);
            self.len -= 1;
        }
    }

    /// What is there changes into something else under the same id.
    pub fn replace(&mut self, hash: u128, known: Known, by: Known) {
        let (short, shard) = self.locate(hash);
        if let Some(place) = self.shards[shard].place_of(pack(short, known)) {
            self.shards[shard].set(place, pack(short, by));
        }
    }

    pub fn len(&self) -> usize {
        self.len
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

    fn place_of(&self, wanted: Entry) -> Option<usize> {
        self.row(short_of(wanted)).find(|(_, entry)| *entry == wanted).map(|(place, _)| place)
    }

    fn entries(&self) -> impl Iterator<Item = Entry> {
        self.places.iter().map(|place| Entry::from_ne_bytes(*place)).filter(|entry| *entry != FREE)
    }

    fn grow(&mut self) {
        let wider = Self::with_places((self.places.len() * 2).max(LEAST));
        std::mem::replace(self, wider).entries().for_each(|entry| self.put(entry));
    }

    /// At the end of its row.
    fn put(&mut self, entry: Entry) {
        let short = short_of(entry);
        let place = (self.home(short) + self.row(short).count()) & (self.places.len() - 1);
        self.set(place, entry);
        self.len += 1;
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

/// The lowest bit tells which it is.
fn pack(short: u32, known: Known) -> Entry {
    let low = match known {
        Known::Package(slot) => slot << 1,
        Known::Grave(position) => position << 1 | 1,
    };
    Entry::from(short) << 32 | Entry::from(low)
}

fn short_of(entry: Entry) -> u32 {
    (entry >> 32) as u32
}

fn open(entry: Entry) -> Known {
    let low = entry as u32;
    if low & 1 == 0 { Known::Package(low >> 1) } else { Known::Grave(low >> 1) }
}

/// A hash of bytes that is the same on every node. Part of the machine version.
pub fn hash_of(bytes: impl AsRef<[u8]>) -> u64 {
    xxhash_rust::xxh3::xxh3_64(bytes.as_ref())
}

/// An id and the hash by which queues know it: made once for all look-ups.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Named {
    /// It stands in tombstones, and leads into [`Ids`]. Part of the machine version. First, for it is quickly compared.
    pub hash: u128,
    pub id: PackageId,
}

impl Named {
    /// The hash alone, without a copy of the id.
    pub fn hash_of(id: &PackageId) -> u128 {
        id.show(|form, bytes| xxhash_rust::xxh3::xxh3_128_with_seed(bytes, form))
    }
}

impl From<&PackageId> for Named {
    fn from(id: &PackageId) -> Self {
        Self { hash: Self::hash_of(id), id: id.clone() }
    }
}

impl From<&str> for Named {
    fn from(text: &str) -> Self {
        Self::from(&PackageId::from(text))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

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
            let (mut ids, mut model) = (Ids { salt, ..Ids::default() }, BTreeSet::<(u128, u32)>::new());
            for step in 0..5_000u32 {
                let hash = u128::from(roll(300));
                let there = model.range((hash, 0)..=(hash, u32::MAX)).next().copied();
                match (there, roll(4)) {
                    (Some((_, slot)), 0 | 1) => {
                        ids.remove(hash, Known::Package(slot));
                        model.remove(&(hash, slot));
                        assert_eq!(ids.find(hash, |known| known == Known::Package(slot)), None);
                    }
                    (Some((_, slot)), 2) => {
                        ids.replace(hash, Known::Package(slot), Known::Package(step));
                        model.remove(&(hash, slot));
                        model.insert((hash, step));
                    }
                    _ => {
                        ids.insert(hash, Known::Package(step));
                        model.insert((hash, step));
                    }
                }
                assert_eq!(ids.len(), model.len());
                if step % 50 == 0 {
                    for (hash, slot) in &model {
                        let wanted = Known::Package(*slot);
                        assert_eq!(ids.find(*hash, |known| known == wanted), Some(wanted), "{hash} at step {step}");
                    }
                }
            }
        }
    }

    #[test]
    fn many_ids_grow_their_room_bit_by_bit() {
        let hash = |slot: u32| Named::from(slot.to_string().as_str()).hash;
        let room = |ids: &Ids| ids.shards.iter().map(|table| table.places.len()).sum::<usize>();
        let mut ids = Ids { salt: SOME_SALT, ..Ids::default() };
        const MANY: u32 = 1_400_000;
        for thousand in 0..MANY / 1_000 {
            let before = room(&ids);
            (thousand * 1_000..).take(1_000).for_each(|slot| ids.insert(hash(slot), Known::Package(slot)));
            assert!(room(&ids) - before <= WHOLE, "from {before} to {} places", room(&ids));
            assert!(room(&ids) < 4 * ids.len(), "{} places for {}", room(&ids), ids.len());
        }
        // In the middle of a round.
        assert!(!ids.shards.len().is_power_of_two() && ids.shards.iter().all(|table| table.places.len() == WHOLE));
        (0..MANY).step_by(2).for_each(|slot| ids.remove(hash(slot), Known::Package(slot)));
        let copy = ids.clone();
        for slot in 0..MANY {
            assert_eq!(copy.find(hash(slot), |known| known == Known::Package(slot)).is_some(), slot % 2 == 1);
        }
    }

    #[test]
    fn ids_that_were_chosen_to_stand_at_one_place_do_not() {
        // Alike in all but some bits of one half.
        for shift in [0, 40, 64, 104] {
            let mut ids = Ids { salt: SOME_SALT, ..Ids::default() };
            let hash = |slot: u32| u128::from(slot) << shift;
            (0..10_000).for_each(|slot| ids.insert(hash(slot), Known::Package(slot)));
            let mut looks = 0;
            let found = ids.find(hash(7), |known| {
                looks += 1;
                known == Known::Package(7)
            });
            assert_eq!(found, Some(Known::Package(7)));
            assert!(looks < 10, "{looks} looks");
            let longest = (0..10_000).map(|slot| ids.shards[0].row(ids.locate(hash(slot)).0).count()).max();
            assert!(longest < Some(100), "a row of {longest:?}");
        }
    }
}
