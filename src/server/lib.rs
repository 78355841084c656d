//! A Wharf node: Raft, the gRPC and HTTP APIs, delivery to workers, history, alerts and the admin listener.
//!
//! Start reading at [`node`], which assembles the other modules. `docs/development/architecture.md` says what each of them contains.
//!
//! Invariants: the modules import each other only as the table in `tests/tidy.rs` allows, and only `raft` uses openraft.

pub mod admin;
pub mod api;
pub mod auth;
pub mod backup;
pub mod config;
mod cron;
pub mod dispatch;
mod erasure;
mod gateway;
pub mod history;
pub mod node;
pub mod notify;
pub mod raft;
pub mod telemetry;
pub mod tls;
