//! Wharf's test kit: simulation, chaos runs, history checkers and clusters of real processes. Release builds omit it.
//!
//! A test runs a [`workload`] against a cluster, injects faults, and records what clients and workers observe in a [`history`].
//! The [`checkers`] then verify the guarantees against that history. The cluster is one of:
//!
//! - [`cluster`]: processes on loopback, optionally behind a [`proxy`], for integration tests
//! - [`sim`]: a deterministic simulation in one thread, for `wharf sim`
//! - [`chaos`]: processes in their own namespaces, for `wharf chaos`
//!
//! Invariants: a planned fault that had no effect makes a run inconclusive ([`report`]), and a test that cannot run says so
//! ([`skip`]). Neither counts as a pass.

pub mod chaos;
pub mod checkers;
pub mod cluster;
pub mod commands;
pub mod history;
pub mod mutants;
pub mod persisted;
pub mod proxy;
pub mod report;
pub mod rng;
pub mod sim;
pub mod skip;
pub mod threads;
pub mod wait;
pub mod workload;
