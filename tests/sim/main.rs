//! Tests that run whole nodes in a deterministic simulation. The network, disks, clocks and randomness derive from a seed.
//!
//! Most are too slow without optimization, and are ignored by default. A failure prints its seed. Repeat it with
//! `WHARF_SEED=… cargo test --release --workspace --test sim -- --include-ignored`.

mod coverage;
mod hosts;
mod node;
mod owners;
mod raft;
mod seeds;
mod storage;
mod subprocess;
