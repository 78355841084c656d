//! Tests that recovery passes on committed entries, and no others.

use std::ops::ControlFlow::{self, Break, Continue};

use super::*;

/// The batches that recovery passes on after these calls, to a consumer that always returns `answer`.
fn batches(calls: &[Call], after: Option<u64>, answer: ControlFlow<()>) -> Vec<Vec<Entry>> {
    let (disk, options) = (SimDisk::new(), inline(1024));
    let log = create(&disk, options).expect("created");
    run(&log, calls);
    log.close();
    let (sender, batches) = std::sync::mpsc::sync_channel(9);
    let replay = Replay::after(after, move |batch| {
        sender.send(batch).expect("the receiver is open");
        answer
    });
    let opened = Wal::open_with(Arc::new(disk), dir(), INCARNATION, options, replay).expect("opened");
    assert_eq!(opened.ends(), log.ends(), "the consumer does not affect recovery");
    batches.iter().collect()
}

fn entries(term: u64, indexes: Range<u64>) -> Vec<Entry> {
    indexes.map(|index| entry(term, index, 100)).collect()
}

fn replayed(calls: &[Call], after: Option<u64>) -> Vec<Entry> {
    batches(calls, after, Continue(())).concat()
}

#[test]
fn entries_up_to_the_commit_hint_are_replayed() {
    let calls = [
        Call::Append(entries(1, 0..20)),
        Call::Committed(id(1, 3)),
        Call::Append(entries(1, 20..40)),
        Call::Committed(id(1, 30)),
    ];
    assert_eq!(replayed(&calls[..1], None), []);
    assert_eq!(replayed(&calls, None), entries(1, 0..31));
    for after in [0, 3, 29, 30, 39] {
        assert_eq!(replayed(&calls, Some(after)), entries(1, after + 1..31), "after {after}");
    }
}

#[test]
fn truncated_entries_and_entries_of_another_term_are_not_replayed() {
    let before = [Call::Append(entries(1, 0..9)), Call::Committed(id(1, 1)), Call::Vote(vote(2, true))];
    let then = |more: &[Call]| replayed(&[&before, more].concat(), None);
    assert_eq!(then(&[Call::Committed(id(2, 7))]), entries(1, 0..2));
    assert_eq!(then(&[Call::Committed(id(1, 9))]), entries(1, 0..2));
    let replaced = [Call::Truncate(Some(id(1, 4))), Call::Append(entries(2, 5..9)), Call::Committed(id(2, 7))];
    assert_eq!(then(&replaced), [entries(1, 0..5), entries(2, 5..8)].concat());
}

/// This happens when a leader with different entries sends a snapshot.
#[test]
fn entries_purged_before_their_commit_are_not_replayed() {
    let calls = [
        Call::Append(entries(1, 0..2)),
        Call::Purge(id(2, 1)),
        Call::Append(entries(2, 2..4)),
        Call::Committed(id(2, 3)),
    ];
    assert_eq!(replayed(&calls, None), entries(2, 2..4));
}

#[test]
fn batches_are_bounded_and_stop_when_the_consumer_does() {
    const BATCH: usize = limits::MAX_APPEND_BYTES as usize;
    let large = |index, len| Entry { id: id(1, index), kind: Kind::Normal, payload: vec![1; len].into() };
    let one_by_one = |index| [Call::Committed(id(1, index)), Call::Append(vec![large(index, BATCH / 2)])];
    let calls: Vec<_> = (0..5).flat_map(one_by_one).collect();
    let lens = |calls: &[Call], answer| batches(calls, None, answer).iter().map(Vec::len).collect::<Vec<_>>();
    assert_eq!(lens(&calls, Continue(())), [2, 2, 1]);
    assert_eq!(lens(&calls, Break(())), [2]);

    let many = (limits::REPLAY_AHEAD_BYTES / BATCH) as u64;
    let late =
        [Call::Append((5..5 + many).map(|index| large(index, BATCH)).collect()), Call::Committed(id(1, 4 + many))];
    assert_eq!(lens(&[&calls[..], &late].concat(), Continue(())), [2, 2, 1]);
}
