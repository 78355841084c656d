//! Applies committed entries to the state machine, and keeps the resulting changes for readers.

pub(crate) mod adapter;
mod applier;
pub mod changes;
mod effects;
pub(crate) mod recovery;
pub mod ring;
pub(crate) mod state;
pub(crate) mod state_checks;
mod yielding;

pub(crate) use adapter::Raft;
pub(crate) use state::State;
