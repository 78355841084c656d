//! `QuotaService`: sets, deletes and lists the limits on groups of queues.

use tokio::time::Instant;
use wharf_base::proto::v1;
use wharf_base::types::permission::{Action, check_pattern};
use wharf_machine::Reply;
use wharf_machine::command::{ChangeQuota, Op, Quota};
use wharf_machine::view::QuotaView;

use crate::api::admission::validate::{At, Problems};
use crate::api::convert;
use crate::api::errors::Refusal;
use crate::api::request::{Call, Core, Method, Placement, Rpc};
use crate::raft::handle::Lane;

pub const METHODS: &[Method] = &[
    Method::unary::<v1::SetQuotaRequest>(),
    Method::unary::<v1::DeleteQuotaRequest>(),
    Method::unary::<v1::ListQuotasRequest>(),
];

/// Returns whether the quota existed, and the revision.
async fn change(core: &Core, call: &Call, at: At, quota: Quota, delete: bool) -> Result<(bool, u64), Refusal> {
    let mut problems = Problems::default();
    check_pattern(&quota.pattern).unwrap_or_else(|problem| problems.bad(at, "pattern", problem));
    problems.check()?;
    let (reply, revision) =
        core.propose(Lane::Settle, Op::ChangeQuota(ChangeQuota { quota: Some(quota), delete }), call).await?;
    Ok((matches!(reply, Reply::Count(1)), revision.0))
}

impl Rpc for v1::SetQuotaRequest {
    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let v1::Quota { pattern, max_packages, max_bytes, max_queues, usage: _ } =
            self.quota.clone().unwrap_or_default();
        let quota = Quota { pattern: pattern.clone(), max_packages, max_bytes, max_queues, ..Quota::default() };
        let (_, revision) = change(core, call, At::In("quota"), quota, false).await?;
        Ok(v1::SetQuotaResponse {
            quota: core.raft.view(|machine| convert::find_quota(machine, &pattern)).or_else(|| self.quota.clone()),
            revision,
        })
    }
}

impl Rpc for v1::DeleteQuotaRequest {
    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let (deleted, revision) =
            change(core, call, At::Top, Quota { pattern: self.pattern.clone(), ..Quota::default() }, true).await?;
        Ok(v1::DeleteQuotaResponse { deleted, revision })
    }
}

impl Rpc for v1::ListQuotasRequest {
    fn placement(&self) -> Placement {
        Placement::of_read(self.stale_ok)
    }

    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let is_visible = |view: &QuotaView| call.grant().allows(Action::Read, &view.quota.pattern);
        let with_rate = |mut view: QuotaView| {
            let is_limited = |limit: &_| core.submit_rates.is_exhausted(&view.quota.pattern, *limit, Instant::now());
            view.exhausted = view.exhausted.or(view.quota.submit_rate.filter(is_limited).map(|_| "rate"));
            view
        };
        let (quotas, revision) = core
            .read(self.stale_ok, call, |machine| {
                machine.quotas().filter(is_visible).map(with_rate).map(convert::quota).collect()
            })
            .await?;
        Ok(v1::ListQuotasResponse { quotas, revision: revision.0 })
    }
}
