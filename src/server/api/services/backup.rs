//! `BackupService`: streams a backup of this node's state, and restores packages from one.

use std::cell::Cell;
use std::io::{self, Write};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use prost::Message;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};
use wharf_base::proto::internal::{RestoreDetails, StoredRun};
use wharf_base::proto::v1;
use wharf_base::types::limits;
use wharf_machine::command::{NewPackage, NoteBackup, Op, Restore};
use wharf_machine::{Machine, Reply, Restorable};
use wharf_storage::payloads::{PayloadFiles, Reader};

use super::package::submit::reindex;
use crate::api::admission::validate::{At, Problems};
use crate::api::convert;
use crate::api::convert::responses::bounded;
use crate::api::errors::{self, Refusal};
use crate::api::request::{Api, BoxStream, Call, Check, Core, Method, Rpc, Rule};
use crate::backup::rewrite::Inline;
use crate::backup::{self, Header};
use crate::raft::handle::{Lane, ProposeError};

pub const METHODS: &[Method] = &[
    Method::unary::<v1::ConfirmBackupRequest>(),
    Method::unary::<v1::RestorePackagesRequest>(),
    Method::custom("/wharf.v1.BackupService/CreateBackup", |call| call.server_stream(Api::create_backup)),
];

impl Api {
    async fn create_backup(
        self,
        request: Request<v1::CreateBackupRequest>,
    ) -> Result<Response<BoxStream<v1::CreateBackupResponse>>, Status> {
        let mut call = Call::of(&request, self.mode)?;
        request.get_ref().check(Check { core: &self.core, call: &call }).map_err(Refusal::from)?;
        let backup = self.back_up(&call).await;
        let lasting = self.core.auth.until_revoked(&call.caller.grant).map_err(Refusal::from)?;
        std::sync::Arc::make_mut(&mut call.caller).grant = lasting;
        self.streamed(&call, backup)
    }

    async fn back_up(&self, call: &Call) -> Result<BoxStream<v1::CreateBackupResponse>, Status> {
        let core = &self.core;
        let turn = core.backing_up.clone().try_acquire_owned().map_err(|_| Refusal::BackupUnderWay)?;
        // Any linearizable read gives a revision that includes every confirmed change. Every release has this one.
        let confirmed = self.route(call, v1::ListQueuesRequest { page_size: 1, ..Default::default() }).await?.revision;
        if crate::auth::applied(&core.raft, confirmed).await < confirmed {
            return Err(Refusal::from(ProposeError::NotLeader { leader: None }).into());
        }
        let (state, revision, machine_version, total) = core.raft.view(|machine| {
            (
                machine.freeze(),
                machine.revision().0,
                machine.version(),
                machine.snapshot_bytes(u64::MAX) + machine.stored_payload_bytes(),
            )
        });
        core.auth.recheck(call.grant()).map_err(Refusal::from)?;
        let header = Header {
            cluster_id: core.raft.cluster_id(),
            node: core.raft.node(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            machine_version,
            revision,
            create: core.env.clock.wall().0,
            ..Header::default()
        };
        if call.grant().is_enforced() || core.auth.audit.is_always_on() {
            let mut record = call.caller.record("", "ok");
            record.revision = Some(revision);
            core.auth.audit.write(record);
        }
        let (sender, responses) = mpsc::channel(4);
        let raft = core.raft.clone();
        let written = tokio::task::spawn_blocking(move || {
            let (_turn, percent) = (turn, Cell::new(0));
            let progress = |bytes: u64| percent.set((bytes * 100 / total.max(1)).min(99) as u32);
            let payloads = Inline::new(raft.payloads().files(), |queue, package| {
                let fetch =
                    raft.payloads().fetch(queue, &package.id, package.create, package.stored.unwrap_or_default());
                tokio::runtime::Handle::current().block_on(fetch).map(Some).map_err(io::Error::other)
            });
            let payloads = payloads.deduplicating(true);
            backup::write(&header, &state, payloads, Responses { sender, percent: &percent, revision }, progress)
        });
        let end = futures::stream::once(written).filter_map(async |written| match written {
            Ok(Ok(())) => None,
            Ok(Err(error)) => Some(Err(error.downcast().map_or(Refusal::Lagging, Refusal::Payload).into())),
            Err(_) => Some(Err(Refusal::from(ProposeError::ShuttingDown).into())),
        });
        Ok(Box::pin(ReceiverStream::new(responses).map(Ok).chain(end)))
    }
}

/// Sends what a blocking thread writes. It fails only if the client is gone or has stopped reading.
struct Responses<'a> {
    sender: mpsc::Sender<v1::CreateBackupResponse>,
    percent: &'a Cell<u32>,
    revision: u64,
}

impl Write for Responses<'_> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let (percent, revision) = (self.percent.get(), self.revision);
        let response = v1::CreateBackupResponse { data: Bytes::copy_from_slice(data), percent, revision };
        let send = self.sender.send_timeout(response, Duration::from_millis(limits::BACKUP_STALL_MS));
        tokio::runtime::Handle::current()
            .block_on(send)
            .map(|()| data.len())
            .map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Rpc for v1::ConfirmBackupRequest {
    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        core.propose(Lane::Settle, Op::NoteBackup(NoteBackup {}), call).await?;
        Ok(v1::ConfirmBackupResponse { revision: core.revision() })
    }
}

impl Rpc for v1::RestorePackagesRequest {
    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let mut problems = Problems::default();
        problems.items("packages", self.packages.len(), limits::MAX_PACKAGES_PER_SUBMIT, true);
        let each = self.packages.iter().cloned().enumerate().map(|(index, restored)| {
            let (at, mut package) = (At::Below("packages", index, "package"), restored.package.unwrap_or_default());
            problems.id(at, &package.id);
            // The labels that the server added do not count against the user's limit.
            let (added, own) =
                std::mem::take(&mut package.labels).into_iter().partition(|(key, _)| key.starts_with("wharf."));
            problems.labels(at, &added);
            let mut package =
                convert::new_package(v1::NewPackage { labels: own, ..package }, at, &mut problems, String::new);
            package.labels.extend(added);
            let v1::RestoredPackage {
                checkpoint,
                sequence: seq,
                batch_revision: batch,
                conditional,
                follows_holder,
                former_batch,
                run,
                create_millis: create,
                ..
            } = restored;
            let run = (!run.is_empty()).then(|| StoredRun::decode(run)).transpose();
            let run =
                run.inspect_err(|error| problems.bad(At::Item("packages", index), "run", error)).unwrap_or_default();
            if checkpoint.len() > limits::MAX_CHECKPOINT_BYTES {
                problems.bad(
                    At::Item("packages", index),
                    "checkpoint",
                    format_args!("must be at most {} bytes", limits::MAX_CHECKPOINT_BYTES),
                );
            }
            convert::restore_inputs(&mut package, restored.inputs, at, &mut problems);
            (
                NewPackage { content_hash: restored.content_hash, ..package },
                RestoreDetails { checkpoint, seq, batch, conditional, follows_holder, former_batch, run, create },
            )
        });
        let (mut packages, details): (Vec<_>, Vec<_>) = each.unzip();
        problems.check()?;
        core.check_forward_listeners(&mut packages).await;
        let names: Vec<_> = packages.iter().map(|new| (new.queue.clone(), new.id.clone())).collect();
        let op = Op::Restore(Restore { packages, details });
        core.ready_to_submit(&op, call).await?;
        let (Reply::Restored(each), revision) = core.propose(Lane::Submit, op, call).await? else {
            return Err(Refusal::Internal("unexpected state machine reply to a restore"));
        };
        let skipped = each.iter().map(|result| result.as_ref().ok()?.as_ref().map(ToString::to_string));
        let skip_reasons = skipped.map(Option::unwrap_or_default).collect();
        let results = names.into_iter().zip(each).enumerate().map(|(index, ((queue, id), result))| v1::SubmitResult {
            state: 0,
            queue,
            id,
            duplicate: result.as_ref().is_ok_and(Option::is_some),
            error: result.err().map(|reject| errors::message(reindex(reject, index).into())),
        });
        Ok(v1::RestorePackagesResponse { results: bounded(results.collect()), skip_reasons, revision: revision.0 })
    }
}

/// A queue's settings in a backup, and its packages for `RestorePackages`. None: there is no such queue.
pub fn to_restore<'a>(
    state: &'a Machine,
    payloads: &PayloadFiles,
    queue: &'a str,
    dead: bool,
) -> Option<(v1::QueueSettings, impl Iterator<Item = io::Result<v1::RestoredPackage>> + use<'a>)> {
    let mut reader = payloads.reader();
    let own = state
        .plan_restore(queue, dead)
        .ok()?
        .filter(|found| !found.is_superseded && !found.has_successor && !found.details.conditional);
    let packages = own.map(move |found| restored_package(found, &mut reader));
    Some((convert::settings(&state.queue(queue).ok()?.settings), packages))
}

/// A package of a backup as `RestorePackages` takes it, with its payload loaded.
pub fn restored_package(found: Restorable<'_>, payloads: &mut Reader) -> io::Result<v1::RestoredPackage> {
    let Restorable { mut package, stored, details, .. } = found;
    if let Some(stored) = stored {
        package.payload = Bytes::copy_from_slice(payloads.read(stored)?);
    }
    let RestoreDetails {
        checkpoint,
        seq: sequence,
        batch: batch_revision,
        conditional,
        follows_holder,
        former_batch,
        run,
        create,
    } = details;
    Ok(v1::RestoredPackage {
        content_hash: package.content_hash,
        inputs: convert::restored_inputs(&package),
        package: Some(convert::public_package(package)),
        checkpoint,
        sequence,
        batch_revision,
        conditional,
        follows_holder,
        former_batch,
        run: run.map(|run| run.encode_to_vec()).unwrap_or_default().into(),
        create_millis: create,
    })
}
