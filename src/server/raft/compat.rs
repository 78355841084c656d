//! Paths that earlier releases exported, and that the server itself no longer uses.

pub use crate::raft::store::log_store;

/// A node's snapshots.
pub mod snapshots {
    pub use crate::raft::common::Blocking;
    pub use crate::raft::replication::transfer::send::chunks;
    pub use crate::raft::store::snapshots::{Snapshot, SnapshotStore, Written, meta_from_stored, meta_to_stored};

    /// The name of [`SnapshotStore`] in release 0.1.0.
    pub type Shelf = SnapshotStore;
}
