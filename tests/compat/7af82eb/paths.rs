//! The public items that release 7af82eb added, except `#[doc(hidden)]` and generated ones. They must still resolve.

use wharf::cli::allocator::Allocator as _;
use wharf::cli::allocator::purge::start as _;
use wharf::cli::allocator::stock::{close as _, open as _};
use wharf::cli::set_version as _;
use wharf::cli::tls::TlsVerb as _;
use wharf::cli::tls::authority::{Access as _, Authority as _, write as _};
use wharf::client::{
    AuthStatus as _, Backup as _, Batch as _, BatchStatus as _, Debounce as _, FailureGroup as _, FailureSelector as _,
    Failures as _, Input as _, IssuedToken as _, NewToken as _, PackageRef as _, Principal as _, RateLimit as _,
    Schedule as _, Security as _, TraceContext as _, bytes as _, env as _, prost_types as _, proto as _, schedule as _,
    tonic as _, types as _,
};
use wharf::config::{
    Audit as _, Auth as _, Http as _, Keepalive as _, Tls as _, TlsMode as _, Upgrade as _, Webhooks as _,
};
use wharf::env::link::{Keepalive as _, Link as _, NO_PING_TIMEOUT as _, Rate as _};
use wharf::node::check_files as _;
use wharf::node::listen::raise_open_file_limit as _;
use wharf::proto::{NotCompleted as _, TraceContext as _, Unary as _};
use wharf::types::alarms::{NAMES as _, remedy as _};
use wharf::types::limits::{
    ACCESS_SYNC_MS as _, ACTIVITY_QUEUES as _, ACTIVITY_SAMPLES as _, AUDIT_DENIALS_PER_SECOND as _,
    AUDIT_FILE_BYTES as _, AUDIT_QUEUE as _, BACKUP_FRAME_BYTES as _, BACKUP_STALL_MS as _,
    CERTIFICATE_WARNING_MS as _, CLIENT_FRAME_BYTES as _, CLIENT_LARGE_FLEET as _, CLIENT_MIN_BYTES_PER_SECOND as _,
    CLIENT_PREFETCH_MS as _, CLIENT_RECONNECT_SPREAD_MS as _, CLOCK_JUMP_HOLD_MS as _,
    COMPLETION_HEADROOM_DIVISOR as _, CONNECTIONS_BESIDE_RAFT as _, CREDENTIAL_CHECK_MS as _, DISK_STALL_MS as _,
    EVENT_ALARM_MS as _, FREE_RELEASE_ROUNDS as _, INLINE_PAYLOAD_BYTES as _, KEEP_BATCH_MS as _, MAX_BATCHES as _,
    MAX_BYTES_IN_TRANSIT as _, MAX_DEPENDENCIES as _, MAX_FAILURE_GROUPS as _, MAX_FAILURES_EXAMINED as _,
    MAX_INPUT_BYTES as _, MAX_JSON_BYTES as _, MAX_JSON_DEPTH as _, MAX_JSON_VALUES as _, MAX_KEY_BYTES as _,
    MAX_LEASE_RENEWALS as _, MAX_PERMISSIONS_BYTES as _, MAX_PRINCIPAL_BYTES as _, MAX_PRINCIPALS as _,
    MAX_PUBLIC_REQUEST_BYTES as _, MAX_RELEASE_DELAY_MS as _, MAX_SCHEDULES as _, MAX_SECRET_FILE_BYTES as _,
    MAX_TEMPLATE_NAME_BYTES as _, MAX_TEMPLATE_PAYLOAD_BYTES as _, MAX_TEMPLATES_BYTES as _, MAX_UNCOUNTED_LOSSES as _,
    MAX_UNVERIFIED_CALLS as _, MAX_WEBHOOK_HEADERS as _, MAX_WORKER_SILENCE_MS as _, NO_QUORUM_MS as _,
    NODE_BASE_MEMORY_BYTES as _, PAYLOAD_CACHE_BYTES as _, PEER_MIN_BYTES_PER_SECOND as _, REVISIONS_PER_MS as _,
    STATE_CHECK_MS as _, TLS_HANDSHAKE_MS as _, TOKEN_BYTES as _, TOKEN_OVERLAP_MS as _, WEBHOOK_RETRY_AFTER_MS as _,
};
use wharf::types::permission::{
    ADMIN as _, ANONYMOUS as _, Action as _, Needed as _, Permissions as _, check_name as _,
};
