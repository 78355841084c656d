//! Applies committed entries to the state machine, and keeps the resulting changes for readers.

pub mod changes;
pub(crate) mod machine_adapter;
pub(crate) mod recovery;
pub mod ring;
pub(crate) mod state_checks;
mod yielding;
