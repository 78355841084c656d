//! `BatchService`: opens, seals, reads and deletes batches, which submit a callback when their packages have finished.

use std::sync::Arc;

use wharf_base::proto::internal::change_batch::{Change, Open};
use wharf_base::proto::v1;
use wharf_base::types::limits;
use wharf_machine::command::{ChangeBatch, Op};
use wharf_machine::view::BatchView;
use wharf_machine::{Machine, Reply};

use super::resource::{Resource, resource_rpcs};
use crate::api::admission::validate::{At, Problems};
use crate::api::convert;
use crate::api::errors::Refusal;
use crate::api::request::{Call, Check, Core, Method, Rpc};
use crate::raft::handle::Lane;

const DEFAULT_IDLE_MS: u64 = 24 * 3_600_000;
/// The state machine adds this many labels to a callback.
const LABELS: usize = 6;

pub const METHODS: &[Method] = &[
    Method::unary::<v1::OpenBatchRequest>(),
    Method::unary::<v1::SealBatchRequest>(),
    Method::unary::<v1::GetBatchRequest>(),
    Method::unary::<v1::ListBatchesRequest>(),
    Method::unary::<v1::DeleteBatchRequest>(),
];

impl Resource for Arc<BatchView> {
    type Message = v1::Batch;

    fn get(machine: &Machine, name: &str) -> Result<Self, Refusal> {
        Ok(machine.batch(name)?)
    }

    fn list(machine: &Machine, prefix: &str, after: Option<&str>, count: usize) -> Vec<Self> {
        machine.batches_after(prefix, after, count)
    }

    fn name(&self) -> &str {
        &self.name
    }

    fn scope(&self) -> &str {
        &self.callback.queue
    }

    fn stored_prefix(prefix: &str) -> &str {
        prefix
    }

    fn size_bytes(&self) -> usize {
        self.name.len() + self.callback.queue.len() + self.callback_id.len() + 128
    }

    fn message(&self, _: &Core) -> v1::Batch {
        let BatchView {
            name,
            callback,
            idle_ms,
            revision: _,
            status,
            pending,
            outcomes,
            awaited_dead,
            create,
            finish,
            since: _,
            callback_id,
        } = &**self;
        let [completed, dead, cancelled, expired] = *outcomes;
        v1::Batch {
            name: name.to_string(),
            status: *status as i32,
            callback_queue: callback.queue.clone(),
            callback_id: callback_id.clone(),
            total: self.total(),
            pending: *pending,
            completed,
            dead,
            cancelled,
            expired,
            wait_for_dead: awaited_dead.is_some(),
            awaited_dead: awaited_dead.unwrap_or(0),
            create_time: Some(convert::timestamp(*create)),
            finish_time: (!self.is_active()).then(|| convert::timestamp(*finish)),
            expire_after_idle: Some(convert::duration(*idle_ms)),
        }
    }

    fn check_name(name: &str) -> Result<(), Refusal> {
        let mut problems = Problems::default();
        problems.key(At::Top, "name", name, limits::MAX_TEMPLATE_NAME_BYTES);
        problems.check()
    }
}

resource_rpcs! {
    Arc<BatchView>,
    get GetBatchRequest -> GetBatchResponse { batch },
    list ListBatchesRequest -> ListBatchesResponse { batches },
}

async fn change(core: &Core, call: &Call, name: String, change: Change) -> Result<(Option<v1::Batch>, u64), Refusal> {
    <Arc<BatchView>>::check_name(&name)?;
    // A full disk refuses new batches, but lets the open ones finish.
    let lane = if matches!(change, Change::Open(_)) { Lane::Submit } else { Lane::Settle };
    let (reply, revision) =
        core.propose(lane, Op::ChangeBatch(ChangeBatch { name, change: Some(change) }), call).await?;
    Ok((if let Reply::Batch(view) = reply { Some(view.message(core)) } else { None }, revision.0))
}

impl Rpc for v1::OpenBatchRequest {
    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let Self { name, callback, expire_after_idle, wait_for_dead } = self.clone();
        let mut problems = Problems::default();
        let mut callback = [convert::template(callback, At::In("callback"), LABELS, "unique_key", &mut problems)];
        let idle_ms =
            expire_after_idle.map_or(DEFAULT_IDLE_MS, |idle| problems.lifetime_ms(At::Top, "expire_after_idle", &idle));
        problems.check()?;
        Check { core, call }.stamp(&mut callback);
        Check { core, call }.charge_queues(&callback, &[]).await?;
        core.schemas.check_templates(&callback, &[], |_| "callback.payload".to_owned()).await?;
        let name = if name.is_empty() { convert::mint_id(&core.env) } else { name };
        let open = Open { callback: callback.into_iter().next(), idle_ms, wait_for_dead };
        let (batch, revision) = change(core, call, name, Change::Open(open)).await?;
        Ok(v1::OpenBatchResponse { batch, revision })
    }
}

impl Rpc for v1::SealBatchRequest {
    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let (batch, revision) = change(core, call, self.name.clone(), Change::Seal(true)).await?;
        Ok(v1::SealBatchResponse { batch, revision })
    }
}

impl Rpc for v1::DeleteBatchRequest {
    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let (batch, revision) = change(core, call, self.name.clone(), Change::Delete(true)).await?;
        Ok(v1::DeleteBatchResponse { batch, revision })
    }
}
