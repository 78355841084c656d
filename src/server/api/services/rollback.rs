//! `RollbackService`: starts the rollback of a leased package.

use wharf_base::proto::v1;
use wharf_machine::command::{Op, Suspend};
use wharf_machine::steps::ERROR_BYTES;

use super::worker::settle::{held, report};
use crate::api::admission::validate::{At, Problems};
use crate::api::errors::Refusal;
use crate::api::request::{Call, Core, Method, Rpc};
use crate::api::text::cut;
use crate::raft::handle::Lane;

pub const METHODS: &[Method] = &[Method::unary::<v1::StartRollbackRequest>()];

impl Rpc for v1::StartRollbackRequest {
    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let mut problems = Problems::default();
        let lease = held(self.held.clone().unwrap_or_default(), At::In("held"), &mut problems);
        problems.check()?;
        let rollback_cause = Some(cut(self.cause.clone(), ERROR_BYTES));
        let report = report(self.report.clone(), core);
        let op = Op::Suspend(Suspend { lease: Some(lease), rollback_cause, report, ..Suspend::default() });
        let (_, revision) = core.propose(Lane::Settle, op, call).await?;
        Ok(v1::StartRollbackResponse { revision: revision.0 })
    }
}
