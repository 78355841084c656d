//! The SDK: [`Client`] submits, reads and administers; [`Worker`] works packages; [`Submitter`]
//! submits many in a pipeline; [`Watch`] tells what happens to packages; [`CallWorker`] works without
//! a stream.
//!
//! All of them find the leader by themselves: from the metadata of answers, from a `Goaway`, by
//! trying the other addresses, or by asking those about a node that is silent.
//!
//! Invariants
//! - What may have happened is never reported as failed: once one try of a call has an unknown
//!   outcome, the call's error says [`Error::is_unknown`], whatever the later tries said.
//! - A call is repeated only with the same ids, and only if repeating is safe or the try certainly
//!   changed nothing.
//! - A settlement (completion, failure, release) stays in the worker's ledger and is sent again
//!   after every break, with the same fence, until its outcome arrived.
//! - Every queue, window, retry and wait has a limit (`types::limits`, `CLIENT_*`).
//! - Sockets, the calendar and randomness come from [`wharf_base::env::Env`] alone, so a simulation can run
//!   the SDK.
//!
//! Absent on purpose: load balancing over followers (the leader serves best, any node serves well),
//! and a cache of reads.

mod alerts;
mod attributes;
mod backoff;
mod builder;
mod call;
mod call_worker;
mod cluster;
mod doubt;
mod error;
mod follow;
mod ids;
mod list;
mod members;
mod nodes;
mod packages;
mod queues;
mod routes;
mod stream;
mod submitter;
mod subscribe;
mod topology;
mod watch;
pub mod worker;

#[cfg(test)]
mod tests;

pub use attributes::AttributeWatch;
pub use builder::{Builder, Client};
pub use call_worker::{CallLease, CallWorker, Leases};
pub use error::Error;
pub use list::Listing;
pub use members::{Changed, SafeToStop};
pub use packages::{Submitted, Taken};
pub use routes::Published;
pub use submitter::{Room, Submitter, SubmitterBuilder, Ticket};
pub use subscribe::{Heard, Subscription};
pub use topology::ApplyOptions;
pub use watch::Watch;
pub use wharf_base::proto::NotCompleted;
/// The API's data, as it travels. Fields are documented in `proto/wharf/v1`.
pub use wharf_base::proto::v1::{
    Alarm, Alert, Attempt, Attribute, AttributeEvent, Backoff as BackoffSettings, Cause, ClusterSettings,
    DeclaredQueue, Difference, Event, ExplainPackageResponse as Explanation, Failure as LastFailure,
    GetStatusResponse as NodeStatus, History, HistoryEntry, HistoryGap, ListHistoryRequest as HistoryQuery,
    ListHistoryResponse as HistoryPage, Member, Names, NewPackage, Package, Queue, QueueSettings, QueueStats, Route,
    State, StateHash, Topology, Worker as WorkerInfo, alert, difference::Of as DifferenceOf, route::Pattern,
    worker::Status as WorkerStatus,
};
pub use worker::{Completion, Delivery, Failure, Worker};
/// Crates and modules whose types appear in this API.
pub use {bytes, prost_types, tonic, wharf_base::env, wharf_base::proto, wharf_base::types};
