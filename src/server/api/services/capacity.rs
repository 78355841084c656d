//! `CapacityService`: the ceilings and submit rates of quotas, and which routes are required.

use wharf_base::proto::internal::RoutePolicy;
use wharf_base::proto::v1;
use wharf_base::types::permission::{Action, check_pattern};
use wharf_machine::Machine;
use wharf_machine::command::{Op, RateLimit, UpdateQuotaPolicy, UpdateRoutePolicy};
use wharf_machine::view::QuotaView;

use crate::api::admission::validate::{At, Problems};
use crate::api::convert;
use crate::api::errors::Refusal;
use crate::api::request::{Call, Core, Method, Placement, Rpc};
use crate::raft::handle::Lane;

pub const METHODS: &[Method] = &[
    Method::unary::<v1::UpdateQuotaPolicyRequest>(),
    Method::unary::<v1::ListQuotaPoliciesRequest>(),
    Method::unary::<v1::UpdateRoutePolicyRequest>(),
    Method::unary::<v1::ListRoutePoliciesRequest>(),
];

fn quota_policy(view: QuotaView) -> v1::QuotaPolicy {
    let QuotaView { quota, ceiling_bytes, memory_bytes, memory_ceiling_bytes, parked, .. } = view;
    v1::QuotaPolicy {
        is_default_ceiling: quota.ceiling_bytes.is_none(),
        submit_rate: convert::rate_limit(quota.submit_rate),
        pattern: quota.pattern,
        ceiling_bytes,
        memory_bytes,
        memory_ceiling_bytes,
        parked,
    }
}

fn route_policy((name, policy): (&str, RoutePolicy)) -> v1::RoutePolicy {
    let RoutePolicy { is_optional, missed, last_miss: _ } = policy;
    v1::RoutePolicy { name: name.to_owned(), required: !is_optional, missed }
}

impl Rpc for v1::UpdateQuotaPolicyRequest {
    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let (Self { pattern, ceiling_bytes, submit_rate }, mut problems) = (self.clone(), Problems::default());
        check_pattern(&pattern).unwrap_or_else(|problem| problems.bad(At::Top, "pattern", problem));
        let submit_rate = match submit_rate {
            Some(v1::RateLimit { count: 0, .. }) => Some(RateLimit::default()),
            rate => convert::new_rate_limit(rate, At::Top, "submit_rate", &mut problems),
        };
        problems.check()?;
        let op = Op::UpdateQuotaPolicy(UpdateQuotaPolicy { pattern, ceiling_bytes, submit_rate });
        let (_, revision) = core.propose(Lane::Settle, op, call).await?;
        let view = core.raft.view(|machine| machine.quotas().find(|view| view.quota.pattern == self.pattern));
        Ok(v1::UpdateQuotaPolicyResponse { policy: view.map(quota_policy), revision: revision.0 })
    }
}

impl Rpc for v1::ListQuotaPoliciesRequest {
    fn placement(&self) -> Placement {
        Placement::of_read(self.stale_ok)
    }

    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let list = |machine: &Machine| {
            let quotas = machine.quotas();
            quotas.filter(|view| call.grant().allows(Action::Read, &view.quota.pattern)).map(quota_policy).collect()
        };
        let (policies, revision) = core.read(self.stale_ok, call, list).await?;
        Ok(v1::ListQuotaPoliciesResponse { policies, revision: revision.0 })
    }
}

impl Rpc for v1::UpdateRoutePolicyRequest {
    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let mut problems = Problems::default();
        let name = problems.queue(At::Top, "name", &self.name);
        problems.check()?;
        let op = Op::UpdateRoutePolicy(UpdateRoutePolicy { name: name.clone(), required: self.required });
        let (_, revision) = core.propose(Lane::Settle, op, call).await?;
        let policy =
            core.raft.view(|machine| machine.route_policies().find(|(route, _)| *route == name).map(route_policy));
        Ok(v1::UpdateRoutePolicyResponse { policy, revision: revision.0 })
    }
}

impl Rpc for v1::ListRoutePoliciesRequest {
    fn placement(&self) -> Placement {
        Placement::of_read(self.stale_ok)
    }

    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let is_listed = |(name, policy): &(&str, RoutePolicy)| {
            (!policy.is_optional || policy.missed > 0)
                && name.starts_with(&self.prefix)
                && call.grant().allows(Action::Read, name)
        };
        let list = |machine: &Machine| machine.route_policies().filter(is_listed).map(route_policy).collect();
        let (policies, revision) = core.read(self.stale_ok, call, list).await?;
        Ok(v1::ListRoutePoliciesResponse { policies, revision: revision.0 })
    }
}
