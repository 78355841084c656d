//! Deterministic simulation of whole clusters. The network, disks, clocks and randomness all derive from a seed.
//!
//! `wharf sim --seed N` draws a [`plan`] of faults from the seed, and [`run`] executes it on three or five unmodified nodes with
//! the SDK's producers and workers. Then all faults are healed, and all work must finish. The history goes to the same checkers
//! as that of real processes.
//!
//! Invariants: a run has its own process ([`entropy`]) and one thread, and reads no real clock ([`time`]), so the same seed gives
//! the same bytes. A fault counts only with evidence that it took effect, and otherwise makes the run inconclusive. No check
//! depends on the speed of the machine.

pub mod blocked;
pub mod clone;
pub mod damage;
pub mod entropy;
pub mod faults;
mod firewall;
pub mod incidents;
pub mod invariants;
mod links;
pub mod plan;
pub mod run;
pub mod seeds;
pub mod simulator;
pub mod time;
pub mod world;
