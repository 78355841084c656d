//! Names from earlier releases, kept so that existing code compiles.

pub use crate::{Permit as Room, SubmittedRef as Taken, SubscriptionEvent as Heard};
