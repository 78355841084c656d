//! A start: one thread reads through the log, another restores the newest snapshot, and then this task applies the committed entries
//! while the first still reads (`docs/adr/0032`).
//!
//! Invariants: entries are applied without a gap, from the snapshot that was whole on; Raft applies those that did not come so. Nobody
//! sees the state unless the whole log has checked and is durable, and reaches back to that snapshot.

use std::ops::ControlFlow;
use std::sync::Arc;

use tokio::sync::mpsc;
use wharf_base::types::limits;
use wharf_storage::Entry;
use wharf_storage::home::{Claim, Home};
use wharf_storage::payloads::PayloadFiles;
use wharf_storage::snapshots::{Snapshot as Kept, Snapshots};
use wharf_storage::wal::Replay;

use super::machine_adapter::{Applier, State};
use crate::raft::fatal::Fatal;
use crate::raft::store::log_store::to_openraft;
use crate::raft::store::snapshots::{self, Blocking};

const PIECES_AHEAD: usize = limits::REPLAY_AHEAD_BYTES / limits::MAX_APPEND_BYTES as usize;

/// What a node goes on from.
pub struct Recovered {
    pub home: Home,
    pub applier: Applier,
    /// The one that the state was made of.
    pub snapshot: Option<Kept>,
}

/// Slow for a large state or a long log.
pub async fn recover(claim: Claim, state: &Arc<State>) -> Result<Recovered, Fatal> {
    let (blocking, files) = (state.blocking, claim.snapshots.clone());
    let payloads = claim.payloads.clone();
    let (found, pieces) = mpsc::channel(PIECES_AHEAD);
    let newest = files.latest().and_then(|kept| kept.meta.last);
    let replay = Replay::after(newest.map(|id| id.index), move |piece| {
        let is_taken = match blocking {
            Blocking::Threads => found.blocking_send(piece).is_ok(),
            // Nobody makes room meanwhile.
            Blocking::Inline => found.try_send(piece).is_ok(),
        };
        if is_taken { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    });
    let (home, made) =
        tokio::join!(biased; blocking.run(move || claim.recover(replay)), make(files, payloads, pieces, state));
    let home = home.and_then(|home| Ok(home?)).map_err(|error| Fatal::Log(error.to_string()))?;
    let (applier, snapshot) = made?;
    home.check_covers(snapshot.as_ref().and_then(|kept| kept.meta.last)).map_err(unusable)?;
    // What a crash left may take the room for the next snapshot. Not before now: a start that is refused changes nothing.
    let files = home.snapshots.clone();
    blocking.run(move || files.remove_unused_parts()).await.map_err(unusable)?;
    Ok(Recovered { home, applier, snapshot })
}

/// The state, of the newest snapshot that is whole and the entries that follow it.
async fn make(
    files: Snapshots,
    payloads: PayloadFiles,
    mut pieces: mpsc::Receiver<Vec<Entry>>,
    state: &Arc<State>,
) -> Result<(Applier, Option<Kept>), Fatal> {
    let knows = state.machine_version;
    let restore = move || files.read_latest(|body| snapshots::restore(body, knows, &payloads));
    let (found, errors) = state.blocking.run(restore).await.map_err(unusable)?;
    for error in errors {
        tracing::error!(%error, "a snapshot is corrupt; using the previous one");
    }
    let mut applier = Applier::new(Arc::clone(state));
    let resume = |(kept, restored): (Kept, Result<_, _>)| {
        let (machine, pins) = restored.map_err(unusable)?;
        applier.resume(&kept, machine).map(|()| kept.pinning(pins)).map_err(unusable)
    };
    let snapshot = found.map(resume).transpose()?;
    while let Some(piece) = pieces.recv().await {
        for entry in piece {
            if entry.id.index != applier.next_index() {
                return Ok((applier, snapshot));
            }
            state.cache.admit().await;
            applier.apply(to_openraft(entry).map_err(|error| Fatal::Log(error.to_string()))?)?;
        }
        // Signals, and who asks whether the node lives.
        tokio::task::yield_now().await;
    }
    Ok((applier, snapshot))
}

fn unusable(error: impl ToString) -> Fatal {
    Fatal::Snapshot(error.to_string())
}

#[cfg(test)]
mod tests;
