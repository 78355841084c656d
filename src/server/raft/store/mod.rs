//! Adapts the storage layer's log, snapshots and data directory to openraft.

pub(crate) mod data_dir;
pub(crate) mod forks;
pub(crate) mod integrity;
pub mod log_store;
pub mod snapshots;
