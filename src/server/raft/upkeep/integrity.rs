//! Detects deleted files, and raises STORAGE_DAMAGED for the log, the snapshots and the identity.
//!
//! `scrub` finds corrupt bytes. `maintenance` repairs both kinds of damage with a snapshot.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use wharf_base::types::{NodeId, limits};

use crate::raft::common::{Alarms, Blocking};
use crate::raft::store::{DataDir, SnapshotStore};

const CHECK_EVERY: Duration = Duration::from_secs(1);
/// The alarm stays raised this long after a repair, so that monitoring sees it.
const ALARM_HOLD: Duration = Duration::from_millis(limits::EVENT_ALARM_MS);

pub struct Integrity {
    pub node: NodeId,
    pub disk: Arc<DataDir>,
    pub snapshots: Arc<SnapshotStore>,
    pub alarms: Arc<Alarms>,
    pub blocking: Blocking,
}

impl Integrity {
    /// The task. It runs until the data directory is closed.
    pub async fn run(self) {
        let (node, mut damages, mut alarm_until) = (self.node, 0, Instant::now());
        loop {
            let disk = Arc::clone(&self.disk);
            let checked = self.blocking.run(move || disk.check_files()).await.and_then(|checked| checked);
            if self.disk.is_closed() {
                return;
            }
            let problem = match (&checked, self.disk.wal().damage()) {
                (Err(error), _) => Some(format!("its files cannot be checked: {error}")),
                (_, Some(damage)) => Some(damage.description),
                _ => self.snapshots.is_damaged().then(|| "a snapshot is damaged or missing".to_owned()),
            };
            let found = self.disk.wal().damages() + self.snapshots.repairs();
            if std::mem::replace(&mut damages, found) < found || checked.is_ok_and(|rewrote| rewrote) {
                alarm_until = Instant::now() + ALARM_HOLD;
            }
            let message = match problem {
                Some(problem) => {
                    Some(format!("node {node} may not be able to restart until it has repaired itself: {problem}"))
                }
                None if Instant::now() < alarm_until => {
                    Some(format!("node {node} found damaged or missing files, and has replaced them"))
                }
                None => None,
            };
            self.alarms.set("STORAGE_DAMAGED", message);
            sleep(CHECK_EVERY).await;
        }
    }
}
