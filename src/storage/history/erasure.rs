//! The steps of an erasure: it scans the rows, removes some, and then rewrites all files, because deleted values and keys stay in
//! them. Each step is short, so that the caller can record between them.

use super::entry::Entry;
use super::kv::Source;
use super::rows::{Bounds, Key};
use super::{Error, History, Row};

/// Finished packages come first, because only they have labels. Logs precede the attempts that say whose they are.
const KINDS: &[u8] = b"plda";
/// A step ends after so many rows or bytes.
const STEP_ROWS: usize = 1_000;
const STEP_BYTES: usize = 1 << 20;

/// Where a pass over the rows continues.
pub struct Pass(Option<Vec<u8>>);

impl Default for Pass {
    fn default() -> Self {
        Self(Some(Bounds::first_of(KINDS)))
    }
}

/// What a row belongs to.
#[derive(Clone, Copy, Debug)]
pub enum Owner {
    /// The package that was created at this revision.
    Package(u64),
    /// The lease with this fence. Its log is also removed with its package.
    Lease(u64),
}

/// How far a rewrite of the files has come.
#[derive(Default)]
pub struct Rewrite {
    /// The last value file that existed when it began.
    last_file: Option<u64>,
    /// The generation of the index that completes it.
    generation: Option<u64>,
}

impl History {
    /// Visits the next rows of packages. Returns true if there may be more.
    pub fn scan_rows(&self, pass: &mut Pass, visit: &mut dyn FnMut(&Row)) -> Result<bool, Error> {
        let Some(from) = pass.0.take() else { return Ok(false) };
        let (mut rows, mut bytes, mut result) = (0, 0, Ok(()));
        pass.0 = self.store.scan_kinds(KINDS, from, &mut |key, value| {
            result = Row::parse(key, value).map(|row| visit(&row));
            (rows, bytes) = (rows + 1, bytes + value.len());
            result.is_ok() && rows < STEP_ROWS && bytes < STEP_BYTES
        })?;
        result.map(|()| pass.0.is_some())
    }

    /// Removes the next rows that `is_erased` selects by queue and owner, and those whose values are lost, as a scan does not show
    /// them. Returns true if there may be more.
    pub fn remove_rows(
        &mut self,
        pass: &mut Pass,
        is_erased: &mut dyn FnMut(&str, Owner) -> bool,
    ) -> Result<bool, Error> {
        let Some(from) = pass.0.take() else { return Ok(false) };
        let (mut rows, mut keys, values) = (0, Vec::new(), &self.store.values);
        pass.0 = self.store.index.kv().scan_kinds(KINDS, from, &mut |key, entry| {
            let owner = match Key::is_log(key) {
                true => Key::last_number(key).map(Owner::Lease),
                false => Key::create_revision_of(key).map(Owner::Package),
            };
            let is_lost = Entry::parse(entry).is_ok_and(|entry| !values.has_file(entry.at.file));
            if is_lost || owner.is_some_and(|owner| is_erased(&String::from_utf8_lossy(Key::queue(key)), owner)) {
                keys.push(key.to_vec());
            }
            rows += 1;
            rows < STEP_ROWS
        })?;
        keys.iter().try_for_each(|key| self.store.remove(key))?;
        self.flush().map(|()| pass.0.is_some())
    }

    /// Takes a step in replacing every file by one without deleted rows. Returns true if more steps remain.
    pub fn rewrite(&mut self, rewrite: &mut Rewrite) -> Result<bool, Error> {
        self.commit()?;
        let store = &mut self.store;
        let last = *rewrite.last_file.get_or_insert_with(|| store.values.close_file());
        if let Some(file) = store.values.first_through(last) {
            return store.compact(file).map(|()| true);
        }
        let is_first = rewrite.generation.is_none();
        if *rewrite.generation.get_or_insert(store.index.next_generation()) <= store.index.generation() {
            return store.values.sync_dir().map(|()| false);
        }
        // An earlier copy may have deleted keys, and reopening the store abandons a copy.
        if is_first || !store.index.is_rebuilding() {
            store.begin_rebuild()?;
        }
        store.index.continue_rebuild().map(|()| true)
    }
}
