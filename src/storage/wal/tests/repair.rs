//! Damage in an open log is found and removed, and a log that cannot be opened is salvaged.

use super::*;

const LAST: u64 = 39;

/// Several segments with votes, a truncation and entries up to [`LAST`], of which those from 25 on have term 2.
fn written() -> (SimDisk, Arc<Wal>) {
    let disk = SimDisk::new();
    let log = create(&disk, inline(1024)).expect("created");
    let append = |term, indexes: Range<u64>| indexes.map(move |index| Call::Append(vec![entry(term, index, 30)]));
    let calls = [Call::Vote(vote(1, true))].into_iter().chain(append(1, 0..60));
    let calls =
        calls.chain([Call::Vote(vote(2, true)), Call::Truncate(Some(id(1, 24)))]).chain(append(2, 25..LAST + 1));
    run(&log, &calls.collect::<Vec<_>>());
    (disk, Arc::new(log))
}

fn expected(index: u64) -> Entry {
    entry(if index < 25 { 1 } else { 2 }, index, 30)
}

/// A position inside each record's header, so that it is never padding.
fn records(disk: &SimDisk, log: &Wal) -> Vec<(PathBuf, usize)> {
    let mut found = Vec::new();
    for info in log.shared.lock().segments.values() {
        let (bytes, mut at) = (disk.content(&info.segment.path), 0);
        while at < info.used as usize {
            found.push((info.segment.path.clone(), at + found.len() % record::HEADER_BYTES));
            at += record::claimed_size(&bytes[at..]).expect("a record");
        }
    }
    found
}

/// Repairs the damage as a node would, and checks that the log then opens with its vote and its last entry.
fn assert_repairs(disk: &SimDisk, log: Arc<Wal>, what: &str) {
    log.scrub().for_each(drop);
    log.check_files().expect("checked");
    let through = log.damage().unwrap_or_else(|| panic!("{what}: not found")).purge_through;
    assert!(through <= LAST, "{what}: entry {through} would never be applied");
    log.purge(expected(through).id).expect("purged");
    log.check_files().expect("checked");
    assert!(log.damage().is_none() && log.damages() == 1, "{what}");
    drop(log);
    disk.crash(Crash::DropUnsynced);
    let log = open(disk, inline(1024)).unwrap_or_else(|error| panic!("{what}: {error}"));
    let Content { ends, vote: found, entries, .. } = content(&log);
    assert_eq!((ends.last, found), (Some(id(2, LAST)), Some(vote(2, true))), "{what}");
    assert_eq!(entries, (through + 1..=LAST).map(expected).collect::<Vec<_>>(), "{what}");
}

#[test]
fn a_purge_removes_damage_in_any_record_or_segment() {
    let (disk, log) = written();
    assert!(log.scrub().sum::<u64>() > 4_000 && log.damage().is_none());
    for (path, at) in records(&disk, &log) {
        let (disk, log) = written();
        disk.damage(&path, |bytes| bytes[at] ^= 4);
        assert_repairs(&disk, log, &format!("{} at {at}", path.display()));
    }
    for number in log.shared.lock().segments.keys() {
        let (disk, log) = written();
        disk.remove(&segment::path(dir(), *number)).expect("removed");
        assert_repairs(&disk, log, &format!("without segment {number}"));
    }
}

#[test]
fn a_truncated_unused_segment_is_replaced() {
    let (disk, log) = written();
    let next = log.shared.lock().segments.keys().max().expect("a segment") + 1;
    disk.damage(&segment::path(dir(), next), Vec::clear);
    log.check_files().expect("checked");
    assert!(log.damage().is_none() && log.damages() == 1);
    drop(log);
    disk.crash(Crash::DropUnsynced);
    assert_eq!(open(&disk, inline(1024)).expect("opened").ends().last, Some(id(2, LAST)));
}

#[test]
fn a_failed_read_marks_its_segment() {
    let (disk, log) = written();
    disk.damage(&segment::path(dir(), 1), |bytes| bytes[400..500].fill(0));
    let error = log.read(0..10, u64::MAX).and_then(Read::wait).expect_err("damaged");
    assert_eq!((error.kind(), log.damages()), (io::ErrorKind::InvalidData, 1));
}

#[test]
fn damaged_segments_that_a_snapshot_covers_do_not_prevent_a_start() {
    let first = segment::path(dir(), 1);
    let faults: [&dyn Fn(&SimDisk); 3] = [
        &|disk| disk.remove(&first).expect("removed"),
        &|disk| disk.remove(&segment::path(dir(), 2)).expect("removed"),
        &|disk| disk.damage(&first, |bytes| bytes[..300].fill(0)),
    ];
    for fault in faults {
        let (disk, _) = written();
        fault(&disk);
        let open_with = |covered| {
            Wal::open_with(Arc::new(disk.clone()), dir(), INCARNATION, inline(1024), Replay::covered(covered))
        };
        assert!(open_with(Some(3)).is_err());
        let log = open_with(Some(LAST - 1)).expect("the snapshot covers it");
        assert!(log.skipped().is_some_and(|(index, _)| index < LAST));
        log.purge(id(2, LAST - 1)).expect("purged");
        drop(log);
        assert_eq!(content(&open(&disk, inline(1024)).expect("the damage is gone")).entries, [expected(LAST)]);
    }
}

#[test]
fn a_salvage_keeps_the_entries_before_the_first_gap() {
    let (intact, log) = written();
    let snapshot = Some(id(1, 4));
    for (path, at) in records(&intact, &log) {
        let disk = intact.fork();
        disk.damage(&path, |bytes| bytes[at] ^= 4);
        let salvage = Salvage::scan(&disk, dir(), INCARNATION, snapshot).expect("scanned");
        let kept: Vec<_> = (5..).map_while(|index| salvage.read(index).expect("readable")).collect();
        let what = format!("{} at {at}", path.display());
        assert_eq!(kept, (5..5 + kept.len() as u64).map(expected).collect::<Vec<_>>(), "{what}");
        // No entry before the damage is lost, and a loss is reported unless it is only the last entry.
        let next = 5 + kept.len() as u64;
        let lost = log
            .shared
            .lock()
            .index
            .plan(next..next + 1, 0)
            .locations
            .pop()
            .map(|(_, location)| segment::path(dir(), location.segment));
        assert!(lost.is_none_or(|lost| lost >= path), "{what}");
        assert!(salvage.last_seen >= Some(id(2, LAST - 1)), "{what}");
    }
}
