//! Connections to the other nodes, and what is sent over them.

pub(crate) mod commit_notices;
pub(crate) mod convert;
pub(crate) mod eligibility;
mod greeting;
pub(crate) mod lazy_replication;
pub(crate) mod network;
pub(crate) mod peers;
mod reversions;
pub(in crate::raft) mod window;
