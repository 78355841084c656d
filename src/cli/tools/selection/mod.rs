//! Counts and changes the packages that match a filter, for `list`, `count`, `retry`, `cancel`, `purge` and `failures`.
//!
//! Invariants: an action affects only the packages that it counted for the confirmation. A command uses a sweep only if
//! that can express its whole filter, so it never acts on more.

mod action;
mod letters;
mod purge;
mod sweep;

use wharf_client::selection::PackageFilter;

pub use self::action::{ALSO_CANCELS, change, note_retrying, note_skipped_undos};
pub use self::letters::{
    current_copies, dead_letters, note_dead_letters, note_stranded, note_stranded_by_cancel, origin_of,
};
pub use self::purge::Purge;
pub use self::sweep::await_sweep;

/// A filter that selects a whole queue.
pub fn of_queue(queue: &str) -> PackageFilter {
    PackageFilter { queue: queue.to_owned(), ..Default::default() }
}

/// Whether the filter does more than name the queues to search.
pub fn is_narrowed(filter: &PackageFilter) -> bool {
    let mut rest = PackageFilter { all_queues: false, max_revision: 0, ..filter.clone() };
    if rest.queue.is_empty() || rest.queue == rest.origin_queue {
        rest.origin_queue.clear();
    }
    rest != of_queue(&filter.queue)
}
