//! The data directory as Raft's tasks look at it: its room, its size, what the log counts.

use std::sync::Arc;

use parking_lot::Mutex;
use wharf_storage::Log;
use wharf_storage::home::Home;
use wharf_storage::snapshots::Snapshots;
use wharf_storage::space::Room;
use wharf_storage::wal::Wal;

use crate::raft::status::report::{DiskStatus, Metrics};

/// See the module.
pub struct DataDir {
    home: Arc<Home>,
    log: Arc<Wal>,
    snapshots: Snapshots,
    room: Mutex<Room>,
}

impl DataDir {
    pub fn new(home: Arc<Home>) -> Self {
        let (log, snapshots) = (Arc::clone(&home.log), home.snapshots.clone());
        Self { home, log, snapshots, room: Mutex::default() }
    }

    pub fn log(&self) -> Arc<dyn Log> {
        self.log.clone()
    }

    pub fn snapshots(&self) -> Snapshots {
        self.snapshots.clone()
    }

    /// Checks the free space, for a state of about this size. Cheap.
    pub fn look(&self, state_bytes: u64) -> Room {
        match self.home.room_for(state_bytes) {
            Ok(room) => *self.room.lock() = room,
            Err(error) => tracing::warn!(%error, "cannot read the free disk space"),
        }
        *self.room.lock()
    }

    /// The number of finished flushes, if another one is in progress and is not just waiting for free space.
    pub fn flushing(&self) -> Option<u64> {
        (self.log.is_flushing() && !self.log.is_full()).then(|| self.log.io().fsyncs)
    }

    pub fn status(&self) -> DiskStatus {
        let space = self.home.space().ok();
        DiskStatus {
            path: self.home.dir().display().to_string(),
            free_bytes: space.map_or(0, |space| space.free_bytes),
            total_bytes: space.map_or(0, |space| space.total_bytes),
            log_bytes: self.log.disk_bytes(),
            snapshot_bytes: self.snapshots.disk_bytes(),
            payload_bytes: self.home.payloads.disk_bytes(),
            status: self.room.lock().as_str(),
        }
    }

    pub fn fill_metrics(&self, metrics: &mut Metrics) {
        let io = self.log.io();
        metrics.payload_files_damaged = self.home.payloads.damages();
        metrics.fsyncs = io.fsyncs;
        metrics.fsync_micros = io.fsync_micros;
        metrics.fsync_micros_buckets = io.fsync_micros_buckets;
        metrics.log_bytes_written = io.bytes_written;
    }

    #[cfg(test)]
    pub fn log_waits_for_room(&self) -> bool {
        self.log.is_full()
    }

    /// Why the log takes nothing any more.
    pub fn log_error(&self) -> Option<String> {
        self.log.fatal().borrow().as_ref().map(|error| error.to_string())
    }

    /// Writes what is left and ends the log's threads. Nothing may use it afterwards.
    pub fn close(&self) {
        self.home.close();
    }
}
