//! Format compatibility tests: files from the first release must still open, and this release must write the same bytes.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use super::disk::{Disk, SimDisk};
use super::snapshots::{Meta, Snapshots};
use super::wal::{Flusher, Options, Wal};
use super::*;

/// A segment from before the state record included the file's size.
const FIRST_SEGMENT: &[u8] = include_bytes!("../../tests/fixtures/storage/log-format-1.wal");
const SEGMENT: &[u8] = include_bytes!("../../tests/fixtures/storage/log-format-1-sized.wal");
const SNAPSHOT: &[u8] = include_bytes!("../../tests/fixtures/storage/snapshot-format-1.snap");
const SNAPSHOT_WITH_PART: &[u8] = include_bytes!("../../tests/fixtures/storage/snapshot-format-2.snap");
const PART: &[u8] = include_bytes!("../../tests/fixtures/storage/snapshot-format-2.part");
const IDENTITY: &[u8] = include_bytes!("../../tests/fixtures/storage/identity-1");
const INCARNATION: u64 = 0x0123_4567_89ab_cdef;

fn write_file(disk: &SimDisk, path: &str, bytes: &[u8]) {
    let file = disk.create(Path::new(path)).expect("created");
    file.write_at(bytes, 0).expect("written");
}

fn id(term: u64, index: u64) -> LogId {
    LogId { term, index }
}

fn entry(id: LogId, kind: Kind, payload: &'static [u8]) -> Entry {
    Entry { id, kind, payload: Bytes::from_static(payload) }
}

fn options() -> Options {
    Options {
        flusher: Flusher::Inline,
        segment_bytes: 4096,
        first_segment_bytes: 1024,
        cache_bytes: 4096,
        secret: None,
    }
}

/// Writes every type of record that a running node writes.
fn write_records(log: &Wal) {
    let done = || Box::new(|_| {});
    log.save_vote(Vote { term: 3, node: 2, committed: true }, done()).expect("saved");
    let entries = vec![
        entry(id(1, 0), Kind::Membership, b"members"),
        entry(id(3, 1), Kind::Blank, b""),
        entry(id(3, 2), Kind::Normal, b"a batch"),
        entry(id(3, 3), Kind::Normal, b"cut off"),
    ];
    log.append(entries, done()).expect("appended");
    log.save_committed(Some(id(3, 1))).expect("saved");
    log.truncate_after(Some(id(3, 2))).expect("cut");
    log.purge(id(1, 0)).expect("purged");
}

fn meta() -> Meta {
    Meta { last: Some(id(3, 2)), membership_at: Some(id(1, 0)), membership: Bytes::from_static(b"members") }
}

#[test]
fn old_log_segments_open() {
    assert_log_opens(FIRST_SEGMENT);
    assert_log_opens(SEGMENT);
}

fn assert_log_opens(segment: &[u8]) {
    let disk = SimDisk::new();
    write_file(&disk, "/log/0000000001.wal", segment);
    let log = Wal::open(Arc::new(disk), Path::new("/log"), INCARNATION, options()).expect("opened");
    assert_eq!(log.vote(), Some(Vote { term: 3, node: 2, committed: true }));
    assert_eq!(log.committed(), Some(id(3, 1)));
    assert_eq!(log.ends(), log::Ends { purged: Some(id(1, 0)), last: Some(id(3, 2)) });
    let entries = log.read(0..9, u64::MAX).and_then(log::Read::wait).expect("readable");
    assert_eq!(entries, [entry(id(3, 1), Kind::Blank, b""), entry(id(3, 2), Kind::Normal, b"a batch")]);
}

#[test]
fn old_snapshots_open() {
    assert_snapshot_opens(SNAPSHOT);
    assert_snapshot_opens(SNAPSHOT_WITH_PART);
}

fn assert_snapshot_opens(snapshot: &[u8]) {
    let disk = SimDisk::new();
    write_file(&disk, "/snapshots/00000000000000000002-00000000000000000003.snap", snapshot);
    write_file(&disk, "/snapshots/0000000001.part", PART);
    let (snapshot, damaged) = Snapshots::open(Arc::new(disk), Path::new("/snapshots")).expect("opened").latest_valid();
    assert!(damaged.is_empty(), "{damaged:?}");
    let snapshot = snapshot.expect("one");
    let mut state = Vec::new();
    std::io::copy(&mut snapshot.body(), &mut state).expect("intact");
    assert_eq!((snapshot.meta, state), (meta(), b"the state".to_vec()));
}

#[test]
fn an_old_identity_opens() {
    let disk = SimDisk::new();
    write_file(&disk, "/data/identity", IDENTITY);
    let found = Identity::read(&disk, Path::new("/data")).expect("readable");
    let cluster = Some(ClusterId(*b"0123456789abcdef"));
    assert_eq!(found, Some(Identity { node: 2, incarnation: INCARNATION, cluster }));
}

/// A change of format needs a new format number and a new fixture.
#[test]
fn the_formats_are_unchanged() {
    let disk = SimDisk::new();
    Wal::create(&disk, Path::new("/log"), INCARNATION, &options()).expect("created");
    write_records(&Wal::open(Arc::new(disk.clone()), Path::new("/log"), INCARNATION, options()).expect("opened"));
    let snapshots = Snapshots::open(Arc::new(disk.clone()), Path::new("/snapshots")).expect("opened");
    let mut builder = snapshots.build(meta()).expect("begun");
    std::io::Write::write_all(&mut builder, b"the state").expect("written");
    let snapshot = builder.finish().expect("durable");
    let cluster = Some(ClusterId(*b"0123456789abcdef"));
    Identity { node: 2, incarnation: INCARNATION, cluster }.write(&disk, Path::new("/data")).expect("written");
    assert_eq!(disk.content(Path::new("/log/0000000001.wal")), SEGMENT);
    assert_eq!(disk.content(snapshot.path()), SNAPSHOT);
    assert_eq!(disk.content(Path::new("/data/identity")), IDENTITY);

    let part = snapshots.write_part(|to| to.write_all(b"the ")).expect("written");
    let mut builder = snapshots.build_of(meta(), vec![part]).expect("begun");
    builder.put_part().and_then(|()| std::io::Write::write_all(&mut builder, b"state")).expect("written");
    assert_eq!(disk.content(builder.finish().expect("durable").path()), SNAPSHOT_WITH_PART);
    assert_eq!(disk.content(Path::new("/snapshots/0000000001.part")), PART);
}
