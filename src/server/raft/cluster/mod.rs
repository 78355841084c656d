//! Cluster management: who leads (`leadership`, `failover`, `step_down`, `timers`), who is a member (`membership`), and whether
//! the members are still the nodes that they were (`probes`).

pub(crate) mod failover;
pub(crate) mod leadership;
pub mod membership;
pub(crate) mod probes;
pub(crate) mod step_down;
pub(crate) mod timers;
