//! How commands become log entries on the leader, and how reads are linearized.

mod linger;
mod pacing;
pub(crate) mod proposer;
pub(crate) mod read_index;
mod slots;
pub(crate) mod ticker;
