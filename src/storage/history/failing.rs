//! A failing history store, for the tests of its callers.

use super::kv::{Kv, Writes};
use super::rows::Bounds;
use super::{Error, History, Retention};

struct Broken;

impl Kv for Broken {
    fn get(&self, _: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        Ok(None)
    }

    fn apply(&mut self, _: Writes) -> Result<(), Error> {
        Ok(())
    }

    fn scan(&self, _: &Bounds, _: bool, _: &mut dyn FnMut(&[u8], &[u8]) -> bool) -> Result<(), Error> {
        Ok(())
    }

    fn flush(&mut self) -> Result<(), Error> {
        Ok(())
    }

    fn disk_bytes(&self) -> u64 {
        0
    }
}

impl Drop for Broken {
    fn drop(&mut self) {
        panic!("the last sync failed");
    }
}

impl History {
    /// A history that panics when it is dropped, as sled can on a damaged disk.
    #[doc(hidden)]
    pub fn that_panics_at_its_end() -> Self {
        Self::with_store(Box::new(Broken), Retention { age_ms: 1_000_000, bytes: u64::MAX })
            .expect("the store is empty")
    }
}
