//! The alarms that a node can raise. `docs/reference/alarms.md` describes each one.

/// The name of every alarm.
pub const NAMES: &[&str] = &["CLOCK_SKEW", "DISK_FULL", "NODE_WIPED"];
