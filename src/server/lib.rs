//! A Wharf node: Raft, the gRPC API, dispatch, history, alerts and the admin listener. `node` assembles them.
//!
//! Invariants: the modules import each other only as the table in `tests/tidy.rs` allows, and only `raft` uses openraft.

/// HTTP for operators: health, metrics, statistics.
pub mod admin;
/// gRPC services: authorize, validate, convert, call.
pub mod api;
/// Authentication and the audit log.
pub mod auth;
/// Backup files, and data directories that start from one.
pub mod backup;
/// One node's configuration, read once.
pub mod config;
mod cron;
/// The leader's live worker streams.
pub mod dispatch;
/// The HTTP/JSON API and the web console.
mod gateway;
/// What became of packages, kept for people to look up.
pub mod history;
/// One node, put together.
pub mod node;
/// What the leader does for alerts: webhooks and reports.
pub mod notify;
/// openraft's adapter.
pub mod raft;
/// Names of fields and metrics; log set-up.
pub mod telemetry;
/// TLS for the listeners and between nodes.
pub mod tls;
