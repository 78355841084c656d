//! Counters and the status report.

pub(crate) mod counters;
pub(crate) mod rejections;
pub(crate) mod report;
