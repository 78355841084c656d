//! One room for each family of commands. Each handler checks everything first, then changes.

mod alert;
mod attribute;
mod cluster;
mod onward;
mod package;
mod queue;
pub(crate) mod route;
mod session;
mod settle;
pub(crate) mod submit;
mod topology;

use wharf_base::types::Revision;

use super::{Reject, Result};

/// Refuses who believes that something stands at another revision.
pub(crate) fn expect(actual: Revision, expected: Option<u64>) -> Result<()> {
    match expected.map(Revision) {
        Some(expected) if expected != actual => Err(Reject::RevisionMismatch { expected, actual }),
        _ => Ok(()),
    }
}
