//! Hashes the state in the background after a `CheckState` entry, so that replicas can compare it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use wharf_machine::Frozen;

use crate::raft::common::Blocking;

/// The hash of the state at a log index. Both are 0 before the first check.
#[derive(Clone, Copy, Default)]
pub struct Checked {
    pub index: u64,
    pub hash: u64,
    pub took: Duration,
}

/// The latest check's result. Checks are skipped during recovery, and while another one runs.
#[derive(Default)]
pub struct StateChecks {
    idle: AtomicBool,
    latest: Mutex<Checked>,
}

impl StateChecks {
    /// Allows checks. Call it once recovery has ended.
    pub fn enable(&self) {
        self.idle.store(true, Ordering::Release);
    }

    pub fn latest(&self) -> Checked {
        *self.latest.lock()
    }

    pub fn start(self: &Arc<Self>, index: u64, blocking: Blocking, freeze: impl FnOnce() -> Frozen) {
        if !self.idle.swap(false, Ordering::AcqRel) {
            return;
        }
        let (checks, frozen, began) = (Arc::clone(self), freeze(), Instant::now());
        tokio::spawn(async move {
            if let Ok(Ok(hash)) = blocking.run(move || u64::from_str_radix(&frozen.hash()[..16], 16)).await {
                *checks.latest.lock() = Checked { index, hash, took: began.elapsed() };
            }
            checks.enable();
        });
    }
}
