//! What a recycled segment held before never counts. The lives and crashes of the other tests go through such segments, too.

use super::*;

const SEGMENT: u64 = 4096;

fn append(log: &Wal, payload: Vec<u8>) -> u64 {
    let index = log.ends().last.map_or(0, |last| last.index + 1);
    run(log, &[Call::Append(vec![Entry { id: id(1, index), kind: Kind::Normal, payload: payload.into() }])]);
    index
}

fn active(log: &Wal) -> Segment {
    log.shared.lock().segments.values().next_back().expect("a log has a segment").segment.clone()
}

/// A log that has written one small entry to segment 7. Those up to 5 were full of `before`, and are freed.
fn worn(disk: &SimDisk, options: Options, before: &[u8]) -> Wal {
    let log = create(disk, options).expect("created");
    while active(&log).number < 5 {
        append(&log, before.to_vec());
    }
    run(&log, &[Call::Purge(log.ends().last.expect("entries"))]);
    while active(&log).number < 7 {
        append(&log, vec![1; 9]);
    }
    log
}

#[test]
fn only_a_log_with_a_secret_recycles() {
    for secret in [None, Some(0), Some(u64::MAX)] {
        let log = worn(&SimDisk::new(), Options { secret, ..inline(SEGMENT) }, &[7; 3_000]);
        assert_eq!(active(&log).is_recycled, secret.is_some());
    }
}

#[test]
fn what_was_freed_before_a_crash_is_recycled_after_it() {
    let disk = SimDisk::new();
    let log = worn(&disk, inline(SEGMENT), &[7; 3_000]);
    drop(log);
    disk.crash(Crash::DropUnsynced);
    let log = open(&disk, inline(SEGMENT)).expect("opened");
    while active(&log).number < 8 {
        append(&log, vec![1; 999]);
    }
    assert!(active(&log).is_recycled);
}

/// The client knows the incarnation and the segment, and how many flushes there will be: all but the secret.
#[test]
fn records_that_a_client_forged_neither_count_nor_hinder_a_start() {
    let forged = |first_flush: u64| -> Vec<u8> {
        let record = |flush| {
            let mut encoder = Encoder::new(Seed::new(7, INCARNATION), first_flush + flush);
            encoder.vote(vote(99, true));
            encoder.finish().to_vec()
        };
        // An entry's payload begins four bytes before a place where a record may.
        [0; 4].into_iter().chain((0..75).flat_map(|flush| record(3 * flush))).collect()
    };
    let start = |first_flush| {
        let disk = SimDisk::new();
        // Flushes are whole pages, with zeros behind them: these have a second one.
        let options = inline(2 * SEGMENT);
        let log = worn(&disk, options, &forged(first_flush + 150));
        let found = content(&log);
        drop(log);
        disk.crash(Crash::DropUnsynced);
        open(&disk, options).map(|log| assert_eq!(content(&log), found))
    };
    start(1).expect("opened");
    assert!(start(record::first_flush(SECRET)).is_err(), "with the secret it would work");
}

#[test]
fn damage_in_a_recycled_segment_is_told_from_its_end() {
    let disk = SimDisk::new();
    let options = inline(4 * SEGMENT);
    let log = worn(&disk, options, &[7; 3_000]);
    append(&log, vec![2; 5_000]);
    let (path, last_flush) = last_segment(&log);
    let kept = content(&log);
    append(&log, vec![3; 100]);
    drop(log);
    for place in (0..last_flush + 100).step_by(8) {
        let hurt = disk.fork();
        hurt.damage(&path, |bytes| bytes[place as usize] ^= 1);
        let found = open(&hurt, options).map(|log| content(&log));
        assert_eq!(found.ok(), (place >= last_flush).then(|| kept.clone()), "at {place}");
    }
}

/// What happened: only the segment that has no valid record was searched for later flushes.
#[test]
fn a_segment_that_was_just_begun_hides_no_damage_in_the_one_before() {
    let disk = SimDisk::new();
    let log = create(&disk, inline(SEGMENT)).expect("created");
    append(&log, vec![1; 9]);
    let (path, second) = last_segment(&log);
    append(&log, vec![2; 9]);
    append(&log, vec![3; 9]);
    drop(log);
    disk.damage(&segment::path(dir(), 2), |bytes| bytes.fill(7));
    assert_eq!(content(&open(&disk.fork(), inline(SEGMENT)).expect("opened")).entries.len(), 3);
    disk.damage(&path, |bytes| bytes[second as usize] ^= 1);
    let refused = open(&disk, inline(SEGMENT)).err().expect("refused").to_string();
    assert!(refused.contains(&format!("0000000001.wal is damaged at offset {second}")), "{refused}");
}

#[test]
fn a_last_segment_that_is_gone_is_missed() {
    let disk = SimDisk::new();
    drop(worn(&disk, inline(SEGMENT), &[7; 3_000]));
    disk.remove(&segment::path(dir(), 7)).expect("removed");
    let refused = open(&disk, inline(SEGMENT)).err().expect("refused").to_string();
    assert!(refused.contains("0000000007.wal is damaged at offset 0: the segment is missing"), "{refused}");
}
