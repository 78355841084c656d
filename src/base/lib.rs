//! Types, generated messages and injected I/O that Wharf's crates share. Applications use it through `wharf-client`.
//!
//! Invariants: it builds on every platform that tokio supports. What only a node needs is behind the `server` feature.

/// The wall clock, sockets and randomness, injected.
pub mod env;
/// Text files, durations, sizes, times and addresses as users write them.
#[cfg(feature = "input")]
pub mod input;
/// Portable fallbacks for Linux-only system calls.
#[doc(hidden)]
pub mod platform;
/// Generated messages and services.
pub mod proto;
/// Certificate files and TLS error messages.
#[doc(hidden)]
pub mod tls;
/// Ids, times, names and limits.
pub mod types;
