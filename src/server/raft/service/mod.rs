//! The top layer. `start` assembles a node, `handle` is its interface to the rest of the server, and `peer_server` its interface
//! to the other nodes.

pub mod handle;
pub mod peer_server;
pub(crate) mod start;
