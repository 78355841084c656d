//! Chooses the rows to delete when the history is too large: the oldest of the namespace that has the most bytes. So one team's
//! traffic cannot evict all of another's history.

use std::collections::{BTreeMap, BTreeSet};

use wharf_base::types::limits;

use super::Error;
use super::kv::{Kv, Writes};
use super::rows::{Bounds, Key};

/// The names of the counters that store the shares begin with this.
const COUNTER: &str = "share/";

/// An entry of the index by age, and the key of its row.
pub type Entry = (Vec<u8>, Vec<u8>);

#[derive(Default)]
struct Share {
    bytes: u64,
    /// Where the last search for its oldest rows found the first one.
    start: Option<Vec<u8>>,
}

/// The bytes of each namespace's rows and their index entries.
#[derive(Default)]
pub struct Shares {
    by_namespace: BTreeMap<Vec<u8>, Share>,
    unsaved: BTreeSet<Vec<u8>>,
}

/// The next rows to delete, oldest first. They belong to one namespace.
#[derive(Default)]
pub struct Excess {
    pub entries: Vec<Entry>,
    /// After so many bytes, another namespace may be the largest.
    pub bytes: u64,
}

impl Shares {
    pub fn load(kv: &dyn Kv) -> Result<Self, Error> {
        let mut shares = Self::default();
        kv.scan(&Bounds::counters(COUNTER), false, &mut |key, value| {
            let bytes = value.try_into().map_or(0, u64::from_be_bytes);
            shares.by_namespace.insert(key[Key::meta(COUNTER).len()..].to_vec(), Share { bytes, start: None });
            true
        })?;
        Ok(shares)
    }

    /// Adds the changed shares to a batch.
    pub fn save(&mut self, writes: &mut Writes) {
        for namespace in std::mem::take(&mut self.unsaved) {
            let bytes = self.by_namespace.get(&namespace).map_or(0, |share| share.bytes);
            if bytes == 0 {
                self.by_namespace.remove(&namespace);
            }
            let key = Key::meta([COUNTER.as_bytes(), &namespace].concat());
            writes.insert(key, (bytes > 0).then(|| bytes.to_be_bytes().to_vec()));
        }
    }

    /// Records that the row with this key has changed the store's size.
    pub fn count(&mut self, key: &[u8], bytes: i64) {
        let namespace = Key::namespace(key);
        let share = self.by_namespace.entry(namespace.to_vec()).or_default();
        share.bytes = share.bytes.saturating_add_signed(bytes);
        if !self.unsaved.contains(namespace) {
            self.unsaved.insert(namespace.to_vec());
        }
    }

    pub fn total(&self) -> u64 {
        self.by_namespace.values().map(|share| share.bytes).sum()
    }

    /// Counts all rows again. That is needed after an earlier release has written to the store.
    pub fn recount(&mut self, kv: &dyn Kv) -> Result<(), Error> {
        self.unsaved.extend(std::mem::take(&mut self.by_namespace).into_keys());
        kv.scan(&Bounds::everything(), false, &mut |key, value| {
            let bytes = (key.len() + value.len()) as i64;
            match key.first() {
                Some(b'm') => {}
                Some(b'g' | b't') => self.count(value, bytes),
                _ => self.count(key, bytes),
            }
            true
        })
    }

    pub fn excess(&mut self, kv: &dyn Kv) -> Result<Excess, Error> {
        let total = self.total();
        let Some((namespace, share)) = self.by_namespace.iter_mut().max_by_key(|(_, share)| share.bytes) else {
            return Ok(Excess::default());
        };
        let mut entries = Vec::new();
        // A clock that went back can put rows before `start`.
        for from in share.start.take().into_iter().chain([Bounds::by_age().from]) {
            kv.scan(&Bounds { from, ..Bounds::by_age() }, false, &mut |index, key| {
                entries.extend((Key::namespace(key) == namespace).then(|| (index.to_vec(), key.to_vec())));
                entries.len() < limits::HISTORY_TRIM_ROWS
            })?;
            if !entries.is_empty() {
                break;
            }
        }
        share.start = entries.first().map(|(index, _)| index.clone());
        // It keeps half of its bytes, or as many as the others have.
        Ok(Excess { entries, bytes: share.bytes - (share.bytes / 2).min(total - share.bytes) })
    }
}
