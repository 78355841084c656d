//! Tests of recovery: committed entries are applied while the log is read, and only onto the state that precedes them.

use std::ops::Range;
use std::path::Path;

use bytes::Bytes;
use wharf_machine::Machine;
use wharf_storage::disk::{Disk, SimDisk};
use wharf_storage::snapshots::Meta;
use wharf_storage::wal::{Flusher, Options};
use wharf_storage::{Kind, Log, LogId};

use super::*;
use crate::raft::common::SkipEntry;

const DIR: &str = "/data";

fn claim(disk: &SimDisk) -> LockedDir {
    let options = Options { flusher: Flusher::Inline, segment_bytes: 8 << 20, ..Options::default() };
    LockedDir::take(Arc::new(disk.clone()), Path::new(DIR), 1, 7, options).unwrap()
}

fn id(index: u64) -> LogId {
    LogId { term: 1, index }
}

fn commit(disk: &SimDisk, indexes: Range<u64>, kind: Kind, payload: Bytes) {
    let home = claim(disk).recover(Replay::default()).unwrap();
    for index in indexes {
        home.log.save_committed(Some(id(index))).unwrap();
        home.log.append(vec![Entry { id: id(index), kind, payload: payload.clone() }], Box::new(drop)).unwrap();
    }
}

fn snapshot(disk: &SimDisk, index: u64) -> SnapshotFile {
    let mut file = claim(disk).snapshots.build(Meta { last: Some(id(index)), ..Meta::default() }).unwrap();
    Machine::new().freeze().write(&mut file).unwrap();
    file.finish().unwrap()
}

/// Recovers, and returns the index of the snapshot and that of the first entry that is left for Raft to apply.
async fn start(disk: &SimDisk, blocking: Blocking, skip: Option<SkipEntry>) -> Result<(Option<u64>, u64), Fatal> {
    let (state, _) = State::new(1, 1, Arc::default(), blocking, skip, mpsc::channel(1).0);
    let Recovered { applier, snapshot, .. } = recover(claim(disk), &state, false).await?;
    Ok((snapshot.and_then(|kept| kept.meta.last).map(|id| id.index), applier.next_index()))
}

#[tokio::test]
async fn recovery_applies_beyond_the_read_ahead_unless_it_runs_inline() {
    let (disk, count) = (SimDisk::new(), BATCHES_AHEAD as u64 + 3);
    commit(&disk, 0..count, Kind::Blank, vec![0; limits::MAX_APPEND_BYTES as usize].into());
    assert_eq!(start(&disk, Blocking::Threads, None).await, Ok((None, count)));
    // An entry costs more than its payload, so one fewer fits in the bytes.
    assert_eq!(start(&disk, Blocking::Inline, None).await, Ok((None, BATCHES_AHEAD as u64 - 1)));
}

#[tokio::test]
async fn nothing_is_applied_onto_an_older_snapshot_than_was_expected() {
    let disk = SimDisk::new();
    commit(&disk, 0..9, Kind::Blank, Bytes::new());
    let [_, newest] = [2, 5].map(|index| snapshot(&disk, index));
    assert_eq!(start(&disk, Blocking::Threads, None).await, Ok((Some(5), 9)));
    disk.damage(newest.path(), |bytes| *bytes.iter_mut().nth_back(20).unwrap() ^= 1);
    assert_eq!(start(&disk, Blocking::Threads, None).await, Ok((Some(2), 3)));
}

#[tokio::test]
async fn a_broken_entry_is_reported_unless_the_log_after_it_is_damaged() {
    let (disk, payload) = (SimDisk::new(), Bytes::from(vec![0xff; limits::MAX_APPEND_BYTES as usize]));
    let skip = SkipEntry { index: 0, crc: crc32c::crc32c(&payload) };
    commit(&disk, 0..1, Kind::Normal, payload.clone());
    commit(&disk, 1..4, Kind::Blank, payload);
    let refused = start(&disk, Blocking::Threads, None).await;
    assert!(matches!(refused, Err(Fatal::Broken { index: 0, crc, .. }) if crc == skip.crc), "{refused:?}");
    assert_eq!(start(&disk, Blocking::Threads, Some(skip)).await, Ok((None, 4)));

    let log = Path::new(DIR).join("log");
    disk.damage(&log.join(&disk.list(&log).unwrap()[1]), |bytes| bytes[999] ^= 1);
    let refused = start(&disk, Blocking::Threads, None).await.unwrap_err().to_string();
    assert!(refused.contains("0000000002.wal is damaged"), "{refused}");
}

/// Otherwise they could take the space that the next snapshot needs.
#[tokio::test]
async fn unreferenced_parts_are_removed_unless_recovery_fails() {
    let (disk, dir) = (SimDisk::new(), Path::new(DIR).join("snapshots"));
    commit(&disk, 0..4, Kind::Blank, Bytes::new());
    let kept = snapshot(&disk, 2).path().to_owned();
    let home = claim(&disk).recover(Replay::default()).unwrap();
    home.log.purge(id(2)).unwrap();
    home.snapshots.write_part(|to| to.write_all(b"left")).unwrap();
    drop(home);
    let has_a_part = || disk.list(&dir).unwrap().iter().any(|name| name.ends_with(".part"));

    disk.rename(&kept, &dir.join("aside")).unwrap();
    assert!(matches!(start(&disk, Blocking::Threads, None).await, Err(Fatal::Snapshot(_))));
    assert!(has_a_part());
    disk.rename(&dir.join("aside"), &kept).unwrap();
    assert_eq!(start(&disk, Blocking::Threads, None).await, Ok((Some(2), 4)));
    assert!(!has_a_part());
}
