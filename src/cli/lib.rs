//! Wharf's command line: `wharf serve`, the client and operator commands, and the development tools.
//!
//! [`main`] parses the arguments and passes them to one module in `commands`. That module calls the cluster, prints through
//! `output`, and returns an [`exit::Exit`] or an error.
//!
//! # Layers
//!
//! Each module uses only those above it, and no command uses another.
//!
//! | Module | Contents |
//! |---|---|
//! | [`allocator`] | The binary's global allocator |
//! | [`exit`] | Exit codes, and errors that suggest a command |
//! | `units` | Durations and rate limits |
//! | `output` | Tables, JSON, messages and progress bars |
//! | `input` | Shared flags, confirmations and topology files |
//! | `tools` | Operations that several commands share, such as running a [`local`] cluster |
//! | `commands` | The subcommands |
//! | `app` | Parsing, the runtime, dispatch and error reporting |
//!
//! # Invariants
//!
//! - Commands reach a cluster through [`wharf_client`]. The exceptions are HTTP requests to an admin port, and the demo's
//!   stale completions.
//! - Data goes to standard output, and everything else to standard error.
//! - Only [`exit`] maps errors to exit codes. Where it can, an error suggests the next command to run.

pub mod allocator;
mod app;
mod commands;
pub mod exit;
mod input;
mod output;
mod tools;
mod units;

pub use app::{command, main, run, set_version};
pub use tools::{authority, local};
