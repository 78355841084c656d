//! A hash table from package ids to packages and tombstones. Its order differs between nodes, so it cannot be iterated.

use std::ops::{Deref, DerefMut};
use std::sync::OnceLock;

use wharf_base::types::PackageId;
use wharf_base::types::fetch::fetch_bytes;
use wharf_base::types::pages::{HUGE_PAGE_BYTES, Pages};

use super::Cells;

static SALT: OnceLock<[u64; 2]> = OnceLock::new();

/// Sets the process's random salt, which keeps clients from choosing colliding ids. Call it once, before creating any
/// table. It affects only the table layout.
pub fn salt(salt: [u64; 2]) {
    let _ = SALT.set(salt);
}

/// What an id refers to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IdTarget {
    /// A package, by its slot.
    Package(u32),
    /// A tombstone, by the low half of its position; see [`super::Fifo::position`].
    Tombstone(u32),
}

/// A handle to a card: the cell that stores an id's [`IdTarget`]. It allows updates without a lookup.
pub type CardNo = u32;

/// The short hash in the high half, and the card number in the low half.
type Entry = u64;

/// An empty bucket. A short hash is never 0.
const FREE: Entry = 0;
/// Buckets in the smallest table. Tables grow by doubling.
const MIN_BUCKETS: usize = 4;
/// Buckets in a table that fills a huge page. Such tables split instead of growing, because a resize keeps both copies
/// in memory.
const SHARD_BUCKETS: usize = HUGE_PAGE_BYTES / size_of::<Entry>();
/// Rehashing a table at once would stall the node for 10 ms, so this many buckets migrate every `INSERTS_PER_STEP`
/// inserts. The old table fills by at most another sixteenth meanwhile.
const BUCKETS_PER_STEP: u64 = 512;
const INSERTS_PER_STEP: usize = 32;

/// Maps id hashes to targets. The caller compares the ids. Tables store only 32 bits of a hash, because there are
/// millions of entries and each access is a cache miss. A false match only costs reading its card and id.
#[derive(Clone, Debug)]
pub struct Ids {
    /// Indexed by the low bits of the short hash. Shards split round-robin, and those already split use one more bit
    /// (*linear hashing*, Litwin 1980).
    shards: Vec<Table>,
    migration: Option<Box<Migration>>,
    cards: Cards,
    salt: [u64; 2],
}

/// An overfull table whose entries are moving, in hash order, to the shards that replaced it.
#[derive(Clone, Debug)]
struct Migration {
    table: Table,
    /// One larger shard, or the two halves of a split.
    successors: [usize; 2],
    /// Entries with a lower hash have migrated, and are stale in `table`.
    moved: u64,
    inserts: usize,
}

impl Migration {
    fn holds(&self, short: u32, shard: usize) -> bool {
        self.successors.contains(&shard) && u64::from(short) >= self.moved
    }
}

impl Default for Ids {
    fn default() -> Self {
        let salt = SALT.get().copied().unwrap_or_default();
        Self { shards: vec![Table::default()], migration: None, cards: Cards::default(), salt }
    }
}

impl Ids {
    /// Mixes the whole hash and the salt into 32 bits.
    fn short(&self, hash: u128) -> u32 {
        let [low, high] = [hash as u64 ^ self.salt[0], (hash >> 64) as u64 ^ self.salt[1]];
        let product = u128::from(low) * u128::from(high);
        ((product ^ (product >> 64)) as u32).max(1)
    }

    fn table(&self, short: u32) -> &Table {
        let shard = self.shard_of(short);
        match &self.migration {
            Some(migration) if migration.holds(short, shard) => &migration.table,
            _ => &self.shards[shard],
        }
    }

    fn table_mut(&mut self, short: u32) -> &mut Table {
        let shard = self.shard_of(short);
        match &mut self.migration {
            Some(migration) if migration.holds(short, shard) => &mut migration.table,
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

    /// The order in which candidates are visited differs between nodes.
    pub fn find(&self, hash: u128, mut is_match: impl FnMut(IdTarget) -> bool) -> Option<IdTarget> {
        self.candidates(self.short(hash)).map(|(_, card)| self.cards.read(card)).find(|target| is_match(*target))
    }

    /// The bucket and card of each entry with this short hash.
    #[inline(always)]
    fn candidates(&self, short: u32) -> impl Iterator<Item = (usize, CardNo)> {
        let candidates = self.table(short).probe(short).filter(move |(_, entry)| short_of(*entry) == short);
        candidates.map(|(bucket, entry)| (bucket, entry as CardNo))
    }

    /// Can return false positives, but no false negatives.
    #[inline(always)]
    pub fn may_have(&self, hash: u128) -> bool {
        self.candidates(self.short(hash)).next().is_some()
    }

    /// Prefetches the first buckets that a lookup of this hash probes.
    pub fn fetch(&self, hash: u128) {
        let short = self.short(hash);
        let table = self.table(short);
        fetch_bytes(table.buckets.as_ptr().wrapping_add(table.home(short)).cast(), size_of::<[Entry; 6]>());
    }

    pub fn insert(&mut self, hash: u128, target: IdTarget) -> CardNo {
        if self.migration.is_none() {
            self.migration = self.start_migration();
        }
        if let Some(migration) = self.migration.take() {
            self.migration = self.migrate(migration);
        }
        let (short, card) = (self.short(hash), self.cards.take(target));
        self.table_mut(short).put(pack(short, card));
        card
    }

    /// Replaces the next table with empty ones if it is too full. A low load factor keeps probes short. Full-size
    /// tables fill at the same rate, so each has its own limit below 3/4, or all would split at once.
    fn start_migration(&mut self) -> Option<Box<Migration>> {
        let (round, next) = (self.round(), self.shards.len() - self.round());
        let (len, buckets) = (self.shards[next].len, self.shards[next].buckets.len());
        let mut successors = [next; 2];
        if buckets < SHARD_BUCKETS {
            if (len + 1) * 16 <= buckets * 10 {
                return None;
            }
        } else if len * round <= SHARD_BUCKETS / 16 * (9 * round + 3 * next) {
            return None;
        } else {
            successors[1] = self.shards.len();
            self.shards.push(Table::with_buckets(SHARD_BUCKETS));
        }
        let table = std::mem::replace(
            &mut self.shards[next],
            Table::with_buckets((2 * buckets).clamp(MIN_BUCKETS, SHARD_BUCKETS)),
        );
        Some(Box::new(Migration { table, successors, moved: 0, inserts: 0 }))
    }

    /// Called once per insert. Returns `None` when the migration is complete.
    fn migrate(&mut self, mut migration: Box<Migration>) -> Option<Box<Migration>> {
        const ALL: u64 = 1 << 32;
        if migration.inserts.is_multiple_of(INSERTS_PER_STEP) {
            let upto = ALL.min(migration.moved + ALL * BUCKETS_PER_STEP / migration.table.buckets.len().max(1) as u64);
            for entry in migration.table.between(migration.moved as u32, (upto - 1) as u32) {
                let shard = self.shard_of(short_of(entry));
                self.shards[shard].put(entry);
            }
            migration.moved = upto;
        }
        migration.inserts += 1;
        (migration.moved < ALL).then_some(migration)
    }

    pub fn remove(&mut self, hash: u128, target: IdTarget) {
        let short = self.short(hash);
        let Some((bucket, card)) = self.candidates(short).find(|(_, card)| self.cards.read(*card) == target) else {
            return;
        };
        self.table_mut(short).vacate(bucket);
        self.cards.release(card);
    }

    /// The card must be in use.
    pub fn read(&self, card: CardNo) -> IdTarget {
        self.cards.read(card)
    }

    /// Points an id at a new target.
    #[inline]
    pub fn replace(&mut self, card: CardNo, by: IdTarget) {
        self.cards.write(card, by);
    }

    pub fn len(&self) -> usize {
        (self.cards.allocated - self.cards.free) as usize
    }
}

/// The targets. Ids are added and removed in roughly the same order, so storing these outside the table keeps accesses
/// sequential.
#[derive(Clone, Debug, Default)]
struct Cards {
    /// A used card holds a slot or position, tagged in the lowest bit. A free card links to the next free one.
    cells: Cells,
    allocated: u32,
    /// The length of the free list, which starts at `last_free`.
    free: u32,
    last_free: CardNo,
}

impl Cards {
    #[inline]
    fn take(&mut self, target: IdTarget) -> CardNo {
        let card = if self.free == 0 {
            self.allocated += 1;
            self.allocated - 1
        } else {
            self.free -= 1;
            let before = self.cells.at(self.last_free);
            std::mem::replace(&mut self.last_free, before)
        };
        self.write(card, target);
        card
    }

    fn release(&mut self, card: CardNo) {
        self.cells.set(card, std::mem::replace(&mut self.last_free, card));
        self.free += 1;
    }

    fn read(&self, card: CardNo) -> IdTarget {
        let cell = self.cells.at(card);
        if cell & 1 == 0 { IdTarget::Package(cell >> 1) } else { IdTarget::Tombstone(cell >> 1) }
    }

    #[inline]
    fn write(&mut self, card: CardNo, target: IdTarget) {
        let cell = match target {
            IdTarget::Package(slot) => slot << 1,
            IdTarget::Tombstone(position) => position << 1 | 1,
        };
        self.cells.set(card, cell);
    }
}

/// An open-addressing table with linear probing. A lookup usually costs one cache miss.
#[derive(Clone, Debug, Default)]
struct Table {
    buckets: Buckets,
    len: usize,
}

#[derive(Clone, Debug)]
enum Buckets {
    Few(Vec<Bucket>),
    Many(Pages),
}

/// The bytes of an [`Entry`].
type Bucket = [u8; size_of::<Entry>()];

impl Default for Buckets {
    fn default() -> Self {
        Self::Few(Vec::new())
    }
}

impl Deref for Buckets {
    type Target = [Bucket];

    fn deref(&self) -> &[Bucket] {
        match self {
            Self::Few(buckets) => buckets,
            Self::Many(pages) => pages.as_chunks().0,
        }
    }
}

impl DerefMut for Buckets {
    fn deref_mut(&mut self) -> &mut [Bucket] {
        match self {
            Self::Few(buckets) => buckets,
            Self::Many(pages) => pages.as_chunks_mut().0,
        }
    }
}

impl Table {
    /// Creates an empty table.
    fn with_buckets(count: usize) -> Self {
        let buckets = match count {
            ..SHARD_BUCKETS => Buckets::Few(vec![Bucket::default(); count]),
            SHARD_BUCKETS.. => Buckets::Many(Pages::zeros(count * size_of::<Bucket>())),
        };
        Self { buckets, len: 0 }
    }

    fn at(&self, bucket: usize) -> Entry {
        Entry::from_ne_bytes(self.buckets[bucket])
    }

    fn set(&mut self, bucket: usize, entry: Entry) {
        self.buckets[bucket] = entry.to_ne_bytes();
    }

    /// The first bucket to probe. It is monotonic in the hash, so a resize walks both tables sequentially.
    fn home(&self, short: u32) -> usize {
        ((u64::from(short) * self.buckets.len() as u64) >> 32) as usize
    }

    /// The buckets and entries from the hash's home up to the next empty bucket.
    fn probe(&self, short: u32) -> impl Iterator<Item = (usize, Entry)> {
        let (buckets, mut next) = (&*self.buckets, self.home(short));
        std::iter::from_fn(move || {
            let (bucket, entry) = (next, Entry::from_ne_bytes(*buckets.get(next)?));
            next = (bucket + 1) & (buckets.len() - 1);
            (entry != FREE).then_some((bucket, entry))
        })
    }

    /// The entries with a hash in `lowest..=highest`.
    fn between(&self, lowest: u32, highest: u32) -> impl Iterator<Item = Entry> {
        let (buckets, first) = (self.buckets.len(), self.home(lowest));
        let end = (self.home(highest) + self.probe(highest).count()).min(first + buckets);
        let probed = self.buckets[first..end.min(buckets)].iter().chain(&self.buckets[..end.saturating_sub(buckets)]);
        let wanted = lowest.max(1)..=highest;
        probed.map(|bucket| Entry::from_ne_bytes(*bucket)).filter(move |entry| wanted.contains(&short_of(*entry)))
    }

    /// Inserts at the end of the probe sequence.
    #[inline(always)]
    fn put(&mut self, entry: Entry) {
        // Only badly distributed hashes get here. Normally the table migrates much earlier.
        if (self.len + 1) * 8 > self.buckets.len() * 7 {
            self.grow();
        }
        let (short, last) = (short_of(entry), self.buckets.len() - 1);
        let mut bucket = self.home(short);
        let buckets = &mut *self.buckets;
        while Entry::from_ne_bytes(buckets[bucket]) != FREE {
            bucket = (bucket + 1) & last;
        }
        buckets[bucket] = entry.to_ne_bytes();
        self.len += 1;
    }

    #[cold]
    fn grow(&mut self) {
        let wider = Self::with_buckets(2 * self.buckets.len());
        std::mem::replace(self, wider).between(0, u32::MAX).for_each(|entry| self.put(entry));
    }

    fn vacate(&mut self, mut free: usize) {
        self.len -= 1;
        // A lookup stops at an empty bucket, so shift later entries back into the gap, unless it is before their home.
        let last = self.buckets.len() - 1;
        let mut next = (free + 1) & last;
        while self.at(next) != FREE {
            let home = self.home(short_of(self.at(next)));
            let distance_from = |bucket: usize| next.wrapping_sub(bucket) & last;
            if distance_from(home) >= distance_from(free) {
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

/// An id with its hash, computed once for all lookups.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct HashedId {
    /// Stored in tombstones, and the key of [`Ids`]. Part of the machine version. Declared first because it is cheap to
    /// compare.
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
    fn ids_are_found_until_removed() {
        let mut seed = 1u64;
        let mut roll = |sides: u64| {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (seed >> 33) % sides
        };
        // Without a salt, all these hashes collide.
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
                        assert_eq!(ids.find(hash, |target| target == IdTarget::Package(slot)), None);
                    }
                    (Some((slot, card)), 2) => {
                        ids.replace(card, IdTarget::Package(step));
                        model.remove(&(hash, slot));
                        model.insert((hash, step), card);
                    }
                    _ => drop(model.insert((hash, step), ids.insert(hash, IdTarget::Package(step)))),
                }
                most = most.max(model.len());
                assert_eq!((ids.len(), ids.cards.allocated as usize), (model.len(), most), "cards are used again");
                if step % 50 == 0 {
                    for (hash, slot) in model.keys() {
                        let wanted = IdTarget::Package(*slot);
                        assert_eq!(ids.find(*hash, |target| target == wanted), Some(wanted), "{hash} at step {step}");
                    }
                }
            }
        }
    }

    #[test]
    fn capacity_grows_incrementally() {
        let hash = |slot: u32| HashedId::from(slot.to_string().as_str()).hash;
        let capacity = |ids: &Ids| ids.shards.iter().map(|table| table.buckets.len()).sum::<usize>();
        let mut ids = Ids { salt: SOME_SALT, ..Ids::default() };
        const MANY: u32 = 1_400_000;
        for thousand in 0..MANY / 1_000 {
            let before = capacity(&ids);
            for slot in (thousand * 1_000..).take(1_000) {
                ids.insert(hash(slot), IdTarget::Package(slot));
            }
            assert!(capacity(&ids) - before <= SHARD_BUCKETS, "from {before} to {} places", capacity(&ids));
            assert!(capacity(&ids) < 4 * ids.len(), "{} places for {}", capacity(&ids), ids.len());
        }
        // In the middle of a round.
        assert!(
            !ids.shards.len().is_power_of_two() && ids.shards.iter().all(|table| table.buckets.len() == SHARD_BUCKETS)
        );
        (0..MANY).step_by(2).for_each(|slot| ids.remove(hash(slot), IdTarget::Package(slot)));
        let copy = ids.clone();
        for slot in 0..MANY {
            assert_eq!(copy.find(hash(slot), |target| target == IdTarget::Package(slot)).is_some(), slot % 2 == 1);
        }
    }

    /// Splitting a whole table in one insert would take about 10 ms.
    #[test]
    fn migration_is_incremental_and_keeps_ids_visible() {
        let hash = |slot: u32| HashedId::from(slot.to_string().as_str()).hash;
        let settled = |ids: &Ids| ids.shards.iter().map(|table| table.len).sum::<usize>();
        let has = |ids: &Ids, slot, target| ids.find(hash(slot), |found| found == target).is_some();
        let mut ids = Ids { salt: SOME_SALT, ..Ids::default() };
        let (mut meanwhile, mut cards) = (0, Vec::new());
        for slot in 0..400_000 {
            let (before, was_migrating) = (settled(&ids), ids.migration.is_some());
            cards.push(ids.insert(hash(slot), IdTarget::Package(slot)));
            let Some(migration) = &ids.migration else { continue };
            let taken_out = if was_migrating { 0 } else { migration.table.len };
            assert!(settled(&ids) + taken_out <= before + BUCKETS_PER_STEP as usize, "at {slot}");
            // Turn an older id into a tombstone, remove it and insert it again.
            let (old, package, tombstone) = (slot / 2, IdTarget::Package(slot / 2), IdTarget::Tombstone(slot / 2));
            ids.replace(cards[old as usize], tombstone);
            assert!(has(&ids, old, tombstone) && !has(&ids, old, package), "{old} at {slot}");
            ids.remove(hash(old), tombstone);
            assert!(!has(&ids, old, tombstone), "{old} at {slot}");
            cards[old as usize] = ids.insert(hash(old), package);
            meanwhile += 1;
        }
        assert!(meanwhile > 20_000 && ids.shards.len() == 4 && ids.migration.is_none(), "{meanwhile} came meanwhile");
        assert!((0..400_000).all(|slot| has(&ids, slot, IdTarget::Package(slot))));
        assert_eq!((settled(&ids), ids.len()), (400_000, 400_000), "each is there once");
    }

    #[test]
    fn a_table_that_fills_out_of_turn_grows() {
        let mut table = Table::with_buckets(MIN_BUCKETS);
        (1..=1_000).for_each(|card| table.put(pack(card << 20, card)));
        assert!((1..=1_000).all(|card| table.probe(card << 20).any(|(_, entry)| entry == pack(card << 20, card))));
        assert_eq!((table.len, table.buckets.len()), (1_000, 2_048));
    }

    #[test]
    fn salt_spreads_colliding_ids() {
        // The hashes differ only in a few bits of one half.
        for shift in [0, 40, 64, 104] {
            let mut ids = Ids { salt: SOME_SALT, ..Ids::default() };
            let hash = |slot: u32| u128::from(slot) << shift;
            for slot in 0..10_000 {
                ids.insert(hash(slot), IdTarget::Package(slot));
            }
            let mut probes = 0;
            let found = ids.find(hash(7), |target| {
                probes += 1;
                target == IdTarget::Package(7)
            });
            assert_eq!(found, Some(IdTarget::Package(7)));
            assert!(probes < 10, "{probes} probes");
            let longest =
                (0..10_000).map(|slot| ids.short(hash(slot))).map(|short| ids.table(short).probe(short).count()).max();
            assert!(longest < Some(100), "a row of {longest:?}");
        }
    }
}
