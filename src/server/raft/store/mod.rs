//! Adapts the storage crate's log, snapshots and data directory to openraft.

pub(crate) mod data_dir;
pub(crate) mod election_pacing;
pub(crate) mod forks;
pub mod log_store;
pub mod snapshots;

pub(crate) use data_dir::DataDir;
pub(crate) use log_store::LogStore;
pub(crate) use snapshots::{Snapshot, SnapshotStore};
