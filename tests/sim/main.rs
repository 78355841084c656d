//! Whole nodes in a simulated world: network, disk, clock and randomness come from a seed.
//!
//! A failure prints its seed; `WHARF_SEED=… cargo test --release --workspace --test sim` runs it again.

mod elsewhere;
mod hosts;
mod node;
mod owners;
mod raft;
mod seeds;
mod storage;
