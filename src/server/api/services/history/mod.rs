//! `HistoryService`: searches this node's history, and returns what it has recorded of a job.

mod job;
mod search;

use wharf_base::proto::v1;

use crate::api::request::Method;

pub const METHODS: &[Method] =
    &[Method::unary::<v1::SearchHistoryRequest>(), Method::unary::<v1::GetJobHistoryRequest>()];
