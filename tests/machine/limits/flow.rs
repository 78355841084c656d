//! The number of pauses, and of limits for single kinds and groups.

use wharf_base::types::limits::{MAX_EMPTY_GROUP_PAUSES, MAX_GROUP_LIMITS, MAX_KEY_BYTES, MAX_KIND_LIMITS};
use wharf_machine::command::{
    Flow, GroupLimits, KindConcurrency, LimitsByGroup, PauseGroup, RaiseVersion, UpdateGroup,
};
use wharf_machine::version;

use super::*;

const OWN: GroupLimits = GroupLimits { concurrency: Some(2), rate_limit: None };

fn upgraded() -> Harness {
    let mut harness = setup();
    assert_ok(one(&mut harness, Op::RaiseVersion(RaiseVersion { version: version::FLOW_CONTROL })));
    harness
}

fn keys(count: usize) -> impl Iterator<Item = String> {
    (0..count).map(|n| n.to_string())
}

#[test]
fn kind_limits() {
    let mut harness = upgraded();
    let mut create = |name: &str, kinds: Vec<String>, limit: u32| {
        let kind_concurrency = Some(KindConcurrency { limits: kinds.into_iter().map(|kind| (kind, limit)).collect() });
        one(&mut harness, create(name, QueueSettings { kind_concurrency, ..QueueSettings::default() }))
    };
    assert_bad(create("many", keys(MAX_KIND_LIMITS + 1).collect(), 1), "kind_concurrency");
    assert_ok(create("many", keys(MAX_KIND_LIMITS).collect(), 1));
    assert_bad(create("long", vec![long(MAX_IDENTIFIER_BYTES + 1)], 1), "kind_concurrency");
    assert_ok(create("long", vec![long(MAX_IDENTIFIER_BYTES)], u32::MAX));
    assert_bad(create("zero", keys(1).collect(), 0), "kind_concurrency");
}

#[test]
fn group_limits() {
    let mut harness = upgraded();
    let create = |count| {
        let groups = Some(LimitsByGroup { limits: keys(count).map(|key| (key, OWN)).collect() });
        create("q", QueueSettings { groups, ..QueueSettings::default() })
    };
    assert_bad(one(&mut harness, create(MAX_GROUP_LIMITS + 1)), "groups");
    assert_ok(one(&mut harness, create(MAX_GROUP_LIMITS)));
    let mut set = |key: &str, limits| {
        one(&mut harness, Op::UpdateGroup(UpdateGroup { queue: "q".into(), key: key.into(), limits, reset: true }))
    };
    assert_bad(set("new", Some(OWN)), "groups");
    assert_ok(set("new", None));
    assert_ok(set("0", Some(GroupLimits { concurrency: Some(3), ..OWN })));
    assert_ok(set("0", None));
    assert_bad(set(&long(MAX_KEY_BYTES + 1), Some(OWN)), "groups");
    assert_ok(set(&long(MAX_KEY_BYTES), Some(OWN)));
}

#[test]
fn pauses_of_groups_without_packages() {
    let mut harness = upgraded();
    let pause =
        |key: &str, duration_ms| Op::PauseGroup(PauseGroup { queue: "mail".into(), key: key.into(), duration_ms });
    harness.apply(keys(MAX_EMPTY_GROUP_PAUSES - 1).map(|key| pause(&key, None)).collect()).unwrap();
    assert_bad(one(&mut harness, pause(&long(MAX_KEY_BYTES + 1), None)), "key");
    assert_ok(one(&mut harness, pause(&long(MAX_KEY_BYTES), None)));
    assert_bad(one(&mut harness, pause("new", None)), "key");
    assert_ok(one(&mut harness, pause("new", Some(0))));
    assert_ok(one(&mut harness, pause("0", Some(1_000))));

    let flow = Some(Flow { group: "new".into(), ..Flow::default() }.into());
    assert_ok(submit(&mut harness, NewPackage { flow, ..package("p") }));
    assert_ok(one(&mut harness, pause("new", None)));
    assert_eq!(harness.machine.pauses("mail").groups, MAX_EMPTY_GROUP_PAUSES as u64 + 1);
}
