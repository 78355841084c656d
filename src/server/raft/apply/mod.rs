//! Applies committed entries to the state machine, both at startup (`recovery`) and while Raft runs (`adapter`).
//!
//! Applying an entry produces effects for dispatch (`effects`), changes for watchers (`changes`, `ring`), and details for history
//! and metrics (`details`, `runs`). It also adds payloads to memory, which `cache` bounds by moving them to files.

pub(crate) mod adapter;
mod applier;
pub(crate) mod cache;
pub mod changes;
pub(crate) mod details;
mod effects;
pub(crate) mod mover;
pub(crate) mod recovery;
pub mod ring;
pub(crate) mod runs;
pub(crate) mod state;
pub(crate) mod state_checks;
mod yielding;

pub(crate) use adapter::Raft;
pub(crate) use state::State;
