//! FailureService: the part of SelectionService that selects dead packages by their error pattern.

use wharf_base::proto::v1;
use wharf_base::proto::v1::package_filter::Condition;
use wharf_machine::Reject;
use wharf_machine::select::Action;

use super::selection::change::{Change, Resume};
use super::selection::filter::Selection;
use super::selection::groups;
use crate::api::admission::validate::{At, Problems};
use crate::api::errors::Refusal;
use crate::api::pattern;
use crate::api::request::{Call, Core, Method, Placement, Rpc};

pub const METHODS: &[Method] = &[
    Method::unary::<v1::ListFailuresRequest>(),
    Method::unary::<v1::RetryFailuresRequest>(),
    Method::unary::<v1::PurgeFailuresRequest>(),
];

fn dead_in(queue: String) -> v1::PackageFilter {
    v1::PackageFilter {
        all_queues: queue.is_empty(),
        queue,
        conditions: vec![Condition::Dead.into()],
        ..Default::default()
    }
}

impl Rpc for v1::ListFailuresRequest {
    fn placement(&self) -> Placement {
        Placement::AnyNode
    }

    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let mut problems = Problems::default();
        let filter = dead_in(problems.queue_or_none(At::Top, "queue", &self.queue));
        problems.check()?;
        // A `FailureSelector` cannot name an origin, so a group must show everything that it would select.
        let v1::GroupFailuresResponse { groups, partial, revision } = groups::find(core, call, filter, false).await?;
        Ok(v1::ListFailuresResponse {
            groups: groups.into_iter().filter_map(|found| found.group).collect(),
            partial,
            revision,
        })
    }
}

/// Returns the number of packages, and the revision for the response.
async fn resolve(
    core: &Core,
    call: &Call,
    selector: Option<v1::FailureSelector>,
    action: Action,
    validate_only: bool,
) -> Result<(u64, u64), Refusal> {
    let Some(v1::FailureSelector { queue, pattern: error_pattern, max_revision }) = selector else {
        return Err(Reject::BadField { field: "selector".to_owned(), problem: "is required".to_owned() }.into());
    };
    let mut problems = Problems::default();
    let queue = problems.queue(At::In("selector"), "queue", &queue);
    problems.at_most(
        At::In("selector"),
        "pattern",
        error_pattern.as_ref().map_or(0, String::len),
        pattern::PATTERN_BYTES,
    );
    problems.check()?;
    let selection = Selection::of(Some(v1::PackageFilter { error_pattern, max_revision, ..dead_in(queue) }))?;
    let change =
        Change { core, call, selection, action, reason: String::new(), deadline_ms: 0, force: false, validate_only };
    match change.run(Resume::default(), call.ends()).await? {
        (response, None) => Ok((response.count, response.revision)),
        (_, Some(_)) => Err(Refusal::Deadline),
    }
}

impl Rpc for v1::RetryFailuresRequest {
    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let (count, revision) = resolve(core, call, self.selector.clone(), Action::Retry, self.validate_only).await?;
        Ok(v1::RetryFailuresResponse { count, revision })
    }
}

impl Rpc for v1::PurgeFailuresRequest {
    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let (count, revision) = resolve(core, call, self.selector.clone(), Action::Purge, self.validate_only).await?;
        Ok(v1::PurgeFailuresResponse { count, revision })
    }
}
