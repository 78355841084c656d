//! Keeps queues and schedules in line with what the workers of applications declare.
//!
//! A worker sends its release's declarations in its Hello. Each declaration has a digest, which the leader adds to the labels of the
//! worker's session. One rule then covers deploys and rollbacks, without knowing which release is newer: nothing is changed or
//! deleted while a session has its digest. Sessions are replicated and outlive their streams, so the rule holds across a leader
//! change.
//!
//! `schedules` and `queues` decide what to change, as pure functions. `reconciler` runs them for each worker stream, and makes the
//! changes with the worker's permissions.

mod application;
#[cfg(test)]
mod model;
mod queues;
mod reconciler;
mod schedules;
mod state;

use wharf_base::proto::v1::Notice;
use wharf_base::proto::v1::notice::Level;

pub use self::application::Application;
pub use self::reconciler::Reconciler;
pub use self::state::drift;

fn notice(level: Level, message: String) -> Notice {
    Notice { level: level.into(), message }
}
