//! Removes payload files that nothing refers to, and rewrites those that are mostly garbage or damaged.
//!
//! Invariants: a file is emptied by copying its payloads and pointing the state at the copies. It stays on disk until a snapshot
//! without it is durable (see `maintenance`).

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use wharf_base::types::stored::PayloadFile;
use wharf_machine::payloads::Scan;
use wharf_machine::view::PackageBody;
use wharf_storage::space::Room;

use super::Payloads;
use super::cache::Mover;
use crate::raft::alarms::Alarms;
use crate::raft::store::data_dir::DataDir;

const TICK: Duration = Duration::from_secs(1);
/// The pause after a round. It doubles while rounds fail to empty their files.
const PAUSE: Duration = Duration::from_secs(2);
const MAX_PAUSE: Duration = Duration::from_secs(64);
/// PAYLOAD_DAMAGED stays raised this long after a repair, so that monitoring sees it.
const ALARM_HOLD: Duration = Duration::from_secs(300);
/// Garbage of this many files is tolerated on top of the live bytes, unless the disk is nearly full.
const SLACK_FILES: u64 = 2;
/// A round copies at most this many files' worth of live bytes.
const ROUND_FILES: u64 = 16;

/// The task. It starts after recovery, and runs until the data directory is closed.
pub async fn run(payloads: Arc<Payloads>, disk: Arc<DataDir>, alarms: Arc<Alarms>) {
    let (files, blocking) = (&payloads.files, payloads.state.blocking);
    let mover = Mover::new(Arc::clone(&payloads.state), files);
    let (mut next_round, mut pause) = (Instant::now(), PAUSE);
    let (mut damages, mut alarm_until) = (0, Instant::now());
    while !files.is_closed() {
        mover.release_if_obsolete();
        if files.has_unused() {
            let files = files.clone();
            if let Ok(Err(error)) = blocking.run(move || files.remove_unused()).await {
                tracing::warn!(%error, "cannot remove an unused payload file");
            }
        }
        let damaged = files.list().iter().filter(|file| file.is_damaged() && file.live() > 0).count();
        if files.damages() > damages {
            (damages, alarm_until, next_round) = (files.damages(), Instant::now() + ALARM_HOLD, Instant::now());
        }
        let node = payloads.peers.node;
        let message = match damaged {
            0 if Instant::now() >= alarm_until => None,
            0 => Some(format!("node {node} found damaged payload files; no payload is missing now")),
            _ => Some(format!("node {node} has damaged payloads, and is fetching them from the other members")),
        };
        alarms.set("PAYLOAD_DAMAGED", message);
        if Instant::now() >= next_round {
            let is_tight = payloads.peers.room() != Room::Ok;
            let victims = choose(files.list(), files.file_bytes(), || disk.status().free_bytes, is_tight);
            if !victims.is_empty() {
                if let Err(error) = rewrite(&payloads, &mover, &victims).await {
                    tracing::warn!(%error, "cannot compact payload files; will retry");
                }
                // A running backup or a lost payload can keep a file in use.
                let is_done = files.list().iter().all(|file| !victims.contains(&file.number) || file.live() == 0);
                pause = if is_done { PAUSE } else { MAX_PAUSE.min(2 * pause) };
                next_round = Instant::now() + pause;
            }
        }
        sleep(TICK).await;
    }
}

/// The files to empty next: damaged ones, then those with the most garbage.
fn choose(
    mut files: Vec<Arc<PayloadFile>>,
    file_bytes: u64,
    free_bytes: impl FnOnce() -> u64,
    is_tight: bool,
) -> BTreeSet<u64> {
    files.retain(|file| file.live() > 0);
    let (size, live) = files.iter().fold((0, 0), |(size, live), file| (size + file.size(), live + file.live()));
    // A queue that is being drained empties its files without help.
    let has_garbage = is_tight || size > 2 * live + SLACK_FILES * file_bytes;
    files.retain(|file| file.is_damaged() || (has_garbage && !file.is_open() && file.size() > 2 * file.live()));
    if files.is_empty() {
        return BTreeSet::new();
    }
    files.sort_by_cached_key(|file| (!file.is_damaged(), file.live() * 1_000 / file.size().max(1)));
    // The copies take space before the originals are removed.
    let mut budget = (ROUND_FILES * file_bytes).min(free_bytes() / 2);
    let mut fits = |file: &PayloadFile| {
        // Payloads that this node lacks are needed whatever they take.
        file.is_damaged() || budget.checked_sub(file.live()).map(|left| budget = left).is_some()
    };
    files.iter().filter(|file| fits(file)).map(|file| file.number).collect()
}

/// Copies the payloads in these files to a new one. Those that are unreadable stay where they are.
async fn rewrite(payloads: &Payloads, mover: &Mover, victims: &BTreeSet<u64>) -> io::Result<()> {
    let is_victim = |body: &PackageBody| body.stored().is_some_and(|stored| victims.contains(&stored.file().number));
    let mut scan = Scan::new(0..u64::MAX);
    loop {
        let found = mover.find(&mut scan, is_victim).await;
        if found.is_empty() {
            return Ok(());
        }
        let loaded = payloads.load(found.iter().map(|one| one.body.clone()).collect()).await;
        let readable = found.into_iter().zip(loaded).filter_map(|(mut one, loaded)| {
            one.body = loaded.ok()?;
            Some(one)
        });
        mover.store(readable.collect()).await?;
        tokio::task::yield_now().await;
    }
}

#[cfg(test)]
mod tests {
    use wharf_base::proto::internal::PayloadLocation;
    use wharf_base::types::stored::StoredPayload;

    use super::*;

    fn chosen(live: &[u32], free_bytes: u64, is_tight: bool, change: impl Fn(&[Arc<PayloadFile>])) -> Vec<u64> {
        let files: Vec<_> = (1..=live.len() as u64).map(|number| PayloadFile::new(number, 100)).collect();
        let hold = |(file, len): (&Arc<PayloadFile>, &u32)| {
            StoredPayload::new(file.clone(), PayloadLocation { len: *len, ..PayloadLocation::default() })
        };
        let _held: Vec<_> = files.iter().zip(live).map(hold).collect();
        change(&files);
        choose(files, 100, || free_bytes, is_tight).into_iter().collect()
    }

    #[test]
    fn only_garbage_beyond_the_live_bytes_is_compacted_unless_the_disk_is_nearly_full() {
        let draining = [0, 10, 100, 100];
        assert!(chosen(&draining, 10_000, false, |_| {}).is_empty());
        assert_eq!(chosen(&draining, 10_000, true, |_| {}), [2]);
        let sparse = [30, 5, 60, 20, 1];
        assert_eq!(chosen(&sparse, 10_000, false, |_| {}), [1, 2, 4, 5]);
        assert_eq!(chosen(&sparse, 20, false, |_| {}), [2, 5], "the emptiest that fit in half of the free space");
        assert_eq!(chosen(&sparse, 10_000, false, |files| files[4].set_open(true)), [1, 2, 4]);
        assert_eq!(chosen(&draining, 0, false, |files| assert!(files[2].mark_damaged())), [3]);
    }
}
