//! Tests for the log's limits on disk space, segment size, read size and memory.

use super::*;

#[test]
fn a_purge_removes_only_the_covered_segments() {
    let disk = SimDisk::new();
    let log = create(&disk, inline(512)).expect("created");
    run(&log, &(0..60).map(|index| Call::Append(vec![entry(1, index, 30)])).collect::<Vec<_>>());
    let many = segment::numbers(&disk, dir()).expect("listed").len();
    assert!(many > 6, "{many} segments");
    let all = log.bytes_after(None);
    assert!(log.bytes_after(Some(29)) < all && log.bytes_after(Some(29)) > all / 3);
    assert_eq!(log.bytes_after(Some(59)), 0);
    run(&log, &[Call::Purge(id(1, 58))]);
    let few = segment::numbers(&disk, dir()).expect("listed").len();
    assert!(few <= 3, "{few} segments are left");
    disk.crash(Crash::DropUnsynced);
    let log = open(&disk, inline(512)).expect("opened");
    assert_eq!(log.ends(), Ends { purged: Some(id(1, 58)), last: Some(id(1, 59)) });
    assert_eq!(content(&log).entries, [entry(1, 59, 30)]);
}

#[test]
fn small_flushes_write_zeros_ahead_in_every_segment() {
    const PIECE: usize = limits::SEGMENT_PIECE_BYTES;
    let disk = SimDisk::new();
    let log = create(&disk, inline(4 * PIECE as u64)).expect("created");
    let mut appends = (0..).map(|index| Call::Append(vec![entry(1, index, 6_000)]));
    for _ in 0..2 {
        let (path, _) = last_segment(&log);
        // Fill with ones, to see which bytes are never written.
        disk.damage(&path, |bytes| bytes[2 * PIECE..].fill(1));
        let mut max_ahead = 0;
        while let (active, used) = last_segment(&log)
            && active == path
        {
            if used as usize > 2 * PIECE {
                let ahead = disk.content(&path)[used as usize..].iter().take_while(|byte| **byte == 0).count();
                max_ahead = max_ahead.max(ahead);
            }
            run(&log, appends.next().as_slice());
        }
        assert!(max_ahead >= PIECE, "{max_ahead} in {}", path.display());
    }
}

#[test]
fn a_full_disk_delays_writes_and_loses_nothing() {
    let disk = SimDisk::new();
    let log = create(&disk, inline(1024)).expect("created");
    disk.set_capacity(Some(4096));
    let acked = Arc::new(AtomicU64::new(0));
    let append = |index| {
        let acked = Arc::clone(&acked);
        let done = move |result: io::Result<()>| {
            result.expect("written in the end");
            assert_eq!(acked.fetch_add(1, Ordering::SeqCst), index, "in order");
        };
        log.append(vec![entry(1, index, 100)], Box::new(done)).expect("accepted");
    };
    (0..60).for_each(append);
    assert!(log.is_full());
    assert!(acked.load(Ordering::SeqCst) < 60);
    disk.set_capacity(None);
    append(60);
    assert!(!log.is_full());
    assert_eq!(acked.load(Ordering::SeqCst), 61);
    disk.crash(Crash::DropUnsynced);
    assert_eq!(content(&open(&disk, inline(1024)).expect("opened")).entries.len(), 61);
}

#[test]
fn an_entry_larger_than_a_segment_gets_one_of_its_own() {
    let disk = SimDisk::new();
    let log = create(&disk, inline(1024)).expect("created");
    run(&log, &[Call::Append(vec![entry(1, 0, 9000), entry(1, 1, 9000), entry(1, 2, 20_000), entry(1, 3, 10)])]);
    disk.crash(Crash::DropUnsynced);
    let log = open(&disk, inline(1024)).expect("opened");
    assert_eq!(content(&log).entries[2], entry(1, 2, 20_000));
    assert_eq!(log.ends().last, Some(id(1, 3)));
}

#[test]
fn reads_are_capped_by_bytes_and_the_cache_is_bounded() {
    let disk = SimDisk::new();
    let log = create(&disk, inline(1 << 16)).expect("created");
    for index in 0..50 {
        let payload = Bytes::from(vec![7; 100]);
        run(&log, &[Call::Append(vec![Entry { id: id(1, index), kind: Kind::Normal, payload }])]);
    }
    assert!(log.shared.lock().index.cached() <= 3);
    let some = log.read(10..50, 1000).and_then(Read::wait).expect("readable");
    assert!((5..10).contains(&some.len()), "{}", some.len());
    assert_eq!(some[0].id.index, 10);
    let one = log.read(10..50, 1).and_then(Read::wait).expect("readable");
    assert_eq!(one.len(), 1, "at least one entry is returned");
    assert!(log.append(vec![entry(1, 60, 0)], Box::new(|_| {})).is_err(), "a gap is rejected");
}

const MIB: usize = 1 << 20;

/// Resumes the disk on drop, even if the test fails, because closing a log waits for its threads.
struct ResumeOnDrop(SimDisk);

impl Drop for ResumeOnDrop {
    fn drop(&mut self) {
        self.0.hang(false);
    }
}

/// A threaded log on a disk that can hang, with one segment large enough for the whole test.
fn threaded() -> (SimDisk, Wal) {
    let disk = SimDisk::new();
    let segment_bytes = limits::SEGMENT_BYTES * 2;
    let options = Options { flusher: Flusher::Thread, ..inline(segment_bytes) };
    let log = create(&disk, options).expect("created");
    (disk, log)
}

fn large(index: u64) -> Entry {
    Entry { id: id(1, index), kind: Kind::Normal, payload: vec![7; MIB].into() }
}

#[test]
fn a_full_write_queue_applies_backpressure() {
    let (disk, log) = threaded();
    let _resume = ResumeOnDrop(disk.clone());
    disk.hang(true);
    let limit = (limits::LOG_QUEUE_BYTES / MIB) as u64;
    (0..limit - 1).for_each(|index| log.append(vec![large(index)], Box::new(|_| {})).expect("accepted"));
    assert!(log.room().now_or_never().is_some());
    log.append(vec![large(limit - 1)], Box::new(|_| {})).expect("accepted");
    let mut room = log.room();
    assert!((&mut room).now_or_never().is_none(), "the queue is at its limit");
    disk.hang(false);
    futures::executor::block_on(room);
    assert!(log.shared.lock().queue_bytes < limits::LOG_QUEUE_BYTES);
}

#[test]
fn a_long_queue_takes_several_writes() {
    let (disk, log) = threaded();
    let _resume = ResumeOnDrop(disk.clone());
    disk.hang(true);
    let (done, all) = std::sync::mpsc::sync_channel(1);
    // The first entry may be flushed alone, and blocks on the disk.
    log.append(vec![entry(1, 0, 1)], Box::new(|_| {})).expect("accepted");
    let count = 3 * limits::MAX_FLUSH_BYTES / MIB;
    (1..=count as u64).for_each(|index| log.append(vec![large(index)], Box::new(|_| {})).expect("accepted"));
    log.barrier(Box::new(move |result| drop(done.send(result)))).expect("accepted");
    disk.hang(false);
    all.recv().expect("called back").expect("durable");
    // One entry fewer fits, because of the record headers.
    let fits = limits::MAX_FLUSH_BYTES / MIB - 1;
    let minimum = count.div_ceil(fits) as u64;
    let fsyncs = log.io().fsyncs;
    assert!((minimum..=minimum + 1).contains(&fsyncs), "{fsyncs} writes");
}

#[test]
fn reads_are_split_at_the_size_limit() {
    let locations = |sizes: &[u32]| {
        let mut offset = 0;
        let location = |(index, size): (usize, &u32)| {
            let location = Location { segment: 1, offset, size: *size };
            offset += size;
            (id(1, index as u64), location, None)
        };
        sizes.iter().enumerate().map(location).collect::<Vec<Wanted>>()
    };
    let piece = limits::LOG_READ_BYTES as u32;
    assert_eq!(run_length(&locations(&[piece / 2, piece / 2, 1])), 2);
    assert_eq!(run_length(&locations(&[piece / 2, piece / 2 + 1])), 1);
    assert_eq!(run_length(&locations(&[3 * piece, 1])), 1, "one that is larger is read alone");
    let mut apart = locations(&[1, 1]);
    apart[1].1.segment = 2;
    assert_eq!(run_length(&apart), 1);
}

#[test]
fn a_new_log_is_small_at_first_and_keeps_its_tail_in_memory() {
    let disk = SimDisk::new();
    let log = create(
        &disk,
        Options { flusher: Flusher::Inline, segment_bytes: 4 * limits::FIRST_SEGMENT_BYTES, ..Options::default() },
    )
    .expect("created");
    let bytes = |number| disk.content(&segment::path(dir(), number)).len() as u64;
    assert_eq!((bytes(1), bytes(2)), (limits::FIRST_SEGMENT_BYTES, 2 * limits::FIRST_SEGMENT_BYTES));
    let count = (limits::LOG_CACHE_BYTES / MIB) as u64 + 8;
    (0..count).for_each(|index| log.append(vec![large(index)], Box::new(|_| {})).expect("accepted"));
    let cached = log.shared.lock().index.cached() * MIB;
    let bounds = limits::LOG_CACHE_BYTES - 2 * MIB..=limits::LOG_CACHE_BYTES;
    assert!(bounds.contains(&cached), "{cached} bytes");
    assert_eq!(content(&log).entries.len() as u64, count);
    let grown = [1, 2, 3, 4].map(|number| bytes(number) / limits::FIRST_SEGMENT_BYTES);
    assert_eq!(grown, [1, 2, 4, 4], "each is twice the one before, up to the limit");
}

#[test]
fn applied_entries_are_evicted_unless_a_reader_missed_the_cache_recently() {
    const LEAN: usize = limits::LOG_CACHE_LEAN_BYTES;
    let log = create(&SimDisk::new(), Options { flusher: Flusher::Inline, ..Options::default() }).expect("created");
    let entries = |indexes: Range<u64>, bytes| -> Vec<_> {
        indexes.map(|index| Entry { id: id(1, index), kind: Kind::Normal, payload: vec![7; bytes].into() }).collect()
    };
    let append = |indexes, bytes| log.append(entries(indexes, bytes), Box::new(|_| {})).expect("accepted");
    let cached = || log.shared.lock().index.cached();
    append(0..12, LEAN / 3);
    log.applied_before(5);
    assert_eq!(cached(), 7, "unapplied entries stay cached");
    log.applied_before(12);
    assert_eq!(cached(), 2);

    let read = log.read(3..12, u64::MAX).and_then(Read::wait).expect("readable");
    assert!(read == entries(3..12, LEAN / 3));
    let until = 12 + limits::LOG_CACHE_FULL_FOR_ENTRIES;
    append(12..20, LEAN / 3);
    append(20..until, 1);
    log.applied_before(until - 1);
    assert_eq!(cached() as u64, until - 10);
    log.applied_before(until);
    assert_eq!(cached() as u64, until - 18);
}
