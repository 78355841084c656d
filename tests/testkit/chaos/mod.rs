//! Chaos runs: a cluster of real processes with clients and workers, under faults that a seed selects.
//!
//! `wharf chaos` draws a [`plan`] and builds a [`sandbox`], with a network namespace, file system and clock for each node.
//! [`run`] injects the faults, heals them, and requires all work to finish. The [`evaluation`] reads only the run's directory, so
//! `wharf chaos check DIR` gives the same verdict on any machine.
//!
//! Invariants: a fault counts only with evidence that it took effect, and a planned kind without any makes the run inconclusive.
//! Faults that cannot be injected here are reported and never counted. No change to the machine outlasts the process.

pub mod evaluation;
pub mod faults;
pub mod links;
pub mod mutations;
pub mod operations;
pub mod plan;
pub mod power;
pub mod programs;
pub mod run;
pub mod sandbox;
pub mod system;
