//! Cluster management: who leads (`leadership`, `failover`), who is a member (`membership`), and whether the members are still
//! the nodes that they were (`probes`).

pub(crate) mod failover;
pub(crate) mod leadership;
pub mod membership;
pub(crate) mod probes;
