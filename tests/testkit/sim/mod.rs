//! Whole clusters in a simulated world: network, disks, clocks and randomness come from a seed.
//!
//! `wharf sim --seed N` draws a [`plan`] of faults from the seed and carries it out ([`run`]): three or five nodes
//! as they ship, with the SDK's producers and workers, suffer for a while; then all is healed, and everything must
//! come to its end. What was seen is judged by the checkers, as a run of real processes is.
//!
//! Invariants: one run a process (`entropy`), one thread, no real time (`time`); the same seed gives the same bytes. A
//! fault counts only once something shows that it came; one that never did makes the run inconclusive. Nothing is judged by
//! how long the machine took.

pub mod clone;
pub mod damage;
pub mod entropy;
pub mod faults;
mod firewall;
pub mod incidents;
pub mod invariants;
pub mod kept_back;
mod links;
pub mod plan;
pub mod run;
pub mod seeds;
pub mod stage;
pub mod time;
pub mod world;
