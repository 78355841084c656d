//! Leadership changes: fast failover, and the start and end of a leader term.

pub(crate) mod failover;
pub(crate) mod leadership;
pub(crate) mod pacing;
