//! Tests the conversion of the history that release 0.5.0 has recorded in `tests/compat`.

use super::super::legacy::{self, Legacy};
use super::super::rows::Key;
use super::*;

const RECORDING: &[u8] = include_bytes!("../../../../tests/compat/04f35d54/data.tar.zst");
/// It has jobs with payloads and logs, of which one has died.
const AUDITED: &str = "tail-audited";

/// Returns the history's directory, and the temporary one that contains it.
fn unpack() -> (PathBuf, tempfile::TempDir) {
    let data = tempfile::tempdir().unwrap();
    tar::Archive::new(zstd::Decoder::new(RECORDING).unwrap()).unpack(data.path()).unwrap();
    (data.path().join("history"), data)
}

/// The rows of an old store, in an order in which they can be recorded, and its counters.
fn old_rows(dir: &Path) -> (Vec<Row>, Progress) {
    let kv = Legacy::open(dir).unwrap().kv;
    let of_kind = |kind: u8| {
        let mut found = Vec::new();
        let mut visit = |key: &[u8], value: &[u8]| {
            found.push((key.to_vec(), value.to_vec()));
            true
        };
        kv.scan(&Bounds::prefix(vec![kind]), false, &mut visit).unwrap();
        found
    };
    let by_age = of_kind(b'g');
    let time_of = |key: &[u8]| Key::cursor_of(&by_age.iter().find(|(_, row)| row == key).unwrap().0).unwrap().finish.0;
    let parse = |(key, value): (Vec<u8>, Vec<u8>)| match Row::parse(&key, &value).unwrap() {
        Row::Payload(row) => Row::Payload(Box::new(Payload { time_ms: time_of(&key), ..*row })),
        row => row,
    };
    ((*b"ldapx").into_iter().flat_map(of_kind).map(parse).collect(), Progress::load(&kv).unwrap())
}

/// Everything that queries return.
fn content(history: &History) -> String {
    let details = |(row, attempts): &(Finished, Vec<Attempt>)| {
        let logs: Vec<_> = attempts.iter().map(|attempt| history.log(attempt).unwrap()).collect();
        (history.payload(&row.queue, row.create_revision).unwrap(), logs)
    };
    let pages: Vec<_> = history.queues().unwrap().iter().map(|queue| history.list(&query(queue)).unwrap()).collect();
    let details: Vec<_> = pages.iter().flat_map(|page| &page.entries).map(details).collect();
    format!("{:?}", (history.sums(), pages, details))
}

#[test]
fn a_conversion_keeps_every_row_and_the_covered_revision() {
    let (dir, _data) = unpack();
    let (rows, old) = old_rows(&dir);
    let mut history = History::open(&dir, KEEP).unwrap();
    assert!(history.is_converting() && history.covered() == old.covered, "recording resumes where it stopped");
    while history.maintain(Wall(0)).unwrap() {}
    assert_eq!(history.sums(), old.sums);
    assert_eq!(RealDisk.list(&dir).unwrap(), ["index-1", "values"]);

    let mut model = History::in_memory(KEEP);
    model.write(&rows, old.covered).unwrap();
    assert!(content(&history) == content(&model));
    assert_eq!(ids(&history.list(&query(AUDITED)).unwrap()).len(), 3);
}

#[test]
fn a_conversion_that_is_interrupted_and_written_to_gives_what_recording_would_have() {
    let (dir, _data) = unpack();
    let (rows, old) = old_rows(&dir);
    let keep = Retention { bytes: old.sums.bytes + 50_000, ..KEEP };
    let (mut history, mut model) = (History::open(&dir, keep).unwrap(), History::in_memory(keep));
    model.write(&rows, old.covered).unwrap();

    let audited = model.list(&query(AUDITED)).unwrap().entries;
    let job = |id: &str| audited.iter().find(|(row, _)| row.id == id).unwrap().0.clone();
    let (mut revision, now) = (old.covered, audited[0].0.finish_ms + 1_000);
    // These replace the old rows of two jobs. The first also makes its job's payload that of a failure.
    let mut ends_again = ["small", "dead"].map(|id| Finished { state: 5, attempts: 9, ..job(id) }).into_iter();
    let mut steps = 0;
    while history.maintain(Wall(now)).unwrap() {
        (revision, steps) = (revision + 1, steps + 1);
        let has_payloads = history.payload(AUDITED, job("small").create_revision).unwrap().is_some();
        let new = Finished { queue: "q".into(), id: revision.to_string(), create_revision: revision, ..job("large") };
        let row = has_payloads.then(|| ends_again.next()).flatten().unwrap_or(Finished { result: Vec::new(), ..new });
        for history in [&mut history, &mut model] {
            history.write(&[Row::Finished(Box::new(Finished { revision, ..row.clone() }))], revision).unwrap();
        }
        if steps % 2 == 0 {
            drop(history);
            history = History::open(&dir, keep).unwrap();
        }
    }
    assert!(steps > 6 && ends_again.next().is_none(), "it took {steps} steps");
    // The rows also have their times and tiers.
    let earlier_jobs_expire = KEEP.age_ms + job("small").create_ms - 1;
    let limits = [(now, keep.bytes), (earlier_jobs_expire, keep.bytes), (now, 40_000), (now, 10_000), (now, 1_000)];
    for (now, max_bytes) in limits {
        for history in [&mut history, &mut model] {
            history.set_max_bytes(max_bytes);
            history.enforce_limits(Wall(now)).unwrap();
        }
        assert!(content(&history) == content(&model), "at {now} with {max_bytes} bytes");
    }
}

#[test]
fn a_discarded_old_history_becomes_a_gap() {
    let (dir, _data) = unpack();
    let mut history = History::open(&dir, KEEP).unwrap();
    let covered = history.covered();
    history.discard_legacy(Wall(7)).unwrap();
    drop(history);
    let history = History::open(&dir, KEEP).unwrap();
    let page = history.list(&query(AUDITED)).unwrap();
    assert_eq!(page, Page { gaps: vec![Gap { from: 1, to: covered, time_ms: 7 }], covered, ..Page::default() });
    assert!(covered > 0 && !history.is_converting() && !legacy::is_in(&dir));
}
