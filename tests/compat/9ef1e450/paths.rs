//! The public items that release 9ef1e450 added, except `#[doc(hidden)]` and generated ones. They must still resolve.

use wharf::node::run_standalone as _;
use wharf::types::limits::{
    HISTORY_PURGED_ROWS as _, LAZY_HEAVY_HOLD_BYTES as _, LAZY_HEAVY_HOLD_MS as _, LAZY_HEDGE_MS as _,
    LAZY_HOLD_BYTES as _, LAZY_HOLD_MS as _, LAZY_RESUME_MS as _, MAX_FAILURE_SUMMARY_BYTES as _, PEER_NOTICE_MS as _,
};
