//! Scenarios that assert correctness and return what they measured.
//!
//! The tests in this directory's parent run each once and ignore the measurement. `benches/timing.rs` repeats them
//! and compares the measurements with their targets.

#[allow(dead_code, reason = "only the benchmark reads the times")]
pub mod backlog;
pub mod dispatch;
pub mod failover;
pub mod idle_waits;
pub mod lost_worker;
