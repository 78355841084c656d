//! Quotas against the shared budgets, and owners across snapshots.

use wharf_base::proto::internal::change_access::{Change, Create, Enable, Permit, Revoke};
use wharf_base::proto::internal::route::Pattern;
use wharf_base::types::{State, limits};
use wharf_machine::access::Referrer;
use wharf_machine::command::*;
use wharf_machine::{Reject, Wanted, version};

use crate::harness::Harness;

fn apply(harness: &mut Harness, op: Op) -> Result<Reply, Reject> {
    harness.ticks += 100;
    harness.apply(vec![op]).unwrap_or_else(|why| panic!("{why}")).outcomes.remove(0).result
}

fn create(name: &str) -> Op {
    let settings = QueueSettings { keep_finished_count: Some(20), ..Default::default() };
    Op::CreateQueue(CreateQueue { name: name.into(), settings: Some(settings) })
}

/// Three queues, a worker on `a/in`, and a quota on `a/*`.
fn with_quota(settings: ClusterSettings, quota: Quota) -> Harness {
    let mut harness = Harness::new();
    for op in [
        Op::RaiseVersion(RaiseVersion { version: version::CURRENT }),
        Op::SetCluster(SetCluster { settings: Some(settings) }),
        create("a/in"),
        create("a/out"),
        create("b/in"),
        Op::ChangeQuota(ChangeQuota { quota: Some(Quota { pattern: "a/*".into(), ..quota }), delete: false }),
        Op::OpenSession(OpenSession { session: "w".into(), queues: vec!["a/in".into()], ..Default::default() }),
    ] {
        apply(&mut harness, op).unwrap();
    }
    harness
}

fn package(harness: &Harness, queue: &str) -> NewPackage {
    NewPackage { queue: queue.into(), id: format!("p{}", harness.steps()), ..Default::default() }
}

fn submit(harness: &mut Harness, package: NewPackage) -> bool {
    let (queue, id) = (package.queue.clone(), package.id.clone());
    let reply = format!("{:?}", apply(harness, Op::Submit(Submit { packages: vec![package], atomic: true })));
    let is_stored = harness.machine.explain(&queue, &id).is_ok();
    assert!(is_stored || reply.contains("QuotaExceeded"), "{reply}");
    is_stored
}

fn complete(harness: &mut Harness, result: usize, children: Vec<NewPackage>) {
    assert!(try_complete(harness, result, children));
}

fn try_complete(harness: &mut Harness, result: usize, children: Vec<NewPackage>) -> bool {
    let listed =
        harness.machine.list("a/in", &Wanted::default(), 0, u64::MAX, usize::MAX, usize::MAX).unwrap().packages;
    let leased = listed.iter().find(|view| view.state == State::Leased).unwrap();
    let completion = Completion {
        queue: "a/in".into(),
        id: leased.id.to_string(),
        fence: leased.fence.0,
        result: vec![1; result].into(),
        children,
        ..Default::default()
    };
    let reply =
        format!("{:?}", apply(harness, Op::Complete(Complete { speaker: None, completions: vec![completion] })));
    !reply.contains("Err")
}

#[test]
fn a_quota_stops_its_team_before_a_shared_budget_runs_out() {
    let packages = Quota { max_packages: Some(5), ..Default::default() };
    let bytes = Quota { max_bytes: Some(20_000), ..Default::default() };
    for (unit, quota, reply_to, has_child) in [
        ("packages", packages.clone(), "a/out", false),
        ("packages", packages, "", true),
        ("bytes", bytes, "a/out", false),
        ("ids", Quota::default(), "", false),
    ] {
        let mut harness = with_quota(ClusterSettings { dedup_budget: Some(100), ..Default::default() }, quota);
        loop {
            let request = NewPackage { reply_to: reply_to.into(), ..package(&harness, "a/in") };
            if !submit(&mut harness, request) {
                break;
            }
            assert!(harness.steps() < 300, "{unit} are not limited");
            let child = has_child.then(|| package(&harness, "a/out"));
            complete(&mut harness, 3_000, child.into_iter().collect());
        }
        assert_eq!(harness.machine.quotas().next().unwrap().exhausted, Some(unit));
        let other = package(&harness, "b/in");
        assert!(submit(&mut harness, other));
        harness.check_replay().unwrap();
    }
}

#[test]
fn results_are_evicted_instead_of_blocking_submits() {
    let mut harness = with_quota(ClusterSettings::default(), Quota { max_bytes: Some(20_000), ..Default::default() });
    for _ in 0..20 {
        let request = package(&harness, "a/in");
        assert!(submit(&mut harness, request));
        complete(&mut harness, 6_000, Vec::new());
    }
    let kept = |harness: &Harness| harness.machine.quotas().next().unwrap().finished_bytes;
    assert!(kept(&harness) > 20 * 6_000, "their callers have five seconds to read them");
    (0..50).for_each(|_| drop(apply(&mut harness, Op::Tick(Tick {}))));
    assert!((6_000..=20_000).contains(&kept(&harness)));
    harness.check_replay().unwrap();
}

#[test]
fn a_route_follows_its_owners_permissions() {
    let mut harness = with_quota(ClusterSettings::default(), Quota::default());
    let access = |name: &str, change| Op::ChangeAccess(ChangeAccess { name: name.into(), change: Some(change) });
    let by_a = |op| {
        Op::OnBehalf(Box::new(OnBehalf {
            principal: "a".into(),
            is_admin: false,
            invalid_for: Vec::new(),
            command: Some(Box::new(Command { op: Some(op) })),
        }))
    };
    let allow = ["manage:a/*", "manage:private/*", "subscribe:news"].map(String::from).to_vec();
    let route = Route {
        name: "a/feed".into(),
        queue: "a/in".into(),
        pattern: Some(Pattern::Exact("news".into())),
        ..Default::default()
    };
    for (op, suspended) in [
        (access("admin", Change::Enable(Enable { hash: vec![1; 32].into(), only_first: false })), None),
        (access("a", Change::Create(Create { allow: allow.clone(), hash: vec![2; 32].into(), lifetime_ms: 0 })), None),
        (by_a(create("private/inbox")), None),
        (by_a(Op::CreateRoute(CreateRoute { route: Some(route) })), Some(false)),
        (access("a", Change::Permit(Permit { allow: allow[..2].into() })), Some(true)),
        (access("a", Change::Permit(Permit { allow })), Some(false)),
        (access("a", Change::Revoke(Revoke {})), Some(true)),
        (Op::Adopt(Adopt { from: "a".into(), to: "admin".into() }), Some(false)),
    ] {
        apply(&mut harness, op).unwrap();
        assert_eq!(
            harness.machine.reference(Referrer::Route, "a/feed").map(|found| found.owner.unwrap().suspended),
            suspended
        );
    }
    assert_eq!(harness.machine.quotas().next().unwrap().queues, 3, "the private queue counts for its owner");
    harness.check_replay_every(1).unwrap();
}

#[test]
fn the_number_of_quotas_is_limited() {
    let mut harness = with_quota(ClusterSettings::default(), Quota::default());
    let set = |n: usize| {
        Op::ChangeQuota(ChangeQuota {
            quota: Some(Quota { pattern: format!("t{n}/*"), ..Default::default() }),
            delete: false,
        })
    };
    harness.apply((1..limits::MAX_QUOTAS).map(set).collect()).unwrap();
    assert!(matches!(apply(&mut harness, set(0)), Err(Reject::BadField { .. })));
    assert!(apply(&mut harness, set(1)).is_ok());
}

#[test]
fn a_limit_on_packages_does_not_stop_children() {
    let mut harness = with_quota(ClusterSettings::default(), Quota { max_packages: Some(2), ..Default::default() });
    apply(&mut harness, create("a/last")).unwrap();
    for _ in 0..2 {
        let request = package(&harness, "a/in");
        assert!(submit(&mut harness, request));
    }
    for queue in ["a/out", "a/last"] {
        let children = (0..10).map(|n| NewPackage { id: n.to_string(), ..package(&harness, queue) }).collect();
        complete(&mut harness, 0, children);
    }
    assert_eq!(harness.machine.quotas().next().unwrap().packages, 20);
}

#[test]
fn a_subscribers_quota_refuses_submits_but_not_completions() {
    let mut harness = with_quota(ClusterSettings::default(), Quota::default());
    let quota = Some(Quota { pattern: "b/*".into(), max_packages: Some(1), ..Default::default() });
    let route = Route {
        name: "r".into(),
        queue: "b/in".into(),
        pattern: Some(Pattern::Exact("a.done".into())),
        ..Default::default()
    };
    harness
        .apply(vec![
            Op::ChangeQuota(ChangeQuota { quota, delete: false }),
            Op::CreateRoute(CreateRoute { route: Some(route) }),
        ])
        .unwrap();
    let forwarded = |harness: &mut Harness| {
        let request = NewPackage { forward_to: "a.done".into(), ..package(harness, "a/in") };
        submit(harness, request)
    };
    assert!((0..5).all(|_| forwarded(&mut harness)));
    (0..5).for_each(|_| complete(&mut harness, 1, Vec::new()));
    assert!(!forwarded(&mut harness));
}

#[test]
fn the_results_of_dependencies_leave_memory_for_others() {
    let mut harness =
        with_quota(ClusterSettings { memory_budget_bytes: Some(256 << 10), ..Default::default() }, Quota::default());
    for _ in 0..30 {
        let input = package(&harness, "a/in");
        let after = vec![PackageRef { queue: input.queue.clone(), id: input.id.clone(), completed: None }];
        let join =
            NewPackage { flow: Some(Box::new(Flow { after, ..Default::default() })), ..package(&harness, "a/out") };
        assert!(submit(&mut harness, input) && submit(&mut harness, join));
    }
    let refused = (0..30).filter(|n| !try_complete(&mut harness, 10_000 + n, Vec::new())).count();
    assert!(refused > 0 && harness.machine.parked() == refused as u64, "results wait instead of being omitted");
    for _ in 0..60 {
        let other = package(&harness, "b/in");
        assert!(submit(&mut harness, other));
    }
    harness.check_replay().unwrap();
}
