//! Wharf is a Raft-replicated job queue. This package builds the `wharf` binary and re-exports the workspace's crates.
//!
//! An application that only submits or processes packages should depend on `wharf-client`, which is [`client`] here and
//! compiles without the server.

pub use wharf_base::{env, proto, types};
pub use wharf_cli as cli;
pub use wharf_client as client;
pub use wharf_server::{config, node};
#[cfg(feature = "testkit")]
#[doc(hidden)]
pub use wharf_testkit as testkit;
#[doc(hidden)]
pub use {wharf_cli::allocator, wharf_machine as machine, wharf_storage as storage};
