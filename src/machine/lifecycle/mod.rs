//! Every change of a package's state: admission, leases, final states, derived packages and removal.

pub mod admit;
pub mod alerts;
pub mod cancellation;
pub mod capacity;
pub mod cascade;
pub mod derive;
pub mod finish;
pub mod firing;
pub mod forward;
pub mod insert;
pub mod lease;
pub mod matching;
pub mod ordering;
pub mod origin;
pub mod queues;
pub mod redrive;
pub mod retention;
pub mod rollback;
pub mod routing;
pub mod session;
pub mod stranded;
pub mod subscribers;
pub mod suspension;
pub mod transition;
pub mod unrunnable;
pub mod validate;
