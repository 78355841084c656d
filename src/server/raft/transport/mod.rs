//! Connections to the other nodes (`channels`), the messages on them (`convert`), and what this node knows about each peer
//! (`peers`) and about its own right to take part in Raft (`eligibility`).

pub(crate) mod channels;
pub(crate) mod convert;
pub(crate) mod eligibility;
mod greeting;
pub(crate) mod peers;
pub(crate) mod reversions;

pub(crate) use channels::{CALL_TIMEOUT, Channels, Purpose};
pub(crate) use peers::{PeerView, Peers};
