//! Connections to the other nodes (`channels`), the messages on them (`convert`), and what this node knows about each peer
//! (`peers`, `timeouts`) and about its own right to take part in Raft (`eligibility`).

pub(crate) mod channels;
pub(crate) mod convert;
pub(crate) mod eligibility;
mod greeting;
pub(crate) mod peers;
pub(crate) mod reversions;
mod timeouts;

pub(crate) use channels::{Channels, Purpose};
pub(crate) use peers::{PeerView, Peers};
pub(crate) use timeouts::Timeouts;
