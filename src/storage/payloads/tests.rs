//! Payload files under power loss, damage and a full disk.

use super::*;
use crate::disk::{Crash, Fault, RealDisk, SimDisk};

const FILE_BYTES: u64 = 20_000;

fn open(disk: &SimDisk) -> io::Result<PayloadFiles> {
    PayloadFiles::open(Arc::new(disk.clone()), Path::new("/payloads"), FILE_BYTES)
}

fn payload(number: usize) -> Vec<u8> {
    (0..65 + number * 977 % 6_000).map(|at| (at * 31 + number) as u8).collect()
}

/// Writes batches of three until the disk fails. Returns the locations of those that were synced.
fn write(files: &PayloadFiles, batches: usize) -> Vec<PayloadLocation> {
    let (mut writer, mut synced) = (files.writer(), Vec::new());
    for first in (0..3 * batches).step_by(3) {
        let batch: io::Result<Vec<_>> = (first..first + 3).map(|number| writer.put(&payload(number))).collect();
        let Ok(batch) = batch.and_then(|batch| writer.sync().map(|()| batch)) else { break };
        synced.extend(batch.iter().map(StoredPayload::location));
    }
    synced
}

/// Whether each payload was read. One that was read is checked.
fn read(files: &PayloadFiles, locations: &[PayloadLocation]) -> Vec<bool> {
    let mut reader = files.reader();
    let one = |(number, at): (usize, &PayloadLocation)| match reader.read(&files.resolve(*at)) {
        Ok(bytes) => {
            assert_eq!(bytes, payload(number));
            true
        }
        Err(error) => !is_damage(&error),
    };
    locations.iter().enumerate().map(one).collect()
}

#[test]
fn payloads_are_read_back_from_a_real_disk_after_reopening() {
    let dir = tempfile::tempdir().expect("a directory");
    let open = || PayloadFiles::open(Arc::new(RealDisk), &dir.path().join("payloads"), 1 << 21).expect("opened");
    let locations = write(&open(), 400);
    let files = open();
    assert_eq!(read(&files, &locations), [true; 1_200]);
    let next = files.writer().put(b"after a restart").expect("written");
    assert_eq!(next.file().number, locations[1_199].file + 1, "an old file is never appended to");
}

#[test]
fn a_backwards_reader_reads_ahead_only_while_its_reads_are_consecutive() {
    const COUNT: usize = 1_200;
    let files = PayloadFiles::open(Arc::new(SimDisk::new()), Path::new("/payloads"), 1 << 21).expect("opened");
    let locations = write(&files, COUNT / 3);
    let bytes_read = |stride: usize| {
        let mut reader = files.reader().backwards();
        for number in (0..COUNT).rev().map(|turn| turn * stride % COUNT) {
            assert_eq!(reader.read(&files.resolve(locations[number])).expect("intact"), payload(number));
        }
        reader.bytes_read()
    };
    let (consecutive, scattered) = (bytes_read(1), bytes_read(491));
    assert!(scattered < consecutive, "{scattered} bytes in random order, and {consecutive} in reverse order");
}

#[test]
fn synced_payloads_survive_a_power_loss_at_any_operation() {
    let whole = SimDisk::new();
    write(&open(&whole).expect("opened"), 8);
    for operation in 0..=whole.operations() {
        for crash in [Crash::DropUnsynced, Crash::Tear(operation), Crash::Tear(!operation)] {
            let disk = SimDisk::new();
            disk.fail(operation, Fault::Halt);
            let synced = open(&disk).map(|files| write(&files, 8)).unwrap_or_default();
            disk.crash(crash);
            let files = open(&disk).expect("opened");
            assert!(!read(&files, &synced).contains(&false), "operation {operation}, {crash:?}");
            assert_eq!(files.damages(), 0);
        }
    }
}

#[test]
fn a_flipped_bit_a_truncation_and_a_missing_file_are_detected() {
    let disk = SimDisk::new();
    let locations = write(&open(&disk).expect("opened"), 2);
    let path = Path::new("/payloads/0000000001.payloads");
    for (number, at) in locations.iter().enumerate().filter(|(_, at)| at.file == 1) {
        for offset in [at.offset, at.offset + at.len / 2, at.offset + at.len - 1] {
            let disk = disk.fork();
            disk.damage(path, |bytes| bytes[offset as usize] ^= 1);
            let files = open(&disk).expect("opened");
            let expected: Vec<_> = (0..locations.len()).map(|other| other != number).collect();
            assert_eq!((read(&files, &locations), files.damages()), (expected, 1));
        }
    }
    let (short, gone) = (disk.fork(), disk.fork());
    short.damage(path, |bytes| bytes.truncate(70));
    gone.remove(path).expect("removed");
    for disk in [short, gone] {
        let files = open(&disk).expect("opened");
        assert!(files.resolve(locations[1]).file().is_damaged(), "without reading it");
        assert!(!read(&files, &locations)[1]);
    }
}

#[test]
fn a_file_is_removed_when_neither_a_package_nor_a_snapshot_holds_it() {
    let disk = SimDisk::new();
    let files = open(&disk).expect("opened");
    let locations = write(&files, 8);
    let (first, last) = (files.resolve(locations[0]), files.resolve(locations[23]));
    let mut pins = wharf_base::types::stored::Pins::default();
    pins.add(&first);
    drop(first);
    assert_eq!(pins.obsolete().map(|file| file.number).collect::<Vec<_>>(), [1]);
    let left = || files.remove_unused().and_then(|()| disk.list(Path::new("/payloads"))).expect("listed").len();
    assert!(files.list().len() > 2);
    assert_eq!(left(), 2);
    drop(pins);
    assert_eq!((left(), files.disk_bytes()), (1, last.file().size()));
    drop(last);
    files.close();
    assert!(files.remove_unused().is_err() && files.writer().put(b"late").is_err());
}

#[test]
fn a_writer_continues_in_a_new_file_after_a_full_disk() {
    let disk = SimDisk::new();
    let files = open(&disk).expect("opened");
    let mut writer = files.writer();
    let mut store = |number| writer.put(&payload(number)).and_then(|stored| writer.sync().map(|()| stored.location()));
    let first = store(0).expect("written");
    disk.fill();
    assert_eq!(store(1).expect_err("no space").kind(), io::ErrorKind::StorageFull);
    disk.set_capacity(None);
    let second = store(1).expect("written");
    assert!(second.file > first.file);
    assert_eq!(read(&files, &[first, second]), [true; 2]);
}

#[test]
fn the_journal_keeps_its_payloads_through_a_power_loss_until_it_is_cleared() {
    let disk = SimDisk::new();
    let files = open(&disk).unwrap();
    let (mut journal, locations) = (Journal::open(&files), write(&files, 4));
    let key = |number: usize| Key::new(locations[number].len, locations[number].crc, 7, number as u64);
    journal.append((0..12).map(|number| (key(number), files.resolve(locations[number]))).collect()).unwrap();
    disk.crash(Crash::DropUnsynced);
    disk.open(Path::new("/payloads/transfer.journal")).unwrap().write_at(b"x", 3 * 40 + 33).unwrap();
    let lost = locations[11].file;
    disk.remove(&files.path(lost)).unwrap();

    let files = open(&disk).unwrap();
    let mut journal = Journal::open(&files);
    files.remove_unused().unwrap();
    for (number, at) in locations.iter().enumerate() {
        let read = journal.get(&key(number)).map(|stored| files.reader().read(stored).unwrap().to_vec());
        assert_eq!(read, (number != 3 && at.file != lost).then(|| payload(number)));
    }
    assert!(write(&files, 1)[0].file > lost, "a listed file number is not reused");
    assert!(!journal.is_obsolete(0) && journal.is_obsolete(11));
    journal.clear().and_then(|()| files.remove_unused()).unwrap();
    assert!(disk.list(Path::new("/payloads")).unwrap().is_empty());
}

#[test]
fn a_released_file_is_not_damage_after_a_restart() {
    let disk = SimDisk::new();
    let files = open(&disk).unwrap();
    let at = write(&files, 1)[0];
    let file = Arc::clone(files.resolve(at).file());
    assert!(file.is_drained());
    files.release(&file).unwrap();
    disk.sync_dir(Path::new("/payloads")).unwrap();
    disk.crash(Crash::DropUnsynced);

    let files = open(&disk).unwrap();
    assert!(!is_damage(&files.reader().read(&files.resolve(at)).unwrap_err()));
    assert_eq!((files.damages(), files.disk_bytes()), (0, 0));
    files.remove_unused().unwrap();
    assert!(disk.list(Path::new("/payloads")).unwrap().is_empty());
}
