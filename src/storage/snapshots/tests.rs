//! Tests that a snapshot is either intact or rejected, under crashes, I/O errors and corruption.

use super::*;
use crate::disk::{Crash, Fault, RealDisk, SimDisk};

fn dir() -> &'static Path {
    Path::new("/snapshots")
}

fn meta(index: u64) -> Meta {
    let membership_at = Some(LogId { term: 1, index: 1 });
    Meta { last: Some(LogId { term: 2, index }), membership_at, membership: Bytes::from_static(b"members") }
}

fn open(disk: &SimDisk) -> Snapshots {
    Snapshots::open(Arc::new(disk.clone()), dir()).expect("opened")
}

fn state(len: usize) -> Vec<u8> {
    (0..len).map(|i| (i * 7 + i / 251) as u8).collect()
}

fn build(snapshots: &Snapshots, index: u64, len: usize) -> io::Result<Snapshot> {
    let mut builder = snapshots.build(meta(index))?;
    builder.write_all(&state(len))?;
    builder.finish()
}

fn body(snapshot: &Snapshot) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    snapshot.body().read_to_end(&mut bytes).map(|_| bytes)
}

#[test]
fn finished_snapshots_survive_a_crash_and_the_newest_two_are_kept() {
    let disk = SimDisk::new();
    let snapshots = open(&disk);
    for (index, len) in [(5, 0), (9, 100), (12, limits::SNAPSHOT_FRAME_BYTES), (20, 1_000_000)] {
        build(&snapshots, index, len).expect("built");
        assert_eq!(body(&snapshots.latest().expect("one")).expect("intact"), state(len));
    }
    let unfinished = snapshots.build(meta(30)).expect("begun");
    disk.crash(Crash::KeepUnsynced);
    drop(unfinished);
    let snapshots = open(&disk);
    let latest = snapshots.latest().expect("one");
    assert_eq!(latest.meta, meta(20));
    assert_eq!(body(&latest).expect("intact"), state(1_000_000));
    assert_eq!(disk.list(dir()).expect("listed").len(), limits::SNAPSHOTS_KEPT);
}

/// Whole pages are written with direct I/O, and the tail through the page cache.
#[test]
fn frames_can_end_anywhere_in_a_page_on_a_real_disk() {
    let temp = tempfile::tempdir().expect("a temporary directory");
    let snapshots = Snapshots::open(Arc::new(RealDisk), &temp.path().join("snapshots")).expect("opened");
    let first_frame_ends_a_page = PAGE_BYTES - encode_header(&Meta::default(), &[]).len() - FRAME_HEAD_BYTES;
    for members in (first_frame_ends_a_page - 9..first_frame_ends_a_page + 2).chain([0, 3 * PAGE_BYTES]) {
        let meta = Meta { membership: vec![1; members].into(), ..meta(members as u64 + 1) };
        let state = state(2 * limits::SNAPSHOT_FRAME_BYTES + members % 2);
        let mut builder = snapshots.build(meta.clone()).expect("begun");
        builder.write_all(&state).expect("written");
        let snapshot = builder.finish().expect("durable");
        assert!(snapshot.meta == meta && body(&snapshot).expect("intact") == state, "{members}");
    }
}

#[test]
fn a_snapshot_can_be_copied_to_another_disk() {
    let (leader, follower) = (SimDisk::new(), SimDisk::new());
    let sent = build(&open(&leader), 7, 600_000).expect("built");
    assert_eq!(sent.state_bytes, 600_000);
    let snapshots = open(&follower);
    let mut builder = snapshots.build(sent.meta.clone()).expect("begun");
    io::copy(&mut sent.body().take(1000), &mut builder).expect("copied");
    drop(builder);
    assert!(follower.list(dir()).expect("listed").is_empty(), "an unfinished snapshot leaves no file");
    let mut builder = snapshots.build(sent.meta.clone()).expect("begun");
    io::copy(&mut sent.body(), &mut builder).expect("copied");
    let installed = builder.finish().expect("durable");
    assert_eq!((installed.meta.clone(), body(&installed).expect("intact")), (meta(7), state(600_000)));
}

/// A full disk must be detected while the snapshot can still be refused.
#[test]
fn a_full_disk_is_reported_before_the_snapshot_is_published() {
    let disk = SimDisk::new();
    let snapshots = open(&disk);
    let begun = || {
        let mut builder = snapshots.receive(meta(1), 300).expect("enough space");
        builder.write_all(&state(300)).expect("less than a frame");
        builder
    };
    let builder = begun();
    disk.fill();
    let refused = |error: Option<io::Error>| error.map(|error| error.kind()) == Some(io::ErrorKind::StorageFull);
    assert!(refused(builder.complete().err()));
    assert!(refused(snapshots.receive(meta(1), 300).err()), "at once");
    disk.set_capacity(None);
    let complete = begun().complete().expect("enough space");
    disk.fill();
    complete.keep().expect("publishing needs no space");
    assert_eq!(body(&snapshots.latest().expect("one")).expect("intact"), state(300));
}

#[test]
fn any_flipped_bit_or_truncation_is_detected() {
    let disk = SimDisk::new();
    let path = build(&open(&disk), 7, 300).expect("built").path().to_path_buf();
    let size = disk.content(&path).len();
    let read = |disk: &SimDisk| -> io::Result<()> {
        let (valid, errors) = Snapshots::open(Arc::new(disk.clone()), dir())?.latest_valid();
        assert_eq!(valid.is_none(), !errors.is_empty());
        valid.map(drop).ok_or(io::ErrorKind::InvalidData.into())
    };
    read(&disk).expect("intact");
    for bit in 0..size * 8 {
        let damaged = disk.fork();
        damaged.damage(&path, |bytes| bytes[bit / 8] ^= 1 << (bit % 8));
        assert!(read(&damaged).is_err(), "bit {bit}");
    }
    for cut in 0..size {
        let damaged = disk.fork();
        damaged.damage(&path, |bytes| bytes.truncate(cut));
        assert!(read(&damaged).is_err(), "cut at {cut}");
    }
    let mut longer = disk.content(&path);
    longer.push(0);
    disk.damage(&path, |bytes| *bytes = longer);
    assert!(read(&disk).is_err());
}

#[test]
fn a_failure_at_any_operation_leaves_what_was_finished() {
    // Returns the last snapshot that was reported as durable. The log may have been purged up to it.
    let run = |disk: &SimDisk| -> u64 {
        let Ok(snapshots) = Snapshots::open(Arc::new(disk.clone()), dir()) else { return 0 };
        let built = [1, 2, 3, 4].into_iter().take_while(|index| build(&snapshots, *index, 3000).is_ok());
        built.last().unwrap_or_default()
    };
    let begun = || {
        let disk = SimDisk::new();
        build(&open(&disk), 0, 10).expect("built");
        disk
    };
    let disk = begun();
    let before = disk.operations();
    assert_eq!(run(&disk), 4, "nothing fails");
    for operation in 0..disk.operations() - before {
        for (fault, crash) in [
            (Fault::Error, Crash::KeepUnsynced),
            (Fault::Halt, Crash::DropUnsynced),
            (Fault::Halt, Crash::Tear(operation)),
        ] {
            let disk = begun();
            disk.fail(operation, fault);
            let finished = run(&disk);
            disk.crash(crash);
            let (latest, errors) = open(&disk).latest_valid();
            let latest = latest.and_then(|snapshot| snapshot.meta.last).map(|last| last.index);
            assert!(
                latest >= Some(finished) && errors.is_empty(),
                "operation {operation}, {fault:?}, {crash:?}: {latest:?} is left, {finished} was finished: {errors:?}"
            );
        }
    }
}

/// Frames are synced as they are written.
#[test]
fn a_failed_frame_sync_aborts_the_snapshot() {
    let disk = SimDisk::new();
    let snapshots = open(&disk);
    build(&snapshots, 1, 10).expect("built");
    // Fail the sync, which follows the creation and the frame's write.
    disk.fail(2, Fault::Error);
    assert!(build(&snapshots, 2, limits::SNAPSHOT_FRAME_BYTES).is_err());
    assert_eq!(snapshots.latest().expect("the older").meta, meta(1));
    assert_eq!(disk.list(dir()).expect("listed").len(), 1, "the failed snapshot leaves no file");
}

#[test]
fn a_damaged_snapshot_falls_back_to_the_previous_one() {
    let disk = SimDisk::new();
    let snapshots = open(&disk);
    build(&snapshots, 1, 1000).expect("built");
    let newest = build(&snapshots, 2, 1000).expect("built");
    disk.damage(newest.path(), |bytes| bytes[500] ^= 4);
    let (valid, errors) = open(&disk).latest_valid();
    assert_eq!(valid.expect("the older").meta, meta(1));
    assert!(errors[0].contains("fails its checksum"), "{errors:?}");
}

#[test]
fn read_ahead_returns_the_same_bytes_and_verifies_the_whole_file() {
    let (disk, len) = (SimDisk::new(), read_ahead::LARGE_BYTES as usize);
    let path = build(&open(&disk), 1, len).expect("built").path().to_path_buf();
    let read_upto = |limit: usize| {
        let (found, errors) = open(&disk).read_latest(|body| {
            let mut bytes = Vec::new();
            body.take(limit as u64).read_to_end(&mut bytes).map(|_| bytes)
        });
        found.map(|(_, read)| read.expect("nothing fails")).ok_or(errors)
    };
    for limit in [0, 9, len + 1] {
        assert!(read_upto(limit) == Ok(state(limit.min(len))), "{limit}");
    }
    for offset in [500, len / 2, disk.content(&path).len() - 1] {
        disk.damage(&path, |bytes| bytes[offset] ^= 4);
        for limit in [0, len + 1] {
            let errors = read_upto(limit).err().unwrap_or_default().concat();
            assert!(errors.contains("fails its checksum"), "at {offset}, with {limit} read: {errors}");
        }
        disk.damage(&path, |bytes| bytes[offset] ^= 4);
    }
}

fn part(snapshots: &Snapshots, len: usize) -> io::Result<Arc<Part>> {
    snapshots.write_part(|to| to.write_all(&state(len)))
}

/// Builds a snapshot with `between` bytes of its own before, between and after its parts.
fn build_of(snapshots: &Snapshots, index: u64, parts: &[Arc<Part>], between: usize) -> io::Result<Snapshot> {
    let mut builder = snapshots.build_of(meta(index), parts.to_vec())?;
    for _ in parts {
        builder.write_all(&state(between))?;
        builder.put_part()?;
    }
    builder.write_all(&state(between))?;
    builder.finish()
}

fn parts_in(disk: &SimDisk) -> Vec<PathBuf> {
    let names = disk.list(dir()).expect("listed").into_iter();
    names.filter(|name| name.ends_with(".part")).map(|name| dir().join(name)).collect()
}

#[test]
fn parts_are_read_at_their_positions() {
    const FRAME: usize = limits::SNAPSHOT_FRAME_BYTES;
    let temp = tempfile::tempdir().expect("a temporary directory");
    let open = || Snapshots::open(Arc::new(RealDisk), &temp.path().join("snapshots")).expect("opened");
    let (snapshots, lens) = (open(), [0, 5, 2 * FRAME + 1]);
    let parts = lens.map(|len| part(&snapshots, len).expect("written"));
    for between in [0, 3, FRAME, FRAME + 1] {
        build_of(&snapshots, between as u64, &parts, between).expect("built");
        let all = [between, lens[0], between, lens[1], between, lens[2], between].map(state).concat();
        let found = open().latest().expect("one");
        assert!(found.state_bytes == all.len() as u64 && body(&found).expect("intact") == all, "{between}");
    }
}

#[test]
fn a_part_stays_while_a_snapshot_or_a_reader_has_it() {
    let disk = SimDisk::new();
    let snapshots = open(&disk);
    let reader = build_of(&snapshots, 1, &[part(&snapshots, 100).expect("written")], 0).expect("built");
    build(&snapshots, 2, 0).expect("built");
    build(&snapshots, 3, 0).expect("built");
    assert_eq!(body(&{ reader }).expect("intact"), state(100));
    let named = part(&snapshots, 7).expect("written");
    build_of(&snapshots, 4, &[named], 0).expect("built");
    assert_eq!(parts_in(&disk).len(), 1);

    let _never_named = part(&snapshots, 9).expect("written");
    disk.crash(Crash::KeepUnsynced);
    let snapshots = open(&disk);
    let new = part(&snapshots, 11).expect("written");
    assert_eq!(parts_in(&disk).len(), 3, "part numbers are not reused");
    build_of(&snapshots, 5, &[new], 0).expect("built");
    assert_eq!(parts_in(&disk).len(), 2);
    let on_disk: usize =
        disk.list(dir()).expect("listed").iter().map(|name| disk.content(&dir().join(name)).len()).sum();
    assert!((on_disk / 2..on_disk).contains(&(snapshots.disk_bytes() as usize)));
}

#[test]
fn a_corrupt_missing_or_swapped_part_is_detected() {
    let disk = SimDisk::new();
    let snapshots = open(&disk);
    let other = snapshots.write_part(|to| to.write_all(&[1; 20])).expect("written");
    let path = build_of(&snapshots, 1, &[part(&snapshots, 20).expect("written"), other], 9).expect("built").path;
    let refusal = |damaged: &dyn Fn(&SimDisk)| {
        let disk = disk.fork();
        damaged(&disk);
        Snapshots::open(Arc::new(disk), dir())
            .map_or_else(|error| error.to_string(), |found| found.latest_valid().1.concat())
    };
    assert_eq!(refusal(&|_| ()), "");
    let parts = parts_in(&disk);
    for file in [&path, &parts[0]] {
        for bit in 0..disk.content(file).len() * 8 {
            let message = refusal(&|disk| disk.damage(file, |bytes| bytes[bit / 8] ^= 1 << (bit % 8)));
            assert!(message.contains(&*file.to_string_lossy()), "bit {bit}: {message}");
        }
    }
    assert!(refusal(&|disk| disk.remove(&parts[0]).expect("removed")).contains("0000000001.part"));
    let second = disk.content(&parts[1]);
    let swapped = refusal(&|disk| disk.damage(&parts[0], |bytes| bytes.clone_from(&second)));
    assert!(swapped.contains("this part does not match the snapshot's header"), "{swapped}");
}

#[test]
fn a_failure_at_any_operation_leaves_the_parts_of_what_was_finished() {
    // Each snapshot has a new part, and the one that was new in the snapshot before.
    let run = |disk: &SimDisk| -> u64 {
        let Ok(snapshots) = Snapshots::open(Arc::new(disk.clone()), dir()) else { return 0 };
        let mut parts = Vec::new();
        let mut next = |index| {
            parts.drain(..parts.len().saturating_sub(1));
            parts.push(part(&snapshots, 700 * index as usize)?);
            build_of(&snapshots, index, &parts, 9)
        };
        let finished = (1..=5).take_while(|index| next(*index).is_ok()).last().unwrap_or_default();
        // This must keep the parts of a snapshot whose directory sync failed, because its own sync makes that name durable.
        drop(parts);
        snapshots.remove_unused_parts();
        finished
    };
    let disk = SimDisk::new();
    assert_eq!((run(&disk), parts_in(&disk).len()), (5, 3), "nothing fails");
    for operation in 0..disk.operations() {
        for fault in [Fault::Error, Fault::Halt] {
            for crash in [Crash::KeepUnsynced, Crash::DropUnsynced, Crash::Tear(operation)] {
                let disk = SimDisk::new();
                disk.fail(operation, fault);
                let finished = run(&disk);
                disk.crash(crash);
                let stored = open(&disk).inner.stored.lock().clone();
                let latest = stored.last().and_then(|snapshot| snapshot.meta.last).map_or(0, |last| last.index);
                let are_intact = stored.iter().all(|snapshot| body(snapshot).is_ok());
                assert!(latest >= finished && are_intact, "operation {operation}, {fault:?}, {crash:?}");
            }
        }
    }
}
