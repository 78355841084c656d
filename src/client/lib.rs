//! Rust client and worker SDK for Wharf, a replicated job queue. Wharf calls a job a *package*.
//!
//! | Type | Purpose |
//! |---|---|
//! | [`Client`] | Submits and reads packages, and manages queues, routes, alerts, attributes and the cluster. |
//! | [`Worker`] | Runs a handler for each package and manages its lease. |
//! | [`Submitter`] | Pipelines submits for high throughput. |
//! | [`CallWorker`] | Polls for packages without keeping a stream open. |
//! | [`Watch`], [`AttributeWatch`] | Stream changes to packages and attributes. |
//! | [`selection::Filter`] | Selects packages to list, count, retry, cancel or purge. |
//! | [`Subscription`] | Streams published packages. |
//!
//! All of them need a Tokio runtime. They find the leader and follow leader changes automatically.
//!
//! # Examples
//!
//! Submit a package and wait for its result:
//!
//! ```no_run
//! use std::time::Duration;
//!
//! use wharf_client::{Client, NewPackage, QueueSettings};
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let client = Client::new("10.0.0.1:7411,10.0.0.2:7411,10.0.0.3:7411")?;
//! client.create_queue("shout", QueueSettings::default()).await?;
//! let submitted = client.submit(NewPackage::new("shout", "hello")).await?;
//! let package = client.wait_package("shout", &submitted.id, Duration::from_secs(30)).await?;
//! println!("{:?}", package.completed()?.result);
//! # Ok(()) }
//! ```
//!
//! Process packages until the process is asked to stop:
//!
//! ```no_run
//! use wharf_client::{Client, Completion, Delivery, Failure};
//!
//! async fn shout(delivery: Delivery) -> Result<Completion, Failure> {
//!     Ok(Completion::new(delivery.payload.to_ascii_uppercase()))
//! }
//!
//! # async fn example(client: Client) -> Result<(), wharf_client::Error> {
//! client.worker(["shout"]).concurrency(8).drain_on_signals().run(shout).await?;
//! # Ok(()) }
//! ```
//!
//! # Invariants
//!
//! - A request that may have taken effect is never reported as rejected. If any attempt had an unknown outcome,
//!   [`Error::is_unknown`] is true, whatever later attempts returned.
//! - The client retries with the same ids, and only if the request is idempotent or certainly was not applied.
//! - A worker resends each completion, failure and release after a reconnect, with the same fence, until the server
//!   acknowledges it.
//! - Every buffer, retry and wait is bounded; see the `CLIENT_*` constants in [`types::limits`].
//! - Sockets, the wall clock and randomness come only from [`env::Env`], so the SDK can run in a simulation.
//!
//! The client does not cache reads or balance load across followers. It prefers the leader, but any node can serve it.

mod access;
mod alerts;
mod attributes;
mod auth;
mod backoff;
mod backup;
mod batches;
mod builder;
mod call;
mod call_worker;
mod capacity;
mod cluster;
mod erasure;
mod error;
mod failures;
mod filter;
mod follow;
mod groups;
mod history;
mod ids;
mod jobs;
mod list;
mod members;
mod nodes;
mod packages;
mod probe;
mod providers;
mod queues;
mod quotas;
mod routes;
mod schedules;
mod security;
pub mod selection;
mod signals;
mod stream;
mod submitter;
mod subscribe;
mod topology;
mod watch;
pub mod worker;
mod workflows;

#[cfg(test)]
mod tests;

pub use attributes::AttributeWatch;
pub use auth::{IssuedToken, NewToken};
pub use backup::Backup;
pub use builder::{Builder, Client};
pub use call_worker::{CallLease, CallWorker, Leases};
pub use error::Error;
pub use jobs::Job;
pub use list::Listing;
pub use members::{Changed, SafeToStop};
pub use packages::{Submitted, SubmittedRef};
pub use routes::Published;
pub use security::Security;
pub use submitter::{Permit, Submitter, SubmitterBuilder, Ticket};
pub use subscribe::{Subscription, SubscriptionEvent};
pub use topology::ApplyOptions;
pub use watch::Watch;
pub use wharf_base::proto::{NotCompleted, TraceContext};
// Generated from `proto/wharf/v1`, where their fields are documented.
pub use wharf_base::proto::v1::{
    Alarm, Alert, Attempt, Attribute, AttributeEvent, Backoff as BackoffSettings, Batch, Cause, ClaimMapping,
    ClusterSettings, Debounce, DeclaredQueue, Difference, EraseRequest as Erasure, EraseResponse as ErasureReport,
    Event, ExplainPackageResponse as Explanation, Failure as LastFailure, FailureGroup, FailureSelector,
    GetAuthResponse as AuthStatus, GetCertificatePolicyResponse as CertificatePolicy,
    GetJobHistoryRequest as JobHistoryQuery, GetJobHistoryResponse as JobHistories, GetStatusResponse as NodeStatus,
    Group, GroupLimits, History, HistoryEntry, HistoryGap, Input, JobHistory, JobRun, KindConcurrency, LimitsByGroup,
    ListFailuresResponse as Failures, ListGroupsRequest as GroupQuery, ListGroupsResponse as Groups,
    ListHistoryRequest as HistoryQuery, ListHistoryResponse as HistoryPage, ListReferencesRequest as ReferenceQuery,
    Member, MemberErasure, Names, NewPackage, NodeReport, Omission, Package, PackageRef, Principal, Provider, Queue,
    QueueSettings, QueueStats, Quota, QuotaPolicy, QuotaUsage, RateLimit, Reference, Route, RoutePolicy, Schedule,
    SearchHistoryRequest as HistorySearch, SearchHistoryResponse as HistoryMatches, State, StateHash, Topology,
    Worker as WorkerInfo, alert, batch::Status as BatchStatus, difference::Of as DifferenceOf,
    erase_response::Stage as ErasureStage, reference::Type as ReferenceType, route::Pattern, schedule,
    worker::Status as WorkerStatus,
};
pub use worker::steps::testing;
pub use worker::{Completion, Delivery, Failure, StepValue, Worker};
pub use workflows::{NewMessage, Sent};
// Crates and modules whose types appear in this API.
pub use {bytes, prost_types, tonic, wharf_base::env, wharf_base::proto, wharf_base::types};

/// Compiles the code in the Rust guide.
#[cfg(doctest)]
#[doc = include_str!("../../docs/guides/rust.md")]
struct RustGuide;
