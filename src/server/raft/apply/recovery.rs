//! Rebuilds the state at startup. One thread reads the log, another restores the newest snapshot, and this task applies committed
//! entries while the first is still reading (`docs/adr/0032`).
//!
//! Invariants: entries are applied without a gap, and Raft applies the rest. The state is not used, and no file is removed, until
//! the whole log has been verified and is known to reach back to the snapshot.

use std::ops::ControlFlow;
use std::sync::Arc;

use bytesize::ByteSize;
use futures::FutureExt;
use futures::executor::block_on;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use wharf_base::types::limits;
use wharf_storage::Entry;
use wharf_storage::data_dir::{LockedDir, Storage};
use wharf_storage::error::without_advice;
use wharf_storage::payloads::PayloadFiles;
use wharf_storage::snapshots::{Snapshot as SnapshotFile, Snapshots};
use wharf_storage::wal::Replay;

use super::State;
use super::applier::Applier;
use super::cache;
use crate::raft::common::{Blocking, Fatal};
use crate::raft::store::log_store::to_openraft;
use crate::raft::store::snapshots;

const BATCHES_AHEAD: usize = limits::REPLAY_AHEAD_BYTES / limits::MAX_APPEND_BYTES as usize;

/// Entries, and their share of `REPLAY_AHEAD_BYTES`.
type Batch = (Vec<Entry>, OwnedSemaphorePermit);

pub struct Recovered {
    pub home: Storage,
    pub applier: Applier,
    /// The snapshot that the state was restored from.
    pub snapshot: Option<SnapshotFile>,
    pub fallback: Fallback,
}

/// Whether corrupt snapshots were skipped.
pub struct Fallback {
    errors: Vec<String>,
    has_peers: bool,
}

impl Fallback {
    /// Call it once the log is applied. A node without peers must not give up payloads that only a corrupt snapshot locates.
    pub fn check(&self, files: &PayloadFiles) -> Result<(), Fatal> {
        if self.errors.is_empty() || self.has_peers || !files.has_damage() || files.protected_bytes() == 0 {
            return Ok(());
        }
        Err(Fatal::Snapshot(format!(
            "{}. The previous snapshot refers to payloads that have moved since, probably into {} of newer files. \
             `wharf verify` lists them, and `wharf cluster recover` continues without them",
            self.errors.join("; "),
            ByteSize(files.protected_bytes())
        )))
    }
}

/// Rebuilds the state and starts the payload evictor. This is slow for a large state or a long log. `keeps_files` is set if a
/// seed refers to the payload files.
pub async fn recover(claim: LockedDir, state: &Arc<State>, keeps_files: bool) -> Result<Recovered, Fatal> {
    let (blocking, snapshots, files) = (state.blocking, claim.snapshots.clone(), claim.payloads.clone());
    let (found, batches) = mpsc::channel(BATCHES_AHEAD);
    let ahead = Arc::new(Semaphore::new(limits::REPLAY_AHEAD_BYTES));
    let newest = snapshots.latest().and_then(|kept| kept.meta.last);
    let replay = Replay::after(newest.map(|id| id.index), move |batch| {
        // A batch can be far larger than usual, because an entry is never split.
        let bytes = batch.iter().map(Entry::cost_bytes).sum::<usize>().min(limits::REPLAY_AHEAD_BYTES);
        let reserve = Arc::clone(&ahead).acquire_many_owned(bytes as u32);
        let is_sent = match blocking {
            Blocking::Threads => block_on(reserve).is_ok_and(|bytes| found.blocking_send((batch, bytes)).is_ok()),
            // The receiver cannot run meanwhile.
            Blocking::Inline => {
                reserve.now_or_never().and_then(Result::ok).is_some_and(|bytes| found.try_send((batch, bytes)).is_ok())
            }
        };
        if is_sent { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    });
    let start_evictor = || drop(tokio::spawn(cache::evict(Arc::clone(state), files.clone())));
    let rebuild = async {
        let (mut applier, snapshot, errors) = restore(snapshots, &files, state).await?;
        files.protect();
        // The log has the payloads that were written after the snapshot, and replay writes them again. If both copies may not
        // fit, replay waits until the log is verified and the first copy is removed.
        let unreferenced =
            if errors.is_empty() && !keeps_files && !files.has_damage() { files.protected_bytes() } else { 0 };
        let needs_space =
            unreferenced > 0 && files.free_bytes().is_ok_and(|free| free < unreferenced + limits::DISK_RESERVE_BYTES);
        if !needs_space {
            start_evictor();
            apply(&mut applier, batches, state).await?;
        }
        Ok::<_, Fatal>((applier, snapshot, errors, needs_space))
    };
    let (home, rebuilt) = tokio::join!(biased; blocking.run(move || claim.recover(replay)), rebuild);
    let home = home.and_then(|home| Ok(home?)).map_err(|error| Fatal::Log(error.to_string()))?;
    let (applier, snapshot, errors, needs_space) = rebuilt?;
    let covered = snapshot.as_ref().and_then(|kept| kept.meta.last);
    home.start_from(covered).map_err(unusable)?;
    if let Some(damage) = home.log.damage() {
        tracing::error!(
            error = damage.description,
            "the log is damaged, but the snapshot covers that part. Check the disk"
        );
    }
    let (snapshots, payloads) = (home.snapshots.clone(), files.clone());
    let clean_up = move || {
        snapshots.remove_unused_parts();
        if needs_space {
            payloads.unprotect();
            // It is retried, and logged, once the node runs.
            let _ = payloads.remove_unused();
        }
    };
    blocking.run(clean_up).await.map_err(unusable)?;
    if needs_space {
        start_evictor();
    }
    let has_peers = applier.membership.nodes().count() > 1;
    Ok(Recovered { home, applier, snapshot, fallback: Fallback { errors, has_peers } })
}

/// Restores the newest intact snapshot. Also returns what is wrong with the others.
async fn restore(
    snapshots: Snapshots,
    files: &PayloadFiles,
    state: &Arc<State>,
) -> Result<(Applier, Option<SnapshotFile>, Vec<String>), Fatal> {
    let (max_version, files) = (state.machine_version, files.clone());
    let read = move || snapshots.read_latest(|body| snapshots::restore(body, max_version, &files));
    let (found, errors) = state.blocking.run(read).await.map_err(unusable)?;
    // The node may start anyway, so the advice to replace it is premature.
    let errors: Vec<_> = errors.iter().map(|error| without_advice(error)).collect();
    for error in &errors {
        tracing::error!(%error, "a snapshot is corrupt; using the previous one");
    }
    let mut applier = Applier::new(Arc::clone(state));
    let resume = |(kept, restored): (SnapshotFile, Result<_, _>)| {
        let (machine, pins) = restored.map_err(unusable)?;
        applier.resume(&kept, machine).map(|()| kept.pinning(pins)).map_err(unusable)
    };
    let snapshot = found.map(resume).transpose()?;
    Ok((applier, snapshot, errors))
}

/// Applies entries up to the first gap.
async fn apply(applier: &mut Applier, mut batches: mpsc::Receiver<Batch>, state: &State) -> Result<(), Fatal> {
    while let Some((batch, _bytes)) = batches.recv().await {
        for entry in batch {
            if entry.id.index != applier.next_index() {
                return Ok(());
            }
            state.cache.admit().await;
            applier.apply(to_openraft(entry).map_err(|error| Fatal::Log(error.to_string()))?)?;
        }
        // Lets signals and health checks be handled.
        tokio::task::yield_now().await;
    }
    Ok(())
}

fn unusable(error: impl ToString) -> Fatal {
    Fatal::Snapshot(error.to_string())
}

#[cfg(test)]
mod tests;
