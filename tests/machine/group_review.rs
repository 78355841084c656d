//! A change of group settings is applied to a queue's groups incrementally, over several log entries.

use wharf_base::proto::internal::new_package::Schedule;
use wharf_machine::command::{
    Advance, CreateQueue, Flow, NewPackage, Op, OpenSession, QueueSettings, RaiseVersion, Submit, UpdateQueue,
};
use wharf_machine::version;

use crate::harness::Harness;

const GROUPS: u64 = 2_500;

fn concurrency(limit: u32) -> Option<QueueSettings> {
    Some(QueueSettings { group_concurrency: Some(limit), ..QueueSettings::default() })
}

/// Each group has a READY package behind a delayed one, so it can start only without strict order. Workers arrive with
/// the change. Returns the number of leases after each entry.
fn leases_after_change(from: u32, to: u32) -> Vec<u64> {
    let package = |n: u64| NewPackage {
        queue: "q".into(),
        id: n.to_string(),
        schedule: (n < GROUPS).then_some(Schedule::DelayMs(60_000)),
        flow: Some(Flow { group: (n % GROUPS).to_string(), ..Flow::default() }.into()),
        ..NewPackage::default()
    };
    let mut setup = vec![
        Op::RaiseVersion(RaiseVersion { version: version::CURRENT }),
        Op::CreateQueue(CreateQueue { name: "q".into(), settings: concurrency(from) }),
    ];
    setup.extend((0..2 * GROUPS).map(|n| Op::Submit(Submit { packages: vec![package(n)], atomic: true })));
    let mut harness = Harness::new();
    harness.apply(setup).unwrap();

    let update = UpdateQueue { name: "q".into(), settings: concurrency(to), ..UpdateQueue::default() };
    let worker = |name: &str| {
        Op::OpenSession(OpenSession {
            session: name.into(),
            queues: vec!["q".into()],
            max_in_flight: 1_000,
            ..OpenSession::default()
        })
    };
    let applied = harness.apply(vec![Op::UpdateQueue(update), worker("a"), worker("b"), worker("c")]).unwrap();
    assert!(applied.outcomes.iter().all(|outcome| outcome.result.is_ok()), "{:?}", applied.outcomes);
    let mut leases = vec![harness.machine.summary().leases];
    while harness.machine.summary().needs_advance {
        harness.apply(vec![Op::Advance(Advance {})]).unwrap();
        leases.push(harness.machine.summary().leases);
    }
    harness.check_replay().unwrap();
    leases
}

#[test]
fn looser_settings_reach_every_group_in_steps() {
    assert_eq!(leases_after_change(1, 2), [2_000, GROUPS]);
}

#[test]
fn stricter_settings_apply_before_the_review_has_ended() {
    assert_eq!(leases_after_change(2, 1), [0, 0]);
}
