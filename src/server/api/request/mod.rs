//! What every RPC goes through before its service runs: context, authorization, size limits and forwarding to the leader.

pub mod audit;
pub mod authorize;
pub mod caller;
pub mod cluster_id;
pub mod coalesce;
pub mod context;
pub mod forward;
pub mod freshness;
pub mod oversize;
pub mod paging;
pub mod rules;
mod shutdown;
