//! A node's files: the log, snapshots, payloads and its identity, and the free space for them.
//!
//! Invariants: nothing here depends on openraft, the network or the wall clock. All I/O except that of `history` goes through
//! [`disk::Disk`], so that tests can inject faults. Data that was reported as durable survives a crash, or opening fails with the
//! file, the offset and a remedy. A failed sync is never retried.
//!
//! Absent on purpose: what entries mean (the machine), when to snapshot and to purge (raft).

pub mod acknowledged;
pub mod disk;
pub mod error;
pub mod history;
pub mod home;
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

pub use error::Error;
pub use home::Home;
pub use identity::{ClusterId, Identity};
pub use log::{Entry, Kind, Log, LogId, Vote};
pub use snapshots::Snapshots;
pub use space::Room;
