//! Workers: programs that get packages over one stream, work on them and settle them.
//!
//! [`Worker::run`] is the shell: a loop that owns the stream, the handlers' tasks and the timers. The
//! `ledger` is the core: which leases are held, what is to be sent, and what each answer means;
//! it does no IO and reads no clock.
//!
//! Invariants
//! - A lease is known by its fence. The same fence delivered twice starts one handler.
//! - Handlers start oldest lease first, `concurrency` at a time.
//! - Every Hello names all that is held: unstarted, running, and finished without an outcome.
//! - A settlement leaves the ledger only by its outcome. It waits for an unanswered extension of the
//!   same lease, so that an outcome is never mistaken for the other's.
//! - A lease that was revoked is never settled; its handler's token is cancelled at once.
//! - A suspension is a unary call, made after the handler has returned. Only its response decides the lease's outcome.

mod builder;
mod by_fence;
mod context;
mod delivery;
mod event;
mod handler;
mod ledger;
mod link;
mod prefetch;
mod progress;
mod run;
mod settle;
mod spread;
mod steps;
mod subscription;

pub use builder::{Builder, Worker};
pub use delivery::{Completion, Delivery, Failure};
pub use event::{Event, Kind, Lease, Summary};
pub(super) use settle::Settlement;
pub use steps::StepValue;
