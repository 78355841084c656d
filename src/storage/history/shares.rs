//! Chooses the rows to delete when the history is too large: the oldest of the namespace that has the most. So one team's traffic
//! cannot evict all of another's history.

use std::collections::BTreeMap;

use wharf_base::types::limits;

use super::Error;
use super::kv::Kv;
use super::rows::{Bounds, Key};

/// An entry of the index by age, and the key of its row.
pub type Entry = (Vec<u8>, Vec<u8>);

#[derive(Default)]
struct Share {
    rows: usize,
    /// Where the last search for its oldest rows found the first one.
    start: Option<Vec<u8>>,
}

/// The rows of each namespace. They are counted when the history first reaches its size, and are not stored.
#[derive(Default)]
pub struct Shares(BTreeMap<Vec<u8>, Share>);

impl Shares {
    /// Records that the row with this key was added or deleted.
    pub fn count(&mut self, key: &[u8], present: bool) {
        if !self.0.is_empty() {
            let share = self.0.entry(Key::namespace(key).to_vec()).or_default();
            share.rows = share.rows.saturating_add_signed(if present { 1 } else { -1 });
        }
    }

    /// The next rows to delete, oldest first.
    pub fn excess(&mut self, kv: &dyn Kv) -> Result<Vec<Entry>, Error> {
        let found = self.oldest_of_largest(kv)?;
        if !found.is_empty() {
            return Ok(found);
        }
        // Nothing has been counted yet, or rewritten rows or a clock that went back have made the counts wrong.
        self.0.clear();
        kv.scan(&Bounds::by_age(), false, &mut |_, key| {
            self.0.entry(Key::namespace(key).to_vec()).or_default().rows += 1;
            true
        })?;
        self.oldest_of_largest(kv)
    }

    fn oldest_of_largest(&mut self, kv: &dyn Kv) -> Result<Vec<Entry>, Error> {
        let mut found = Vec::new();
        self.0.retain(|_, share| share.rows > 0);
        let total: usize = self.0.values().map(|share| share.rows).sum();
        let Some((namespace, share)) = self.0.iter_mut().max_by_key(|(_, share)| share.rows) else { return Ok(found) };
        let mut bounds = Bounds::by_age();
        bounds.from = share.start.take().unwrap_or(bounds.from);
        // It keeps half of its rows, or as many as the others have. Then another may be the largest.
        let wanted = (share.rows - (share.rows / 2).min(total - share.rows)).min(limits::HISTORY_TRIM_ROWS);
        kv.scan(&bounds, false, &mut |index, key| {
            found.extend((Key::namespace(key) == namespace).then(|| (index.to_vec(), key.to_vec())));
            found.len() < wanted
        })?;
        share.start = found.first().map(|(index, _)| index.clone());
        Ok(found)
    }
}
