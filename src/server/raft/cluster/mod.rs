//! Cluster management: who leads (`leadership`, `failover`, `step_down`, `priorities`, `timers`), who is a member (`membership`),
//! whether the members are still the nodes that they were (`probes`), and how far behind a standby is (`standby`).

pub(crate) mod failover;
pub(crate) mod leadership;
pub mod membership;
pub(crate) mod priorities;
pub(crate) mod probes;
pub(crate) mod standby;
pub(crate) mod step_down;
pub(crate) mod timers;
