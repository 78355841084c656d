//! A node's persistent storage: the write-ahead log ([`wal`]), [`snapshots`], [`payloads`], its [`identity`] and its [`history`].
//! [`data_dir`] opens them together. Entries and snapshots are opaque bytes here, and the server decides when to take a snapshot
//! and purge the log.
//!
//! Invariants: nothing here depends on openraft, the network or the wall clock. All I/O except that of `history` goes through
//! [`disk::Disk`], so that tests can inject faults. Data that was reported as durable survives a crash, or opening fails with the
//! file, the offset and a remedy. A failed sync is never retried.

pub mod acknowledged;
pub mod data_dir;
pub mod disk;
pub mod error;
pub mod founding;
pub mod history;
pub mod identity;
pub mod log;
pub mod memory;
pub mod payloads;
pub mod snapshots;
pub mod space;
pub mod stats;
pub mod wal;
mod watermark;

#[cfg(test)]
mod fixtures;

pub use data_dir::Storage;
pub use error::Error;
pub use identity::{ClusterId, Identity};
pub use log::{Entry, Kind, Log, LogId, Vote};
pub use snapshots::Snapshots;
pub use space::SpaceStatus;
