//! Counts and changes the packages that match a filter, for `list`, `count`, `retry`, `cancel`, `purge` and `failures`.
//!
//! Invariants: an action affects only the packages that it counted for the confirmation. A command uses an older RPC only
//! if that can express its whole filter, so it works with older servers and never acts on more.

mod action;
pub mod cancel;
pub mod failures;
mod flags;
mod letters;
pub mod list;
pub mod purge;
pub mod retry;

use wharf_client as client;
use wharf_client::selection::PackageFilter;

use self::action::{ALSO_CANCELS, change, note_retrying};
use self::flags::FilterFlags;
use self::letters::{dead_letters, follow, note_dead_letters};
use crate::exit::{Exit, Failure};

fn usage(message: impl Into<String>) -> Failure {
    Failure::new(Exit::Usage, message)
}

fn of_queue(queue: &str) -> PackageFilter {
    PackageFilter { queue: queue.to_owned(), ..Default::default() }
}

/// Whether the filter does more than name the queues to search.
fn is_narrowed(filter: &PackageFilter) -> bool {
    let mut rest = PackageFilter { all_queues: false, max_revision: 0, ..filter.clone() };
    if rest.queue.is_empty() || rest.queue == rest.origin_queue {
        rest.origin_queue.clear();
    }
    rest != of_queue(&filter.queue)
}

/// Whether the cluster predates filters.
fn is_unsupported(error: &client::Error) -> bool {
    error.code() == tonic::Code::Unimplemented || error.reason() == "VERSION_TOO_LOW"
}
