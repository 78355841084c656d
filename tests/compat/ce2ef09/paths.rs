//! The public items that release ce2ef09 added, except `#[doc(hidden)]` and generated ones. They must still resolve.

use wharf::client::selection::{
    Action as _, Condition as _, Counted as _, FailureGroups as _, Filter as _, FoundPackage as _, PackageFilter as _,
    Report as _, Search as _, SelectedFailures as _,
};
use wharf::client::worker::StepValue as _;
use wharf::client::{
    CertificatePolicy as _, Quota as _, QuotaUsage as _, Reference as _, ReferenceQuery as _, ReferenceType as _,
    StepValue as _,
};
use wharf::types::limits::{
    COMMIT_DEADLINE_MS as _, MAX_FILTER_IDS as _, MAX_PREVIEW_BYTES as _, MAX_PROGRESS_BYTES as _, MAX_QUOTAS as _,
    MAX_SIGNAL_BYTES as _, MAX_STEP_BYTES as _, MAX_STEPS as _, SCRUB_BYTES_PER_SECOND as _,
};
use wharf::types::name::PRIVATE as _;
use wharf::types::permission::{check_pattern as _, matches as _, matches_queue as _};
