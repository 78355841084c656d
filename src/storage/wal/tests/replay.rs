//! Recovery hands out what is committed, and nothing else.

use std::ops::ControlFlow::{self, Break, Continue};

use super::*;

/// What a start after these calls is handed, by one who answers each piece so.
fn pieces(calls: &[Call], after: Option<u64>, answer: ControlFlow<()>) -> Vec<Vec<Entry>> {
    let (disk, options) = (SimDisk::new(), inline(1024));
    let log = create(&disk, options).expect("created");
    run(&log, calls);
    log.close();
    let (taken, pieces) = std::sync::mpsc::sync_channel(9);
    let replay = Replay::after(after, move |piece| {
        taken.send(piece).expect("it is awaited");
        answer
    });
    let opened = Wal::open_with(Arc::new(disk), dir(), INCARNATION, options, replay).expect("opened");
    assert_eq!(opened.ends(), log.ends(), "whatever was taken");
    pieces.iter().collect()
}

fn entries(term: u64, indexes: Range<u64>) -> Vec<Entry> {
    indexes.map(|index| entry(term, index, 100)).collect()
}

fn handed(calls: &[Call], after: Option<u64>) -> Vec<Entry> {
    pieces(calls, after, Continue(())).concat()
}

#[test]
fn what_is_named_as_committed_comes_with_all_before_it() {
    let calls = [
        Call::Append(entries(1, 0..20)),
        Call::Committed(id(1, 3)),
        Call::Append(entries(1, 20..40)),
        Call::Committed(id(1, 30)),
    ];
    assert_eq!(handed(&calls[..1], None), []);
    assert_eq!(handed(&calls, None), entries(1, 0..31));
    for after in [0, 3, 29, 30, 39] {
        assert_eq!(handed(&calls, Some(after)), entries(1, after + 1..31), "after {after}");
    }
}

#[test]
fn what_was_cut_off_or_only_stands_in_the_place_of_what_is_committed_does_not_come() {
    let before = [Call::Append(entries(1, 0..9)), Call::Committed(id(1, 1)), Call::Vote(vote(2, true))];
    let then = |more: &[Call]| handed(&[&before, more].concat(), None);
    assert_eq!(then(&[Call::Committed(id(2, 7))]), entries(1, 0..2));
    assert_eq!(then(&[Call::Committed(id(1, 9))]), entries(1, 0..2));
    let replaced = [Call::Truncate(Some(id(1, 4))), Call::Append(entries(2, 5..9)), Call::Committed(id(2, 7))];
    assert_eq!(then(&replaced), [entries(1, 0..5), entries(2, 5..8)].concat());
}

/// As when a snapshot comes from a leader whose entries are others.
#[test]
fn what_was_purged_before_it_was_committed_does_not_come() {
    let calls = [
        Call::Append(entries(1, 0..2)),
        Call::Purge(id(2, 1)),
        Call::Append(entries(2, 2..4)),
        Call::Committed(id(2, 3)),
    ];
    assert_eq!(handed(&calls, None), entries(2, 2..4));
}

#[test]
fn little_is_held_at_a_time_and_nothing_for_who_has_had_enough() {
    const PIECE: usize = limits::MAX_APPEND_BYTES as usize;
    let large = |index, len| Entry { id: id(1, index), kind: Kind::Normal, payload: vec![1; len].into() };
    let one_by_one = |index| [Call::Committed(id(1, index)), Call::Append(vec![large(index, PIECE / 2)])];
    let calls: Vec<_> = (0..5).flat_map(one_by_one).collect();
    let lens = |calls: &[Call], answer| pieces(calls, None, answer).iter().map(Vec::len).collect::<Vec<_>>();
    assert_eq!(lens(&calls, Continue(())), [2, 2, 1]);
    assert_eq!(lens(&calls, Break(())), [2]);

    let many = (limits::REPLAY_AHEAD_BYTES / PIECE) as u64;
    let late =
        [Call::Append((5..5 + many).map(|index| large(index, PIECE)).collect()), Call::Committed(id(1, 4 + many))];
    assert_eq!(lens(&[&calls[..], &late].concat(), Continue(())), [2, 2, 1]);
}
