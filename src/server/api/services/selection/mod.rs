//! SelectionService: lists, counts, groups and changes the packages that match a filter.
//!
//! Filters never enter the log. A node evaluates them in slices, between which apply continues, and the leader proposes each
//! slice by position.

pub mod change;
pub mod filter;
pub mod groups;
mod search;

use tokio::time::{Duration, Instant};
use wharf_base::proto::v1;

use crate::api::request::{Call, Method};

pub const METHODS: &[Method] = &[
    Method::unary::<v1::SearchPackagesRequest>(),
    Method::unary::<v1::CountPackagesRequest>(),
    Method::unary::<v1::GroupFailuresRequest>(),
    Method::unary::<v1::ChangePackagesRequest>(),
];

/// The time at which a call returns a partial page.
pub(super) fn page_end(call: &Call) -> Instant {
    const PAGE_TIME: Duration = Duration::from_secs(2);
    Instant::now() + PAGE_TIME.min(call.left() / 2)
}

/// The content of a page token.
pub(super) fn pack(numbers: impl IntoIterator<Item = u64>) -> Vec<u8> {
    numbers.into_iter().flat_map(u64::to_le_bytes).collect()
}

pub(super) fn unpack(bytes: Option<Vec<u8>>) -> Vec<u64> {
    bytes.unwrap_or_default().as_chunks().0.iter().map(|number| u64::from_le_bytes(*number)).collect()
}
