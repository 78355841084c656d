//! The log's in-memory state: each entry's location on disk, a cache of the newest entries, and the vote. Readers and writers
//! share it under one lock. It does no I/O.

use std::collections::VecDeque;
use std::ops::Range;

use wharf_base::types::limits;

use crate::log::{Ends, Entry, LogId, Vote};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Location {
    pub segment: u32,
    pub offset: u32,
    pub size: u32,
}

#[derive(Clone, Copy)]
struct Slot {
    term: u64,
    /// `None` until the entry is on disk. It stays in the cache until then.
    location: Option<Location>,
}

/// The log's entries by index, with its vote and commit hint.
#[derive(Default)]
pub struct Index {
    pub vote: Option<Vote>,
    pub committed: Option<LogId>,
    purged: Option<LogId>,
    /// What precedes the first slot: usually `purged`.
    base: Option<LogId>,
    /// The index of the first slot; meaningless without slots.
    first: u64,
    slots: VecDeque<Slot>,
    /// A contiguous suffix of the log.
    cache: VecDeque<Entry>,
    cache_bytes: usize,
    /// Applied entries are not evicted early until this index is applied.
    keep_until: u64,
}

/// The sources for a read: the older entries on disk, then the cached ones.
pub struct Plan {
    pub locations: Vec<(LogId, Location)>,
    pub cached: Vec<Entry>,
}

impl Index {
    /// An empty index that continues after `base`, for a log that is purged up to `purged`.
    pub fn starting(purged: Option<LogId>, base: Option<LogId>) -> Self {
        Self { purged, base, ..Self::default() }
    }

    pub fn ends(&self) -> Ends {
        Ends { purged: self.purged, last: self.last() }
    }

    pub fn last(&self) -> Option<LogId> {
        match self.slots.back() {
            Some(slot) => Some(LogId { term: slot.term, index: self.end() - 1 }),
            None => self.base,
        }
    }

    /// The commit hint if the log has exactly that entry, and otherwise the purge point, since only committed entries are purged.
    /// The hint can name an entry that a torn write lost, whose index now holds an entry that was never committed.
    pub fn committed_held(&self) -> Option<LogId> {
        let committed = self.committed.filter(|id| match id.index.checked_sub(self.first) {
            Some(at) if !self.slots.is_empty() => self.slots.get(at as usize).is_some_and(|slot| slot.term == id.term),
            _ => false,
        });
        committed.max(self.purged)
    }

    /// The term of the entry at this index, if the log has it or begins right after it.
    pub fn term_at(&self, index: u64) -> Option<u64> {
        let slot = index.checked_sub(self.first).and_then(|at| self.slots.get(at as usize));
        slot.map(|slot| slot.term).or(self.base.filter(|base| base.index == index).map(|base| base.term))
    }

    /// One past the last index.
    fn end(&self) -> u64 {
        self.first + self.slots.len() as u64
    }

    /// Whether no entry between what was purged and the first one is missing.
    pub fn is_contiguous(&self) -> bool {
        let wanted = self.purged.map_or(0, |purged| purged.index + 1);
        match self.slots.is_empty() {
            true => self.base.is_none_or(|base| base.index < wanted),
            false => self.first <= wanted,
        }
    }

    /// Appends an entry to the index and the cache. It rejects a gap, but an empty log can start at any index.
    pub fn push(&mut self, entry: Entry) -> Result<(), String> {
        self.push_slot(entry.id, None)?;
        self.cache_bytes += entry.cost_bytes();
        self.cache.push_back(entry);
        Ok(())
    }

    /// Appends an entry that recovery found on disk. It is not cached, because nearly all would be evicted at once.
    pub fn push_found(&mut self, id: LogId, location: Location) -> Result<(), String> {
        debug_assert!(self.cache.is_empty());
        self.push_slot(id, Some(location))
    }

    fn push_slot(&mut self, id: LogId, location: Option<Location>) -> Result<(), String> {
        match self.last() {
            Some(last) if last.index + 1 != id.index => {
                return Err(format!("entry {} follows entry {}", id.index, last.index));
            }
            _ => {}
        }
        if self.slots.is_empty() {
            self.first = id.index;
        }
        self.slots.push_back(Slot { term: id.term, location });
        Ok(())
    }

    pub fn truncate(&mut self, last: Option<LogId>) {
        let keep = last.map_or(0, |last| (last.index + 1).saturating_sub(self.first)) as usize;
        while self.slots.len() > keep {
            self.slots.pop_back();
            if let Some(entry) = self.cache.pop_back() {
                self.cache_bytes -= entry.cost_bytes();
            }
        }
        // This happens only in recovery, when a record truncates entries from before the first segment.
        if self.slots.is_empty() && self.base > last {
            self.base = last.max(self.purged);
        }
    }

    /// Drops every entry up to `upto`. Returns false if they were already purged.
    pub fn purge(&mut self, upto: LogId) -> bool {
        if self.purged.is_some_and(|purged| purged.index >= upto.index) {
            return false;
        }
        while !self.slots.is_empty() && self.first <= upto.index {
            if self.cache.len() == self.slots.len() {
                self.uncache();
            }
            self.slots.pop_front();
            self.first += 1;
        }
        self.purged = Some(upto);
        // Update the base even if entries remain, because they may all be truncated later.
        if self.base.is_none_or(|base| base.index <= upto.index) {
            self.base = Some(upto);
        }
        true
    }

    /// Records an entry's location on disk. A term and index identify one content, so this is also correct for an entry that was
    /// truncated and appended again.
    pub fn set_location(&mut self, id: LogId, location: Location) {
        let Some(at) = id.index.checked_sub(self.first) else { return };
        if let Some(slot) = self.slots.get_mut(at as usize)
            && slot.term == id.term
        {
            slot.location = Some(location);
        }
    }

    /// Evicts the oldest cached entries down to `limit_bytes`, except those that are not on disk yet.
    pub fn evict(&mut self, limit_bytes: usize) {
        self.evict_before(u64::MAX, limit_bytes);
    }

    /// Evicts most applied entries, unless a reader missed the cache recently. New entries then reuse memory that is still in the
    /// CPU's caches.
    pub fn applied_before(&mut self, index: u64) {
        if index >= self.keep_until {
            self.evict_before(index, limits::LOG_CACHE_LEAN_BYTES);
        }
    }

    /// Records a cache miss, which keeps the cache at its full size for a while.
    pub fn missed(&mut self) {
        self.keep_until = self.end() + limits::LOG_CACHE_FULL_FOR_ENTRIES;
    }

    fn evict_before(&mut self, index: u64, limit_bytes: usize) {
        while self.cache_bytes > limit_bytes
            && self.cache.front().is_some_and(|oldest| oldest.id.index < index)
            && self.oldest_cached().is_some_and(|slot| slot.location.is_some())
        {
            self.uncache();
        }
    }

    fn oldest_cached(&self) -> Option<&Slot> {
        match self.cache.is_empty() {
            true => None,
            false => self.slots.get(self.slots.len() - self.cache.len()),
        }
    }

    fn uncache(&mut self) {
        if let Some(entry) = self.cache.pop_front() {
            self.cache_bytes -= entry.cost_bytes();
        }
    }

    #[cfg(test)]
    pub fn cached(&self) -> usize {
        self.cache.len()
    }

    /// The location of the first entry after `index`, if that is on disk.
    pub fn location_after(&self, index: Option<u64>) -> Option<Location> {
        let from = index.map_or(0, |index| (index + 1).saturating_sub(self.first));
        let from = (from as usize).min(self.slots.len());
        self.slots.get(from).and_then(|slot| slot.location)
    }

    pub fn has_after(&self, index: Option<u64>) -> bool {
        !self.slots.is_empty() && index.is_none_or(|index| index + 1 < self.end())
    }

    /// Locates the entries in a range, up to `max_bytes` but at least one.
    pub fn plan(&self, range: Range<u64>, max_bytes: u64) -> Plan {
        let mut plan = Plan { locations: Vec::new(), cached: Vec::new() };
        let cached_from = self.end() - self.cache.len() as u64;
        let mut bytes = 0;
        for index in range.start.max(self.first)..range.end.min(self.end()) {
            let slot = self.slots[(index - self.first) as usize];
            let cached = index.checked_sub(cached_from).map(|at| &self.cache[at as usize]);
            bytes += match (cached, slot.location) {
                (Some(entry), _) => entry.cost_bytes() as u64,
                (None, Some(location)) => u64::from(location.size),
                (None, None) => unreachable!("an entry is cached until it is on disk"),
            };
            if bytes > max_bytes && !(plan.locations.is_empty() && plan.cached.is_empty()) {
                break;
            }
            match (cached, slot.location) {
                (Some(entry), _) => plan.cached.push(entry.clone()),
                (None, Some(location)) => plan.locations.push((LogId { term: slot.term, index }, location)),
                (None, None) => {}
            }
        }
        plan
    }
}
