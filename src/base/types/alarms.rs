//! The alarms that a node can raise. `docs/reference/alarms.md` describes each one.

/// The name of every alarm.
pub const NAMES: &[&str] = &[
    "CERTIFICATE_EXPIRING",
    "CLOCK_JUMP",
    "CLOCK_SKEW",
    "DISK_FULL",
    "DISK_STALLED",
    "LOG_REVERTED",
    "MEMORY_LIMIT",
    "NODE_WIPED",
    "NO_QUORUM",
    "STATE_DIVERGED",
];
