//! Every change of a package's state: admission, leases, final states, derived packages and removal.

pub mod admit;
pub mod alerts;
pub mod capacity;
pub mod cascade;
pub mod derive;
pub mod finish;
pub mod firing;
pub mod forward;
pub mod growth;
pub mod insert;
pub mod lease;
pub mod margins;
pub mod matching;
pub mod ordering;
pub mod origin;
pub mod parking;
pub mod queues;
pub mod quotas;
pub mod redrive;
pub mod retention;
pub mod routing;
pub mod session;
pub mod subscribers;
pub mod suspension;
pub mod transition;
pub mod validate;
