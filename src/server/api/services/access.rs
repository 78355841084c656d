//! `AccessService`: lists, removes and adopts the objects that refer to a queue, and reports the certificate policy.

use prost::Message;
use wharf_base::proto::internal::{change_batch, change_schedule};
use wharf_base::proto::v1;
use wharf_base::types::permission::{ADMIN, Action, Permissions};
use wharf_machine::access::{Reference, Referrer};
use wharf_machine::command::{
    Adopt, ChangeBatch, ChangeSchedule, DeleteAlert, DeleteRoute, Op, QueueSettings, UpdateQueue,
};
use wharf_machine::{Machine, Reply};

use crate::api::admission::validate::{At, Problems};
use crate::api::convert;
use crate::api::errors::Refusal;
use crate::api::request::authorize::manages;
use crate::api::request::{Call, Core, Method, Placement, Rpc, TextPage};
use crate::raft::handle::Lane;

/// How many references are examined each time the state is locked.
const SLICE: usize = 1_000;

pub const METHODS: &[Method] = &[
    Method::unary::<v1::ListReferencesRequest>(),
    Method::unary::<v1::RemoveReferenceRequest>(),
    Method::unary::<v1::AdoptReferencesRequest>(),
    Method::unary::<v1::GetCertificatePolicyRequest>(),
];

impl Rpc for v1::ListReferencesRequest {
    fn placement(&self) -> Placement {
        Placement::of_read(self.stale_ok)
    }

    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let mut problems = Problems::default();
        let queue = problems.queue_or_none(At::Top, "queue", &self.queue);
        problems.check()?;
        let filter = Self { page_size: 0, page_token: String::new(), stale_ok: false, ..self.clone() };
        let page = TextPage::of(core, self.page_size, &self.page_token, &filter)?;
        let (exists, revision) = core.read(self.stale_ok, call, |machine| machine.queue(&queue)).await?;
        if !queue.is_empty() {
            exists?;
        }
        let now = core.env.clock.wall();
        let assumed = self.unless_allowed.as_ref().map(|allow| Permissions::stored(&allow.names));
        let is_wanted = |machine: &Machine, found: &Reference<'_>| {
            let scope = if found.referrer == Referrer::Batch { found.queue } else { found.name };
            (queue.is_empty() || found.queue == queue)
                && (self.owner.is_empty() || found.owner.is_some_and(|owner| *owner.principal == *self.owner))
                && (!self.orphaned
                    || found.owner.is_some_and(|owner| owner.suspended || machine.has_expired(owner, now)))
                && assumed.as_ref().is_none_or(|permissions| machine.would_suspend(found, permissions))
                && (call.grant().allows(Action::Read, scope) || manages(call.grant(), found.queue))
        };
        // A position is the digit of a type, and a name.
        let (start, mut rows) = (page.after.as_deref().unwrap_or_default(), Vec::new());
        for referrer in Referrer::ALL {
            let digit = (referrer as u8).to_string();
            let mut next = start.strip_prefix(&digit).or((*start < *digit).then_some("")).map(str::to_owned);
            while let Some(after) = next.take().filter(|_| rows.len() <= page.size) {
                core.raft.view(|machine| {
                    let slice: Vec<_> = machine.references(referrer, &after).take(SLICE).collect();
                    next = slice.get(SLICE - 1).map(|last| last.name.to_owned());
                    let wanted = slice.into_iter().filter(|found| is_wanted(machine, found));
                    rows.extend(
                        wanted.map(|found| (format!("{digit}{}", found.name), convert::reference(machine, found, now))),
                    );
                });
                tokio::task::yield_now().await;
            }
        }
        let next_page_token = page.cut(&mut rows, |(position, _)| position, |(_, row)| row.encoded_len());
        Ok(v1::ListReferencesResponse {
            references: rows.into_iter().map(|(_, row)| row).collect(),
            next_page_token,
            revision: revision.0,
        })
    }
}

fn removal(found: Reference<'_>) -> Option<Op> {
    let (name, if_revision) = (found.name.to_owned(), Some(found.revision.0));
    Some(match found.referrer {
        Referrer::Route => Op::DeleteRoute(DeleteRoute { name, if_revision }),
        Referrer::Alert => Op::DeleteAlert(DeleteAlert { name, if_revision }),
        Referrer::Schedule => Op::ChangeSchedule(ChangeSchedule {
            name,
            if_revision,
            change: Some(change_schedule::Change::Delete(true)),
        }),
        Referrer::Batch => Op::ChangeBatch(ChangeBatch { name, change: Some(change_batch::Change::Delete(true)) }),
        Referrer::Queue => Op::UpdateQueue(UpdateQueue {
            name,
            if_revision,
            settings: Some(QueueSettings { dead_letter_queue: Some(String::new()), ..Default::default() }),
        }),
        _ => return None,
    })
}

impl Rpc for v1::RemoveReferenceRequest {
    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let mut problems = Problems::default();
        let queue = problems.queue(At::Top, "queue", &self.queue);
        let referrer = Referrer::ALL.into_iter().find(|referrer| *referrer as i32 == self.r#type);
        if referrer.is_none() {
            problems.bad(At::Top, "type", "must be ROUTE, ALERT, SCHEDULE, QUEUE or BATCH");
        }
        problems.check()?;
        let find =
            |machine: &Machine| removal(machine.reference(referrer?, &self.name).filter(|found| found.queue == queue)?);
        let (removed, revision) = match core.read(false, call, find).await? {
            (Some(op), _) => (true, core.propose(Lane::Settle, op, call).await?.1),
            (None, revision) => (false, revision),
        };
        Ok(v1::RemoveReferenceResponse { removed, revision: revision.0 })
    }
}

impl Rpc for v1::AdoptReferencesRequest {
    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let mut problems = Problems::default();
        problems.items("owner", self.owner.len(), usize::MAX, true);
        problems.word(At::Top, "owner", &self.owner);
        problems.check()?;
        let adopt = Adopt { from: self.owner.clone(), to: call.grant().name().to_owned() };
        match core.propose(Lane::Settle, Op::Adopt(adopt), call).await? {
            (Reply::Count(adopted), revision) => Ok(v1::AdoptReferencesResponse { adopted, revision: revision.0 }),
            _ => Err(Refusal::Internal("unexpected state machine reply to an adoption")),
        }
    }
}

impl Rpc for v1::GetCertificatePolicyRequest {
    fn placement(&self) -> Placement {
        Placement::AnyNode
    }

    async fn run(&self, core: &Core, _: &Call) -> Result<Self::Response, Refusal> {
        let (access, revision) = (core.raft.view(|machine| machine.access().clone()), core.revision());
        let Some(policy) = core.auth.certificate_policy() else {
            return Ok(v1::GetCertificatePolicyResponse { revision, ..Default::default() });
        };
        let admins = access.principals.values().filter(|principal| principal.allow.iter().any(|one| one == ADMIN));
        let admins = admins.map(|admin| admin.name.clone()).filter(|name| policy.can_name(name)).collect();
        Ok(v1::GetCertificatePolicyResponse {
            restricted: !policy.can_name("*"),
            external_ca: policy.has_external_ca,
            admins,
            revision,
        })
    }
}
