//! Compact storage for the changes of one log entry. Each package causes three, which are written to cold memory and
//! freed much later. A change is therefore one cache line without reference counts, and fields that neighbours share
//! are stored once, separately.

use std::fmt;
use std::mem::size_of;
use std::sync::Arc;

use wharf_base::types::fetch::fetch_line;
use wharf_base::types::{Fence, PackageId, Revision, State as Phase, Wall};

use crate::model::change::{Change, Holder, LeaseEnd};
use crate::model::package::Carried;
use crate::model::profile::Profile;

/// The size of a change that shares nothing with the previous one.
pub(crate) const ALONE_BYTES: usize = size_of::<Row>() + size_of::<Common>();
/// How many recent holders are searched for reuse, since sessions take turns.
const HOLDER_LOOKBACK: usize = 8;
/// The index of an absent holder or `Carried`.
const ABSENT: u32 = u32::MAX;

/// Changes in revision order.
#[derive(Default)]
pub struct ChangeList {
    /// The revision of the first change.
    first: u64,
    rows: Vec<Row>,
    commons: Vec<Common>,
    holders: Vec<Arc<Holder>>,
    carried: Vec<Arc<Carried>>,
    /// The sum of [`Change::bytes`].
    bytes: usize,
    /// Whether any id is heap-allocated.
    has_long_ids: bool,
}

/// Skips dropping the rows if none owns memory, which saves a cache miss per row.
impl Drop for ChangeList {
    fn drop(&mut self) {
        if !self.has_long_ids {
            std::mem::forget(self.rows.drain(..));
        }
    }
}

struct Row {
    id: PackageId,
    fence: Fence,
    create_revision: Revision,
    /// The revision as an offset from `first`. It fits because the work per log entry is bounded.
    step: u32,
    attempts: u32,
    /// Indexes into `commons`, `holders` and `carried`.
    common: u32,
    holder: u32,
    carried: u32,
    from: Option<Phase>,
    to: Phase,
    lease_end: Option<LeaseEnd>,
}

struct Common {
    profile: Profile,
    /// The size of the profile's options.
    options_bytes: u32,
    history: u32,
    is_purged: bool,
    priority: u32,
    max_attempts: u32,
    create: Wall,
    time: Wall,
    until: Option<Wall>,
}

impl Common {
    fn of(change: &Change<'_>) -> Self {
        let &Change { profile, history, is_purged, priority, max_attempts, create, time, until, .. } = change;
        let options_bytes = profile.bytes() as u32;
        Self {
            profile: profile.clone(),
            options_bytes,
            history,
            is_purged,
            priority,
            max_attempts,
            create,
            time,
            until,
        }
    }

    #[inline]
    fn is_of(&self, change: &Change<'_>) -> bool {
        let Self { profile, options_bytes: _, history, is_purged, priority, max_attempts, create, time, until } = self;
        profile.is(change.profile)
            && (*history, *priority, *max_attempts) == (change.history, change.priority, change.max_attempts)
            && (*create, *time, *until, *is_purged) == (change.create, change.time, change.until, change.is_purged)
    }
}

impl ChangeList {
    pub fn reserve(&mut self, changes: usize) {
        self.rows.reserve(changes);
    }

    pub fn capacity(&self) -> usize {
        self.rows.capacity()
    }

    /// Releases excess capacity, because the list may be long-lived.
    pub fn trim(&mut self) {
        trim(&mut self.rows);
        trim(&mut self.commons);
        trim(&mut self.holders);
        trim(&mut self.carried);
    }

    /// The change must have a higher revision than all earlier ones.
    #[inline(always)]
    pub fn push(&mut self, change: Change<'_>) {
        if self.rows.is_empty() {
            self.first = change.revision.0;
        }
        if !self.commons.last().is_some_and(|common| common.is_of(&change)) {
            self.commons.push(Common::of(&change));
        }
        let common = self.commons.len() - 1;
        self.bytes += change.own_bytes() + self.commons[common].options_bytes as usize;
        self.has_long_ids |= !change.id.is_in_place();
        fetch_line(self.rows.as_ptr_range().end.wrapping_add(6));
        self.rows.push(Row {
            id: change.id.clone(),
            fence: change.fence,
            create_revision: change.create_revision,
            step: u32::try_from(change.revision.0 - self.first).expect("a batch changes a bounded number of packages"),
            attempts: change.attempts,
            common: common as u32,
            holder: intern(&mut self.holders, change.holder, HOLDER_LOOKBACK),
            carried: intern(&mut self.carried, change.carried, 0),
            from: change.from,
            to: change.to,
            lease_end: change.lease_end,
        });
    }

    pub fn len(&self) -> usize {
        self.rows.len()
    }

    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// An approximate upper bound on the retained memory: the sum of [`Change::bytes`].
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// The revision of the last change.
    pub fn latest(&self) -> Option<Revision> {
        self.rows.last().map(|row| self.revision(row))
    }

    pub fn iter(&self) -> impl Iterator<Item = Change<'_>> {
        self.from(Revision(0))
    }

    /// The changes at or after `revision`.
    pub fn from(&self, revision: Revision) -> impl Iterator<Item = Change<'_>> + Clone {
        let is_whole = revision.0 <= self.first;
        let begin = if is_whole { 0 } else { self.rows.partition_point(|row| self.revision(row) < revision) };
        self.rows[begin..].iter().map(|row| self.change(row))
    }

    fn revision(&self, row: &Row) -> Revision {
        Revision(self.first + u64::from(row.step))
    }

    #[inline(always)]
    fn change<'a>(&'a self, row: &'a Row) -> Change<'a> {
        let common = &self.commons[row.common as usize];
        Change {
            revision: self.revision(row),
            from: row.from,
            to: row.to,
            lease_end: row.lease_end,
            history: common.history,
            is_purged: common.is_purged,
            profile: &common.profile,
            id: &row.id,
            create: common.create,
            priority: common.priority,
            max_attempts: common.max_attempts,
            attempts: row.attempts,
            fence: row.fence,
            holder: self.holders.get(row.holder as usize),
            time: common.time,
            until: common.until,
            create_revision: row.create_revision,
            carried: self.carried.get(row.carried as usize),
        }
    }
}

/// Returns the item's index, appending it unless it is among the last `lookback` items.
#[inline]
fn intern<T>(list: &mut Vec<Arc<T>>, item: Option<&Arc<T>>, lookback: usize) -> u32 {
    let Some(item) = item else { return ABSENT };
    if let Some(back) = list.iter().rev().take(lookback).position(|known| Arc::ptr_eq(known, item)) {
        return (list.len() - 1 - back) as u32;
    }
    list.push(item.clone());
    (list.len() - 1) as u32
}

fn trim<T>(list: &mut Vec<T>) {
    if list.capacity() > list.len() + list.len() / 4 {
        list.shrink_to_fit();
    }
}

impl<'a> FromIterator<Change<'a>> for ChangeList {
    fn from_iter<I: IntoIterator<Item = Change<'a>>>(changes: I) -> Self {
        let mut list = Self::default();
        changes.into_iter().for_each(|change| list.push(change));
        list
    }
}

/// Prints only the changes, because what they share differs between nodes.
impl fmt::Debug for ChangeList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}

#[cfg(test)]
mod tests {
    use wharf_base::types::{Blob, Cause, QueueName};

    use super::*;
    use crate::tables::ids::hash_of;
    use crate::view::BodyOptions;

    #[test]
    fn changes_round_trip() {
        let plain = Profile::new(QueueName::parse("q").unwrap(), "".into(), Default::default());
        let profiles = [plain.with(BodyOptions { content_type: "a/b".into(), ..Default::default() }), plain];
        let holder = |number: usize| Arc::new(Holder { worker: number.to_string().into(), session: None });
        let holders: Vec<_> = (0..2 * HOLDER_LOOKBACK).map(holder).collect();
        let carried =
            [1, 2].map(|size| Arc::new(Carried { result: Blob::copied(&vec![7; size]), ..Default::default() }));
        let ids = ["a", "01a20e32-c931-7b7d-adb0-6221947be5b6", &"x".repeat(100)].map(PackageId::from);
        let change = |step: u64| {
            // Each field differs from its usual value one time in eight.
            let noise = hash_of(step.to_le_bytes());
            let odd = |field: u32| (noise >> (3 * field)) & 7 == 0;
            Change {
                revision: Revision((1 << 48) + 2 * step),
                from: odd(0).then_some(Phase::Ready),
                is_purged: odd(20),
                to: if odd(1) { Phase::Dead } else { Phase::Leased },
                lease_end: LeaseEnd::free(Cause::Released).filter(|_| odd(2)),
                history: odd(3).into(),
                profile: &profiles[usize::from(odd(4))],
                id: &ids[step as usize % 3],
                create: Wall(odd(5).into()),
                priority: odd(6).into(),
                max_attempts: odd(7).into(),
                attempts: step as u32,
                fence: Fence(noise),
                holder: holders.get((noise >> 40) as usize % 20),
                time: Wall(odd(8).into()),
                until: odd(9).then_some(Wall(0)),
                create_revision: Revision(step),
                carried: carried.get((noise >> 50) as usize % 4),
            }
        };
        let given: Vec<_> = (0..1_000).map(change).collect();
        let list: ChangeList = given.iter().copied().collect();
        assert!(list.iter().eq(given.iter().copied()));
        assert_eq!((list.latest(), list.bytes()), (Some(given[999].revision), given.iter().map(Change::bytes).sum()));
        for (revision, begin) in [(0, 0), (1, 1), (2, 1), (1_998, 999), (1_999, 1_000)] {
            assert!(list.from(Revision((1 << 48) + revision)).eq(given[begin..].iter().copied()), "{revision}");
        }
        assert!(list.commons.len() < 900 && size_of::<Row>() == 64);
    }
}
