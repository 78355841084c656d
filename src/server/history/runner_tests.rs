//! Tests that the runner survives the store's errors, panics and corruption.

use std::path::PathBuf;

use wharf_storage::history::Finished;

use super::*;

const KEEP: Retention = Retention { age_ms: u64::MAX / 2, bytes: u64::MAX };

struct Fixture {
    dir: tempfile::TempDir,
}

impl Fixture {
    fn new() -> Self {
        Self { dir: tempfile::tempdir().unwrap() }
    }

    fn store_dir(&self) -> PathBuf {
        self.dir.path().join("history")
    }

    fn runner(&self) -> Runner {
        let mut runner = Runner::new(Location::Disk(self.store_dir()), KEEP, Env::real(), Arc::default());
        reopen(&mut runner);
        runner
    }

    fn aside(&self) -> Vec<String> {
        let names = fs::read_dir(self.dir.path()).unwrap();
        let names = names.map(|entry| entry.unwrap().file_name().to_string_lossy().into_owned());
        names.filter(|name| name.starts_with("history.damaged-")).collect()
    }
}

/// Opens the store now, ignoring the retry delay.
fn reopen(runner: &mut Runner) {
    runner.retry_at = Instant::now();
    runner.open();
    assert!(runner.history.is_some());
}

fn row(revision: u64) -> Row {
    let id = format!("p{revision}");
    Row::Finished(Box::new(Finished { queue: "q".into(), id, state: 4, revision, ..Finished::default() }))
}

fn page(runner: &mut Runner) -> wharf_storage::history::Page {
    let query = Query { queue: "q".into(), page_size: 100, ..Query::default() };
    runner.open();
    runner
        .guarded("read", |history| history.commit().and_then(|()| history.list(&query)))
        .expect("the store is readable")
}

fn begin(runner: &mut Runner) -> u64 {
    let (reply, mut begin) = oneshot::channel();
    runner.work(Job::Begin { reply });
    begin.try_recv().expect("a reply")
}

#[test]
fn a_store_panic_is_caught_and_the_lost_range_becomes_a_gap() {
    let fixture = Fixture::new();
    let mut runner = fixture.runner();
    runner.work(Job::Write { rows: vec![row(5)], covered: 10 });
    let done: Option<()> = runner.guarded("read", |_| panic!("as sled does"));
    assert!(done.is_none() && runner.history.is_none());
    runner.work(Job::Write { rows: vec![row(15)], covered: 20 });
    let page = page(&mut runner);
    assert_eq!(page.entries.len(), 1, "the new store is written");
    assert_eq!(page.gaps.iter().map(|gap| (gap.from, gap.to)).collect::<Vec<_>>(), [(1, 10)]);
    assert_eq!((page.covered, fixture.aside().len()), (20, 1));
    assert_eq!(runner.stats.set_aside.load(Ordering::Relaxed), 1);
    assert_eq!(runner.stats.dropped.load(Ordering::Relaxed), 10);
}

#[test]
fn an_io_error_keeps_the_store_and_is_retried_later() {
    let fixture = Fixture::new();
    let mut runner = fixture.runner();
    runner.work(Job::Write { rows: vec![row(5)], covered: 10 });
    runner.work(Job::Flush { reply: None });
    let failed: Option<()> = runner.guarded("write", |_| Err(io::Error::other("no space").into()));
    assert!(failed.is_none());
    runner.work(Job::Write { rows: vec![row(15)], covered: 20 });
    assert!(runner.history.is_none(), "it is reopened only after the delay");
    runner.retry_at = Instant::now();
    runner.work(Job::Write { rows: vec![row(25)], covered: 30 });
    let page = page(&mut runner);
    let ids: Vec<_> = page.entries.iter().map(|(finished, _)| &*finished.id).collect();
    assert_eq!(ids, ["p25", "p5"], "earlier rows are kept");
    assert_eq!(page.gaps.iter().map(|gap| (gap.from, gap.to)).collect::<Vec<_>>(), [(11, 20)]);
    assert!(fixture.aside().is_empty());
}

#[test]
fn gaps_are_recorded_even_if_the_store_was_unavailable() {
    let fail = |runner: &mut Runner| {
        let failed: Option<()> = runner.guarded("read", |_| Err(io::Error::other("no space").into()));
        assert!(failed.is_none());
    };
    let gaps = |runner: &mut Runner| page(runner).gaps.iter().map(|gap| (gap.from, gap.to)).collect::<Vec<_>>();
    let fixture = Fixture::new();
    let mut runner = fixture.runner();
    runner.work(Job::Write { rows: vec![row(5)], covered: 10 });
    runner.work(Job::Flush { reply: None });
    // The ring buffer drops changes while the store is unavailable.
    fail(&mut runner);
    runner.work(Job::Gap { from: 16, to: 20 });
    reopen(&mut runner);
    runner.work(Job::Write { rows: vec![row(25)], covered: 30 });
    assert_eq!(gaps(&mut runner), [(11, 20)]);
    assert_eq!(runner.stats.dropped.load(Ordering::Relaxed), 10);
    // No changes are missed this time, but the store's files disappear.
    fail(&mut runner);
    fs::rename(fixture.store_dir(), fixture.dir.path().join("elsewhere")).unwrap();
    reopen(&mut runner);
    runner.work(Job::Write { rows: vec![row(35)], covered: 40 });
    assert_eq!(gaps(&mut runner), [(1, 30)]);
}

/// On a failing disk, sled panics when it reads a page, and again when it flushes on close.
#[test]
fn a_second_panic_while_closing_does_not_abort() {
    let fixture = Fixture::new();
    let mut runner = fixture.runner();
    runner.history = Some(History::that_panics_at_its_end());
    let done: Option<()> = runner.guarded("read", |_| panic!("as sled does"));
    assert!(done.is_none() && runner.history.is_none());
}

#[test]
fn recording_resumes_after_a_restart() {
    let fixture = Fixture::new();
    let mut runner = fixture.runner();
    assert_eq!(begin(&mut runner), 1);
    runner.work(Job::Write { rows: vec![row(5)], covered: 10 });
    runner.work(Job::Gap { from: 11, to: 14 });
    runner.work(Job::Flush { reply: None });
    assert_eq!(runner.stats.rows.load(Ordering::Relaxed), 1);
    drop(runner);
    let mut runner = fixture.runner();
    assert_eq!((begin(&mut runner), page(&mut runner).entries.len()), (15, 1));
}

#[test]
fn a_directory_is_set_aside_after_two_interrupted_opens() {
    let fixture = Fixture::new();
    let mut runner = fixture.runner();
    runner.work(Job::Write { rows: vec![row(5)], covered: 10 });
    runner.work(Job::Flush { reply: None });
    drop(runner);
    // One interrupted open may be a coincidence, such as a kill at that moment.
    let attempts = OpenAttempts::of(&fixture.store_dir());
    attempts.begin().unwrap();
    let mut runner = fixture.runner();
    assert_eq!((page(&mut runner).entries.len(), fixture.aside().len(), attempts.count()), (1, 0, 0));
    drop(runner);
    (0..limits::HISTORY_OPEN_TRIES).for_each(|_| attempts.begin().unwrap());
    let mut runner = fixture.runner();
    assert_eq!((page(&mut runner).entries.len(), fixture.aside().len(), attempts.count()), (0, 1, 0));
}

#[test]
fn only_the_newest_damaged_directories_are_kept() {
    let fixture = Fixture::new();
    let old = fixture.dir.path().join("history.damaged-20200101T000000.000Z");
    fs::create_dir(&old).unwrap();
    for n in 0..4 {
        fs::create_dir_all(fixture.store_dir().join("index-1")).unwrap();
        fs::write(fixture.store_dir().join("index-1/conf"), "this is no database").unwrap();
        let mut runner = fixture.runner();
        assert!(page(&mut runner).entries.is_empty(), "{n}");
    }
    assert_eq!(fixture.aside().len(), limits::HISTORY_DAMAGED_KEPT);
    assert!(!old.exists());
}

#[test]
fn a_failed_allocation_or_an_open_on_a_full_disk_is_not_corruption() {
    let fixture = Fixture::new();
    let mut runner = fixture.runner();
    runner.work(Job::Write { rows: vec![row(5)], covered: 10 });
    runner.work(Job::Flush { reply: None });
    let done: Option<()> = runner.guarded("read", |_| panic!("failed to allocate Arc"));
    assert!(done.is_none());
    // What sled leaves behind when it runs out of space while it opens.
    fs::write(fixture.store_dir().join("index-1/snap.FFFFFFFFFFFFFFFF.generating"), "half").unwrap();
    reopen(&mut runner);
    assert_eq!((page(&mut runner).entries.len(), fixture.aside().len()), (1, 0));
}

#[test]
fn a_query_waits_for_the_conversion_of_an_old_history_while_new_rows_are_recorded() {
    let fixture = Fixture::new();
    let recording = zstd::Decoder::new(&include_bytes!("../../../tests/compat/04f35d54/data.tar.zst")[..]).unwrap();
    tar::Archive::new(recording).unpack(fixture.dir.path()).unwrap();
    let mut runner = fixture.runner();
    let next = begin(&mut runner);
    let count = |history: &History, queue: &str| {
        history.list(&Query { queue: queue.into(), page_size: 100, ..Query::default() }).map(|page| page.entries.len())
    };
    let (reply, found) = oneshot::channel();
    runner.work(Job::run(move |history| Ok([count(history, "tail-audited")?, count(history, "q")?]), reply));
    runner.work(Job::Write { rows: vec![row(next)], covered: next });
    assert!(runner.is_converting() && found.is_empty());

    let (jobs, receiver) = mpsc::channel(1);
    let found = std::thread::scope(|scope| {
        scope.spawn(|| runner.serve(receiver));
        let found = found.blocking_recv();
        drop(jobs);
        found
    });
    assert_eq!(found, Ok([3, 1]));
    assert_eq!(page(&mut runner).gaps, []);
}
