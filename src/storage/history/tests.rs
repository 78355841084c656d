//! Tests for writing, listing and trimming history, both on disk and in memory.

mod bounds;
mod conversion;

use super::*;

const KEEP: Retention = Retention { age_ms: 1_000_000, bytes: u64::MAX };

/// One store in memory, and one on disk.
fn layouts(keep: Retention) -> Vec<(History, Option<tempfile::TempDir>)> {
    let dir = tempfile::tempdir().unwrap();
    let on_disk = History::open(&dir.path().join("history"), keep).unwrap();
    vec![(History::in_memory(keep), None), (on_disk, Some(dir))]
}

fn finished(queue: &str, id: &str, revision: u64) -> Row {
    Row::Finished(Box::new(Finished {
        queue: queue.into(),
        id: id.into(),
        state: 4,
        fence: revision - 1,
        create_ms: 1,
        finish_ms: revision * 10,
        create_revision: 1,
        revision,
        result: b"\x00\xffresult".to_vec(),
        ..Finished::default()
    }))
}

fn attempt(queue: &str, id: &str, fence: u64) -> Row {
    let (queue, id) = (queue.to_owned(), id.to_owned());
    let end_ms = fence * 10;
    Row::Attempt(Box::new(Attempt { queue, id, create_revision: 1, fence, end_ms, cause: 1, ..Attempt::default() }))
}

fn query(queue: &str) -> Query {
    Query { queue: queue.into(), page_size: 1_000, ..Query::default() }
}

fn ids(page: &Page) -> Vec<&str> {
    page.entries.iter().map(|(finished, _)| &*finished.id).collect()
}

#[test]
fn packages_are_found_by_id_and_by_time_newest_first() {
    for (mut history, _dir) in layouts(KEEP) {
        // Some ids and queue names are prefixes of others.
        let rows = [("q", "a", 10), ("q", "aa", 20), ("qq", "a", 30), ("q", "b", 40), ("q", "a", 50)];
        let rows: Vec<Row> = rows.into_iter().map(|(queue, id, at)| finished(queue, id, at)).collect();
        history.write(&rows, 50).unwrap();
        history
            .write(&[attempt("q", "a", 5), attempt("q", "a", 9), attempt("q", "a", 49), attempt("q", "aa", 19)], 51)
            .unwrap();
        assert_eq!(ids(&history.list(&query("q")).unwrap()), ["a", "b", "aa", "a"]);
        assert_eq!(ids(&history.list(&query("qq")).unwrap()), ["a"]);
        let found = history.list(&Query { id: "a".into(), ..query("q") }).unwrap();
        let fences = |at: usize| found.entries[at].1.iter().map(|attempt| attempt.fence).collect::<Vec<_>>();
        assert_eq!((fences(0), fences(1)), (vec![5, 9, 49], vec![5, 9]), "only the attempts before it finished");
        assert_eq!(found.entries[0].0.result, b"\x00\xffresult");
        let between = Query { since: Some(Wall(200)), until: Some(Wall(500)), ..query("q") };
        assert_eq!(ids(&history.list(&between).unwrap()), ["b", "aa"], "`since` is inclusive and `until` is exclusive");
        assert_eq!(
            ids(&history.list(&Query { since: Some(Wall(600)), until: Some(Wall(5)), ..query("q") }).unwrap()),
            [""; 0]
        );
        assert_eq!(history.covered(), 51);
    }
}

#[test]
fn paging_is_unaffected_by_concurrent_writes() {
    for (mut history, _dir) in layouts(KEEP) {
        let rows: Vec<Row> = (1..=25).map(|n| finished("q", &format!("p{n:02}"), n * 10)).collect();
        history.write(&rows, 250).unwrap();
        let (mut found, mut after, mut pages) = (Vec::new(), None, 0);
        loop {
            let page = history.list(&Query { page_size: 10, after, ..query("q") }).unwrap();
            found.extend(page.entries.iter().map(|(finished, _)| finished.id.clone()));
            pages += 1;
            history.write(&[finished("q", &format!("late{pages}"), 1_000 + pages)], 1_000 + pages).unwrap();
            after = page.next;
            if after.is_none() {
                break;
            }
        }
        let expected: Vec<String> = (1..=25).rev().map(|n| format!("p{n:02}")).collect();
        assert_eq!((found, pages), (expected, 3));
    }
}

#[test]
fn a_page_is_bounded_by_bytes() {
    let mut history = History::in_memory(KEEP);
    let large = |n: u64| match finished("q", &format!("p{n}"), n * 10) {
        Row::Finished(row) => Row::Finished(Box::new(Finished { result: vec![7; 1 << 20], ..*row })),
        other => other,
    };
    history.write(&(1..=20).map(large).collect::<Vec<_>>(), 200).unwrap();
    let page = history.list(&query("q")).unwrap();
    let min = limits::HISTORY_PAGE_BYTES / (2 << 20);
    let max = limits::HISTORY_PAGE_BYTES / (1 << 20) + 1;
    assert!((min..=max).contains(&page.entries.len()) && page.next.is_some(), "{} entries", page.entries.len());
}

#[test]
fn a_page_is_bounded_by_the_bytes_of_attempts_too() {
    const PACKAGES: u64 = 50;
    let mut history = History::in_memory(KEEP);
    let failure = Some(Failure { message: "x".repeat(4096), ..Failure::default() });
    let failed = |id: &str, fence| match attempt("q", id, fence) {
        Row::Attempt(row) => Row::Attempt(Box::new(Attempt { failure: failure.clone(), ..*row })),
        other => other,
    };
    for n in 0..PACKAGES {
        let id = format!("p{n}");
        let mut rows: Vec<Row> = (1..=limits::HISTORY_ATTEMPTS as u64).map(|fence| failed(&id, fence)).collect();
        rows.push(finished("q", &id, 1_000 + n));
        history.write(&rows, 1_000 + n).unwrap();
    }
    let page = history.list(&query("q")).unwrap();
    let max = limits::HISTORY_PAGE_BYTES / (limits::HISTORY_ATTEMPTS * 4096) + 1;
    assert!((1..=max).contains(&page.entries.len()) && page.next.is_some(), "{} entries", page.entries.len());
}

#[test]
fn writes_are_idempotent() {
    for (mut history, _dir) in layouts(KEEP) {
        let rows = [finished("q", "a", 10), attempt("q", "a", 9), finished("q", "b", 20)];
        history.write(&rows, 20).unwrap();
        let (sums, page) = (history.sums(), history.list(&query("q")).unwrap());
        assert_eq!(sums.rows, 2);
        history.write(&rows, 15).unwrap();
        history.write(&[rows.as_slice(), rows.as_slice()].concat(), 20).unwrap();
        assert_eq!((history.sums(), history.list(&query("q")).unwrap()), (sums, page));
    }
}

#[test]
fn trimming_deletes_the_oldest_rows_and_keeps_the_totals_exact() {
    for bound in ["age", "bytes"] {
        let keep = Retention { age_ms: 5_000, bytes: if bound == "age" { u64::MAX } else { 10_000 } };
        for (mut history, _dir) in layouts(keep) {
            let rows: Vec<Row> = (1..=1_500)
                .flat_map(|n| [attempt("q", &format!("p{n}"), n * 10 - 1), finished("q", &format!("p{n}"), n * 10)])
                .collect();
            history.write(&rows, 15_000).unwrap();
            // With the age limit, the first 500 packages are older than five seconds.
            let now = Wall(if bound == "age" { 55_000 } else { 0 });
            let mut steps = 0;
            while history.trim(now).unwrap() {
                steps += 1;
            }
            assert!(steps <= 2, "trimming takes few steps");
            let found = history.list(&query("q")).unwrap();
            assert_eq!(found.entries[0].0.id, "p1500");
            // An attempt is deleted before its package, so the oldest package may have none.
            assert!(found.entries.iter().rev().skip(1).all(|(_, attempts)| attempts.len() == 1));
            if bound == "age" {
                assert_eq!(history.sums().rows, 1_000, "those that finished within the last five seconds");
            } else {
                assert!((10..100).contains(&found.entries.len()) && history.sums().bytes <= 10_000);
            }
            // Every other row is an attempt.
            let (before, step) = (history.sums().rows, limits::HISTORY_TRIM_ROWS as u64 / 2);
            let more = history.trim(Wall(u64::MAX)).unwrap();
            assert_eq!(history.sums().rows, before.saturating_sub(step), "one step");
            assert_eq!(more, before >= step);
            while history.sums().bytes > 0 {
                history.trim(Wall(u64::MAX)).unwrap();
            }
            assert_eq!(history.sums(), Totals::default());
            assert_eq!(history.covered(), 15_000, "trimming keeps the covered revision");
        }
    }
}

#[test]
fn attempts_of_unfinished_packages_are_trimmed_by_age() {
    for (mut history, _dir) in layouts(Retention { age_ms: 100, bytes: u64::MAX }) {
        let rows: Vec<Row> = (1..=2_500).map(|n| attempt("q", &format!("p{n}"), n)).collect();
        history.write(&rows, 2_500).unwrap();
        let before = history.sums().bytes;
        for _ in 0..4 {
            history.trim(Wall(12_000)).unwrap();
        }
        assert!(history.sums().bytes < before * 6 / 10 && history.sums().bytes > before / 3, "half of them");
        for _ in 0..4 {
            history.trim(Wall(100_000)).unwrap();
        }
        assert_eq!(history.sums().bytes, 0);
    }
}

/// Otherwise packages that keep failing would fill the disk, and push out every finished package.
#[test]
fn attempts_and_gaps_count_against_the_limits() {
    for (mut history, _dir) in layouts(Retention { age_ms: 1_000, bytes: 50_000 }) {
        let mut rows = vec![finished("q", "early", 1)];
        rows.extend((2..=2_500).map(|n| attempt("q", &format!("p{n}"), n)));
        rows.push(Row::Gap(Gap { from: 2_501, to: 2_510, time_ms: 25_010 }));
        rows.push(finished("q", "late", 2_600));
        history.write(&rows, 2_600).unwrap();
        while history.trim(Wall(0)).unwrap() {}
        assert!((40_000..=50_000).contains(&history.sums().bytes), "{:?}", history.sums());
        let found = history.list(&query("q")).unwrap();
        assert_eq!((ids(&found), found.gaps.len()), (vec!["late"], 1), "the oldest rows are deleted, of any kind");
        history.trim(Wall(u64::MAX)).unwrap();
        assert_eq!((history.sums(), history.list(&query("q")).unwrap().gaps), (Totals::default(), vec![]));
    }
}

#[test]
fn attempts_of_packages_that_never_finish_are_bounded_by_bytes_too() {
    for (mut history, _dir) in layouts(Retention { age_ms: u64::MAX, bytes: 100_000 }) {
        for round in 0..3 {
            let fences = round * 2_000 + 1..=(round + 1) * 2_000;
            let rows: Vec<Row> = fences.map(|fence| attempt("q", "released again and again", fence)).collect();
            history.write(&rows, round + 1).unwrap();
            assert!(history.sums().bytes > 100_000);
            while history.trim(Wall(0)).unwrap() {}
            assert!(history.sums().bytes <= 100_000, "{} bytes", history.sums().bytes);
        }
    }
}

#[test]
fn gaps_are_trimmed_by_age() {
    for (mut history, _dir) in layouts(Retention { age_ms: 100, bytes: u64::MAX }) {
        for (from, time_ms) in [(1, 500), (11, 1_000)] {
            history.write_gap(Gap { from, to: from + 5, time_ms }).unwrap();
        }
        history.trim(Wall(1_050)).unwrap();
        assert_eq!(history.list(&query("q")).unwrap().gaps, [Gap { from: 11, to: 16, time_ms: 1_000 }]);
        history.trim(Wall(1_100)).unwrap();
        assert_eq!((history.list(&query("q")).unwrap().gaps, history.sums().bytes), (vec![], 0));
    }
}

#[test]
fn rows_and_gaps_survive_reopening() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("history");
    let gap = Gap { from: 11, to: 19, time_ms: 5 };
    let before = {
        let mut history = History::open(&path, KEEP).unwrap();
        history.write(&[finished("q", "a", 10)], 10).unwrap();
        history.write_gap(gap).unwrap();
        history.flush().unwrap();
        history.list(&query("q")).unwrap()
    };
    let history = History::open(&path, KEEP).unwrap();
    assert_eq!(history.list(&query("q")).unwrap(), before);
    assert_eq!((before.gaps, before.covered, history.sums().rows), (vec![gap], 19, 1));
    use std::os::unix::fs::PermissionsExt;
    assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o700);
}

#[test]
fn results_are_limited_to_the_latest_attempts_and_gaps() {
    let mut history = History::in_memory(KEEP);
    let max = limits::HISTORY_ATTEMPTS as u64;
    let rows: Vec<Row> = (1..=max + 5).map(|fence| attempt("q", "a", fence)).collect();
    history.write(&rows, 1).unwrap();
    history.write(&[finished("q", "a", max + 6)], 1).unwrap();
    for at in 0..limits::HISTORY_GAPS as u64 + 5 {
        history.write_gap(Gap { from: at * 10, to: at * 10 + 5, time_ms: 1 }).unwrap();
    }
    let page = history.list(&query("q")).unwrap();
    let fences: Vec<_> = page.entries[0].1.iter().map(|attempt| attempt.fence).collect();
    assert_eq!(fences, (6..=max + 5).collect::<Vec<_>>());
    assert_eq!((page.gaps.len(), page.gaps[0].from), (limits::HISTORY_GAPS, 50));
    let ends: Vec<Row> = (1_000..1_000 + limits::HISTORY_PAGE as u64 + 5).map(|at| finished("q", "b", at)).collect();
    history.write(&ends, 1).unwrap();
    let one = Query { id: "b".into(), page_size: usize::MAX, ..query("q") };
    assert!(history.list(&one).unwrap().entries.len() <= limits::HISTORY_PAGE);
}

/// Rows from earlier releases must stay readable.
#[test]
fn stored_rows_read_back() {
    let row = include_str!("../../../tests/fixtures/history/finished.json");
    let finished = Finished::from_bytes(row.as_bytes()).unwrap();
    assert_eq!((&*finished.id, finished.state, finished.result.len(), finished.labels.len()), ("a", 5, 2, 1));
    assert_eq!(serde_json::to_string(&finished).unwrap(), row.trim());
    let row = include_str!("../../../tests/fixtures/history/attempt.json");
    let attempt = Attempt::from_bytes(row.as_bytes()).unwrap();
    assert_eq!((attempt.fence, attempt.begin_ms, attempt.charged), (7, Some(1_000), true));
    assert_eq!(serde_json::to_string(&attempt).unwrap(), row.trim());
    // Missing fields get defaults, and unknown fields are ignored.
    assert_eq!(Attempt::from_bytes(b"{\"fence\":7,\"of a later version\":1}").unwrap().fence, 7);
    assert!(matches!(Finished::from_bytes(b"\xff"), Err(Error::Damaged(_))));
}

#[test]
fn a_busy_namespace_evicts_only_its_own_history() {
    let keep = Retention { bytes: 20_000, ..KEEP };
    for (mut history, _dir) in layouts(keep) {
        history.write(&[finished("quiet/q", "a", 2), finished("q", "b", 3)], 3).unwrap();
        for revision in 4..400 {
            history
                .write(&[finished(&format!("busy/{}", revision % 3), &revision.to_string(), revision)], revision)
                .unwrap();
            while history.trim(Wall(0)).unwrap() {}
            assert!(history.sums().bytes <= keep.bytes);
        }
        for (queue, newest) in [("quiet/q", "a"), ("q", "b"), ("busy/0", "399")] {
            assert_eq!(ids(&history.list(&query(queue)).unwrap()).first(), Some(&newest));
        }
    }
}

/// A job that was created at `revision`, ran once with a log, and finished.
fn detailed(queue: &str, revision: u64, payload: Result<&str, Omission>) -> Vec<Row> {
    let (queue, id, create_revision, fence) = (queue.to_owned(), revision.to_string(), revision, revision + 1);
    let (time_ms, bytes) = (revision * 10, payload.map(Into::into));
    let Row::Finished(ended) = finished(&queue, &id, revision + 2) else { unreachable!() };
    let kind = (revision % 2).to_string();
    vec![
        Row::Payload(Box::new(Payload {
            queue: queue.clone(),
            create_revision,
            revision,
            time_ms,
            content_type: "a/b".into(),
            bytes,
        })),
        Row::Log(Box::new(Log { queue: queue.clone(), fence, text: id.clone().into(), dropped_bytes: 3 })),
        Row::Attempt(Box::new(Attempt { queue, id, create_revision, fence, end_ms: time_ms, ..Attempt::default() })),
        Row::Finished(Box::new(Finished { create_revision, kind, ..*ended })),
    ]
}

#[test]
fn a_search_proceeds_in_steps_and_counts_the_payloads_that_it_lacks() {
    let mut history = History::in_memory(KEEP);
    let revisions = || (1..=2_500).map(|number| number * 3);
    for revision in revisions() {
        let payload = if revision % 100 == 0 { Err(Omission::TooLarge) } else { Ok(&*format!("<{revision}>")) };
        history.write(&detailed("q", revision, payload), revision + 2).unwrap();
    }
    let filter = Filter { contains: "7>".into(), kind: "1".into(), ..Filter::default() };
    for (filter, lacking) in [(Filter { kind: String::new(), ..filter.clone() }, 25), (filter, 0)] {
        let (mut query, mut found, mut steps, mut counts) = (query("q"), Vec::new(), 0, (0, 0));
        while steps == 0 || query.after.is_some() {
            let step = history.search(&query, &filter).unwrap();
            found.extend(step.page.entries.iter().map(|(row, _)| row.create_revision));
            (steps, query.after) = (steps + 1, step.page.next);
            counts = (counts.0 + step.examined, counts.1 + step.without_payload.len());
        }
        assert_eq!(found, revisions().rev().filter(|revision| revision % 10 == 7).collect::<Vec<_>>());
        assert_eq!((steps, counts), (3, (2_500, lacking)));
    }
    let oldest = |since| {
        let query = Query { since: Some(Wall(since)), until: Some(Wall(1_000)), ..query("q") };
        history.search(&query, &Filter::default()).unwrap().oldest
    };
    assert_eq!((oldest(1), oldest(555)), (Some(Wall(50)), Some(Wall(555))), "only as far as the history reaches");
}

#[test]
fn payloads_and_logs_expire_with_their_rows() {
    for (mut history, _dir) in layouts(KEEP) {
        history.write(&detailed("team/q", 1, Ok("first")), 3).unwrap();
        let attempt = history.attempts_of("team/q", "1", 1).unwrap().remove(0);
        assert_eq!(history.log(&attempt).unwrap().map(|log| (log.text, log.dropped_bytes)), Ok(("1".into(), 3)));
        assert_eq!(history.payload("team/q", 1).unwrap(), Some((Ok("first".into()), "a/b".into())));
        while history.trim(Wall(2 * KEEP.age_ms)).unwrap() {}
        assert_eq!(history.log(&attempt).unwrap(), Err(Omission::NotRecorded));
        assert_eq!((history.payload("team/q", 1).unwrap(), history.sums()), (None, Totals::default()));
        assert_eq!((stored_shares(&history), history.store.values.disk_bytes()), (0, 0));
    }
}

#[test]
fn namespaces_and_their_queues_share_the_history_by_bytes() {
    let keep = Retention { bytes: 200_000, ..KEEP };
    for ((mut history, _dir), large) in layouts(keep).into_iter().zip(["large/q", "many/large"]) {
        for revision in (1..150).step_by(3) {
            history.write(&detailed("many/q", revision, Ok("small")), revision + 2).unwrap();
        }
        assert_eq!(stored_shares(&history), history.sums().bytes);
        for revision in (200..260).step_by(3) {
            history.write(&detailed(large, revision, Ok(&"x".repeat(50_000))), revision + 2).unwrap();
            while history.trim(Wall(0)).unwrap() {}
            assert!(history.sums().bytes <= keep.bytes);
        }
        assert_eq!(history.list(&query("many/q")).unwrap().entries.len(), 50);
        assert_eq!(history.payload("many/q", 1).unwrap().map(|(payload, _)| payload), Some(Ok("small".into())));
        assert_eq!(stored_shares(&history), history.sums().bytes);
    }
}

fn stored_shares(history: &History) -> u64 {
    kv::counters(history.store.index.kv(), shares::COUNTER).unwrap().iter().map(|(_, bytes)| bytes).sum()
}

/// Like [`detailed`], for a job that died.
fn dead(queue: &str, revision: u64, payload: &str) -> Vec<Row> {
    let fail = |row| match row {
        Row::Attempt(row) => Row::Attempt(Box::new(Attempt { state: 5, charged: true, ..*row })),
        Row::Finished(row) => Row::Finished(Box::new(Finished { state: 5, ..*row })),
        other => other,
    };
    detailed(queue, revision, Ok(payload)).into_iter().map(fail).collect()
}

/// Whether the history has a job's end, its attempt, its log and its payload.
fn known(history: &History, queue: &str, revision: u64) -> [bool; 4] {
    let id = revision.to_string();
    let attempt = history.attempts_of(queue, &id, revision).unwrap().pop();
    [
        !history.list(&Query { id, ..query(queue) }).unwrap().entries.is_empty(),
        attempt.is_some(),
        attempt.is_some_and(|attempt| history.log(&attempt).unwrap().is_ok()),
        history.payload(queue, revision).unwrap().is_some(),
    ]
}

#[test]
fn successes_are_deleted_first_and_then_the_details_of_failures() {
    let (mut history, payload) = (History::in_memory(Retention { bytes: 100_000, ..KEEP }), "x".repeat(4_000));
    let mut record = |rows: Vec<Row>| {
        history.write(&rows, 1).unwrap();
        history.enforce_limits(Wall(0)).unwrap();
        [1, 10].map(|revision| known(&history, "q", revision))
    };
    record(dead("q", 1, &payload));
    let successes = (1..50).flat_map(|number| detailed("q", 10 * number, Ok(&payload)));
    assert_eq!(record(successes.collect()), [[true; 4], [false; 4]]);
    let deaths = (50..100).flat_map(|number| dead("q", 10 * number, &payload));
    assert_eq!(record(deaths.collect())[0], [true, true, false, false]);
    assert_eq!(known(&history, "q", 990), [true; 4]);
}

#[test]
fn a_search_for_an_id_pages_through_all_of_its_records() {
    let mut history = History::in_memory(KEEP);
    for revision in 1..=2_100 {
        let (queue, id, state) = ("q".to_owned(), "sync".to_owned(), u32::from(revision == 1));
        let row =
            Finished { queue, id, state, create_revision: revision, revision, finish_ms: 5, ..Finished::default() };
        history.write(&[Row::Finished(Box::new(row))], revision).unwrap();
    }
    history.write(&detailed("q2", 2_101, Ok("")), 2_103).unwrap();
    assert_eq!(history.queues().unwrap(), ["q", "q2"]);
    for (states, expected) in [(vec![1], 1), (vec![], 2_100)] {
        let (filter, mut found) = (Filter { states, ..Filter::default() }, 0);
        let mut query = Query { id: "sync".into(), page_size: 1_000, ..query("q") };
        loop {
            let page = history.search(&query, &filter).unwrap().page;
            (found, query.after) = (found + page.entries.len(), page.next);
            if query.after.is_none() {
                break;
            }
        }
        assert_eq!(found, expected);
    }
}
