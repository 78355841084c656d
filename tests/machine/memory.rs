//! The memory budget covers what packages allocate, and the copies of a publish share their payload.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

use wharf_base::proto::internal::new_package::{Expiry, Schedule};
use wharf_base::proto::internal::suspend::Wait;
use wharf_base::proto::internal::suspend::wait::Due;
use wharf_base::proto::internal::{Flow, PayloadLocation};
use wharf_base::types::limits::{MAX_KEY_BYTES, MAX_KIND_LIMITS};
use wharf_base::types::stored::{PayloadFile, StoredPayload};
use wharf_machine::command::{
    Batch, Command, CreateQueue, Fail, Failed, GroupLimits, KindConcurrency, Lease, NewPackage, Op, OpenSession,
    PauseGroup, Publish, QueueSettings, RaiseVersion, Submit, Suspend, UpdateGroup, UpdateQueue,
};
use wharf_machine::{Applied, Effect, Machine, Meta, version};

const COUNT: u64 = 20_000;
const BATCH: u64 = 100;

thread_local!(static ALLOCATED: Cell<i64> = const { Cell::new(0) });

/// Counts each thread's allocations, rounded up to size classes as a node's allocator does.
struct Counting;

fn size_class(layout: Layout) -> i64 {
    layout.size().next_multiple_of((layout.size().next_power_of_two() / 8).clamp(16, 4_096)) as i64
}

#[expect(unsafe_code, reason = "it passes every call to the system's allocator unchanged")]
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        ALLOCATED.set(ALLOCATED.get() + size_class(layout));
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        ALLOCATED.set(ALLOCATED.get() - size_class(layout));
        unsafe { System.dealloc(pointer, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: Counting = Counting;

fn apply(machine: &mut Machine, op: Op) -> Applied {
    let index = machine.applied_index() + 1;
    let batch = Batch { ticks: index, wall: index, commands: vec![Command { op: Some(op) }], ..Batch::default() };
    let applied = machine.apply(Meta { index, term: 1 }, &batch).unwrap();
    assert!(applied.outcomes[0].result.is_ok(), "{:?}", applied.outcomes);
    applied
}

fn machine_with(queues: &[String]) -> Machine {
    let mut machine = Machine::new();
    apply(&mut machine, Op::RaiseVersion(RaiseVersion { version: version::CURRENT }));
    for name in queues {
        apply(&mut machine, Op::CreateQueue(CreateQueue { name: name.clone(), settings: None }));
    }
    machine
}

/// The bytes that a waiting package allocates, and those that it is charged.
fn measure(shape: fn(&mut NewPackage, u64), fails: bool) -> (u64, u64) {
    let (mut machine, file) = (machine_with(&["q".into()]), PayloadFile::new(1, 0));
    if fails {
        let (session, worker, queues) = ("s".into(), "w".into(), vec!["q".into()]);
        let (max_in_flight, max_in_flight_bytes) = (BATCH as u32, 1 << 20);
        apply(
            &mut machine,
            Op::OpenSession(OpenSession {
                session,
                worker,
                queues,
                max_in_flight,
                max_in_flight_bytes,
                concurrency: max_in_flight,
                ..OpenSession::default()
            }),
        );
    }
    let before = ALLOCATED.get();
    for first in (0..COUNT).step_by(BATCH as usize) {
        let package = |n: u64| {
            let mut package = NewPackage {
                queue: "q".into(),
                id: n.to_string(),
                payload: vec![0; 65].into(),
                ..NewPackage::default()
            };
            shape(&mut package, n);
            package
        };
        let packages = (first..first + BATCH).map(package).collect();
        for effect in apply(&mut machine, Op::Submit(Submit { packages, atomic: true })).effects {
            let Effect::Deliver { deliveries, .. } = effect else { continue };
            let failed = deliveries.iter().map(|delivery| Failed {
                summary: String::new(),
                queue: "q".into(),
                id: delivery.body.id().to_string(),
                fence: delivery.fence.0,
                message: "x".into(),
                code: "y".into(),
                permanent: false,
                retry_delay_ms: Some(60_000),
                max_attempts: 0,
                report: None,
            });
            apply(&mut machine, Op::Fail(Fail { speaker: None, failed: failed.collect() }));
        }
    }
    for found in machine.freeze().payloads(|_| true) {
        machine.relocate(
            &found,
            StoredPayload::new(file.clone(), PayloadLocation { len: 65, ..PayloadLocation::default() }),
        );
    }
    assert_eq!(machine.summary().packages, COUNT);
    assert_eq!(machine.queues("")[0].lease_ends.iter().sum::<u64>(), if fails { COUNT } else { 0 });
    ((ALLOCATED.get() - before) as u64 / COUNT, machine.summary().packages_bytes / COUNT)
}

#[test]
fn a_package_is_charged_at_least_what_it_allocates() {
    type Shape = fn(&mut NewPackage, u64);
    // The charge cannot depend on what neighbours share, so it is tight only for packages that share nothing.
    const SHARING: [&str; 2] = ["traced", "labels"];
    let shapes: [(&str, Shape); 11] = [
        ("bare", |_, _| {}),
        ("long id", |new, n| new.id = format!("order-{n:043}")),
        ("content type", |new, n| new.content_type = ["a", "b"][n as usize % 2].into()),
        ("delayed", |new, n| new.schedule = Some(Schedule::DelayMs(60_000 + n))),
        ("expiring", |new, n| new.expiry = Some(Expiry::TtlMs(60_000 + n))),
        ("traced", |new, n| new.labels = [("traceparent".into(), format!("{n:055}"))].into()),
        ("labels", |new, n| new.labels = (0..9).map(|key| (key.to_string(), (n % 7).to_string())).collect()),
        ("own label key", |new, n| new.labels = [(format!("key-{n}"), format!("{n:055}"))].into()),
        ("own label keys", |new, n| new.labels = (0..9).map(|key| (format!("{key}-{n}"), "x".into())).collect()),
        ("own group", |new, n| new.flow = Some(Flow { group: n.to_string(), ..Flow::default() }.into())),
        ("unique", |new, n| new.flow = Some(Flow { unique: n.to_string(), ..Flow::default() }.into())),
    ];
    let cases = shapes
        .iter()
        .flat_map(|shape| [(shape, false), (shape, true)])
        .filter(|((name, _), fails)| !(*fails && *name == "delayed"));
    let measured: Vec<_> = cases.map(|((name, shape), fails)| (name, fails, measure(*shape, fails))).collect();
    println!("{measured:?}");
    for (name, _, (allocated, charged)) in &measured {
        assert!(allocated <= charged && (SHARING.contains(name) || *charged < 2 * allocated), "{name}");
    }
    let waiting = |wanted: &str| measured.iter().find(|(name, ..)| **name == wanted).unwrap().2.0;
    assert!(waiting("traced").max(waiting("delayed")) <= waiting("bare") + 100);
}

#[test]
fn a_sleeping_package_is_charged_at_least_what_it_allocates() {
    let mut machine = machine_with(&["q".into()]);
    apply(
        &mut machine,
        Op::OpenSession(OpenSession { session: "s".into(), queues: vec!["q".into()], ..OpenSession::default() }),
    );
    let before = ALLOCATED.get();
    for id in (0..COUNT / 4).map(|n| n.to_string()) {
        let packages = vec![NewPackage { queue: "q".into(), id: id.clone(), ..NewPackage::default() }];
        apply(&mut machine, Op::Submit(Submit { packages, atomic: true }));
        let lease = Some(Lease { queue: "q".into(), fence: machine.package("q", &id).unwrap().fence.0, id });
        let waits = vec![Wait { name: "nap".into(), due: Some(Due::DelayMs(60_000)), ..Wait::default() }];
        apply(&mut machine, Op::Suspend(Suspend { lease, waits, ..Suspend::default() }));
    }
    let (allocated, charged) = ((ALLOCATED.get() - before) as u64, machine.summary().packages_bytes);
    assert!((allocated..2 * allocated).contains(&charged), "{allocated} allocated, {charged} charged");
}

#[test]
fn pauses_and_limits_are_charged_at_least_what_they_allocate() {
    fn key(n: usize) -> String {
        format!("{n:0MAX_KEY_BYTES$}")
    }
    let additions: [fn(String, usize) -> Op; 3] = [
        |queue, n| Op::PauseGroup(PauseGroup { queue, key: key(n), duration_ms: Some(60_000) }),
        |queue, n| {
            let limits = Some(GroupLimits { concurrency: Some(2), rate_limit: None });
            Op::UpdateGroup(UpdateGroup { queue, key: key(n), limits, reset: false })
        },
        |name, n| {
            let kind_concurrency = Some(KindConcurrency { limits: (0..=n).map(|n| (key(n), 1)).collect() });
            let settings = Some(QueueSettings { kind_concurrency, ..QueueSettings::default() });
            Op::UpdateQueue(UpdateQueue { name, settings, if_revision: None })
        },
    ];
    for add in additions {
        let mut machine = machine_with(&["q".into()]);
        let before = ALLOCATED.get();
        for n in 0..MAX_KIND_LIMITS {
            apply(&mut machine, add("q".into(), n));
        }
        let (allocated, charged) = ((ALLOCATED.get() - before) as u64, machine.summary().packages_bytes);
        assert!((allocated..3 * allocated).contains(&charged), "{allocated} allocated, {charged} charged");
    }
}

#[test]
fn the_copies_of_a_publish_share_one_payload() {
    const BYTES: usize = 500_000;
    let queues: Vec<_> = (0..100).map(|n| format!("q{n}")).collect();
    let mut machine = machine_with(&queues);
    let mut publish = |id: &str| {
        let package = Some(NewPackage { id: id.into(), payload: vec![7; BYTES].into(), ..NewPackage::default() });
        apply(
            &mut machine,
            Op::Publish(Publish { subject: "news".into(), package, queues: queues.clone(), ..Publish::default() }),
        );
        ALLOCATED.get()
    };
    let (first, second) = (publish("a"), publish("b"));
    assert!(second - first < 2 * BYTES as i64, "{} bytes", second - first);
    assert_eq!(machine.package("q99", "b").unwrap().body.unwrap().payload(), vec![7; BYTES]);
}
