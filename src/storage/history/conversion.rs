//! Copies the rows of a [`Legacy`] store into the current one, in steps between which new rows are recorded.
//!
//! Each kind of key is read in key order, so that every page of the old database is loaded once. The position is committed with
//! the rows, so a restart resumes there.

use std::path::Path;

use wharf_base::types::Wall;

use super::entry::{Stamp, Tier};
use super::kv::{Kv, Source};
use super::legacy::{self, Legacy};
use super::rows::{Bounds, Key};
use super::store::Store;
use super::{Cursor, Error, Progress, Row};

/// Logs and payloads come first, because the rows that follow determine their tiers. Only the old index by age has the times of
/// payloads.
const KINDS: &[u8] = b"ldgapx";
/// The name under which the store has the next key to copy. It is empty at the end.
const POSITION: &str = "conversion";
const ROWS_PER_STEP: usize = 1_000;

pub struct Conversion {
    legacy: Legacy,
    next: Vec<u8>,
}

impl Conversion {
    /// Begins a conversion, or resumes that of an earlier process. None: the directory has nothing left to convert.
    pub fn open(dir: &Path, store: &mut Store) -> Result<Option<Self>, Error> {
        let position = store.index.kv().get(&Key::meta(POSITION))?;
        if !legacy::is_in(dir) || position.as_ref().is_some_and(Vec::is_empty) {
            return Ok(None);
        }
        let legacy = Legacy::open(dir)?;
        let progress = Progress::load(&legacy.kv)?;
        tracing::info!(
            rows = progress.sums.rows,
            "converting the history to the current layout; queries wait until it is done"
        );
        if position.is_none() {
            store.progress.covered = progress.covered;
        }
        Self::save(legacy, position.or_else(|| Some(Bounds::first_of(KINDS))), store)
    }

    fn save(legacy: Legacy, next: Option<Vec<u8>>, store: &mut Store) -> Result<Option<Self>, Error> {
        store.set_meta(POSITION, next.clone().unwrap_or_default());
        store.commit()?;
        Ok(next.map(|next| Self { legacy, next }))
    }

    pub fn legacy_bytes(&self) -> u64 {
        self.legacy.kv.disk_bytes()
    }

    /// Copies about `max_bytes`. Returns None after the last step.
    pub fn step(self, store: &mut Store, max_bytes: u64, now: Wall) -> Result<Option<Self>, Error> {
        let (legacy, mut found, mut bytes) = (self.legacy.release_memory()?, Vec::new(), 0);
        let next = legacy.kv.scan_kinds(KINDS, self.next, &mut |key, value| {
            found.push((key.to_vec(), value.to_vec()));
            bytes += value.len() as u64;
            found.len() < ROWS_PER_STEP && bytes < max_bytes
        })?;
        found.iter().try_for_each(|(key, value)| copy(key, value, store, now))?;
        Self::save(legacy, next, store)
    }
}

fn copy(key: &[u8], value: &[u8], store: &mut Store, now: Wall) -> Result<(), Error> {
    match key[0] {
        b'g' => match Key::cursor_of(key).filter(|_| Key::is_payload(value)) {
            Some(age) => date_payload(value, age, store),
            None => Ok(()),
        },
        // A row that has been recorded since the conversion began is the newer one.
        _ if store.entry(key)?.is_some() => Ok(()),
        b'l' | b'd' => store.put(key, value, Some(Stamp { tier: Tier::Success, time_ms: now.0, number: 0 })),
        _ => store.add(&Row::parse(key, value)?),
    }
}

/// Gives a payload its own time, unless its package has failed meanwhile, which has given it that failure's time and tier.
fn date_payload(key: &[u8], age: Cursor, store: &mut Store) -> Result<(), Error> {
    if store.entry(key)?.and_then(|entry| entry.stamp).is_some_and(|stamp| stamp.tier == Tier::Success) {
        store.restamp(key, Stamp { tier: Tier::Success, time_ms: age.finish.0, number: age.revision })?;
    }
    Ok(())
}
