//! Plain data types that all crates share: ids, times, names, permissions and limits.
//!
//! Invariants: nothing here does I/O or reads a clock. External input is validated when a value is constructed, so
//! every value is valid.

pub mod alarms;
pub mod blob;
#[doc(hidden)]
pub mod fetch;
pub mod ids;
pub mod limits;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod mutant;
pub mod name;
pub mod package_id;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod pages;
pub mod permission;
pub mod state;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod stored;
pub mod time;
pub mod webhook;

pub use blob::Blob;
pub use ids::{Epoch, Fence, NodeId, Revision};
pub use name::QueueName;
pub use package_id::PackageId;
pub use state::{Cause, JOB_OUTCOME_UNKNOWN, State};
pub use time::{Ticks, Wall};
pub use webhook::Webhook;
