//! Removes the payload files that are no longer needed, and reports damaged ones.
//!
//! Invariant: while a payload is missing, the files that were unreferenced at startup are kept, because one may have its last copy.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use wharf_base::types::limits;
use wharf_storage::Log;

use crate::raft::apply::State;
use crate::raft::common::Alarms;
use crate::raft::replication::{DiskSpace, Receiver};
use crate::raft::store::SnapshotStore;

const TICK: Duration = Duration::from_secs(1);
/// PAYLOAD_DAMAGED stays raised this long after a repair, so that monitoring sees it.
const ALARM_HOLD: Duration = Duration::from_millis(limits::EVENT_ALARM_MS);

/// Holds everything that refers to payload files, so that none looks unused while the node shuts down.
pub struct Reclaimer {
    pub state: Arc<State>,
    pub snapshots: Arc<SnapshotStore>,
    pub receiver: Arc<Receiver>,
    pub log: Arc<dyn Log>,
    pub space: Arc<DiskSpace>,
    pub alarms: Arc<Alarms>,
    /// A seed refers to the payload files.
    pub keeps_files: bool,
}

impl Reclaimer {
    /// The task. It starts after recovery, and runs until the data directory is closed.
    pub async fn run(self) {
        let this = Arc::new(self);
        let (files, node) = (this.snapshots.payloads(), this.state.node);
        let (mut damages, mut alarm_until) = (0, Instant::now());
        while !files.is_closed() {
            let reclaimer = Arc::clone(&this);
            if let Ok(Err(error)) = this.state.blocking.run(move || reclaimer.reclaim()).await
                && !files.is_closed()
            {
                tracing::warn!(%error, "cannot remove an unused payload file");
            }
            if files.damages() > damages {
                (damages, alarm_until) = (files.damages(), Instant::now() + ALARM_HOLD);
            }
            let message = match files.list().iter().any(|file| file.is_damaged() && file.live() > 0) {
                true => Some(format!("node {node} has damaged payloads, and is fetching them from the other members")),
                false if Instant::now() >= alarm_until => None,
                false => Some(format!("node {node} found damaged payload files; no payload is missing now")),
            };
            this.alarms.set("PAYLOAD_DAMAGED", message);
            sleep(TICK).await;
        }
    }

    fn reclaim(&self) -> io::Result<()> {
        let (snapshots, files) = (&self.snapshots, self.snapshots.payloads());
        // After `cluster recover`, the directory with the node's old files has links to them all.
        let may_remove = if self.keeps_files { snapshots.current().is_some() } else { !files.has_damage() };
        if may_remove {
            snapshots.keep_for_fallback(files.unprotect());
        }
        snapshots.expire_fallback(self.log.ends().purged.map(|id| id.index));
        if self.space.is_short() && !files.is_closed() {
            snapshots.remove_fallback();
        }
        self.receiver.remove_obsolete_journal()?;
        files.remove_unused()?;
        if self.space.is_exhausted() {
            let pins = snapshots.pins();
            pins.files()
                .filter(|file| file.is_drained() && file.size() > 0)
                .try_for_each(|file| files.release(file))?;
        }
        Ok(())
    }
}
