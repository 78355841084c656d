//! Every kind of every group keeps starting while all of them have a backlog, and while their limits change.
//!
//! Groups are ordered or have no limit. A package that needs a place in both a full unordered group and a full kind has no
//! such guarantee: see `scripts/stories/kind_limits`.

use std::collections::BTreeMap;

use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use wharf_machine::command::*;
use wharf_machine::{Effect, version};

use crate::harness::Harness;
use crate::random::number;

const GROUPS: [&str; 3] = ["", "a", "b"];
const KINDS: [&str; 3] = ["x", "y", "z"];
/// The packages of each kind in each group.
const BACKLOG: usize = 2;
const STEPS: usize = 600;
/// Each package ahead of it in an ordered group can wait for all other packages.
const MAX_WAIT: usize = (KINDS.len() * BACKLOG) * (GROUPS.len() * KINDS.len() * BACKLOG);

fn settings(rng: &mut StdRng) -> Option<QueueSettings> {
    let limits = KINDS.into_iter().map(|kind| (kind.into(), rng.random_range(0..3))).filter(|(_, limit)| *limit > 0);
    let kind_concurrency = Some(KindConcurrency { limits: limits.collect() });
    let own = GroupLimits { concurrency: Some(rng.random_range(0..2)), rate_limit: None };
    let groups = Some(LimitsByGroup { limits: [("a".into(), own)].into() });
    let group_concurrency = Some(rng.random_range(0..2));
    Some(QueueSettings {
        kind_concurrency,
        groups,
        group_concurrency,
        keep_finished_count: Some(0),
        dedup_window_ms: Some(0),
        ..Default::default()
    })
}

fn submit(id: String, group: &str, kind: &str) -> Op {
    let flow = (!group.is_empty()).then(|| Flow { group: group.into(), ..Flow::default() }.into());
    let package = NewPackage { queue: "q".into(), id, kind: kind.into(), flow, ..NewPackage::default() };
    Op::Submit(Submit { packages: vec![package], atomic: true })
}

/// Each step completes the oldest lease, and submits another package like it.
fn run(seed: u64) {
    println!("WHARF_SEED={seed} cargo test -p wharf-machine starvation::");
    let (mut rng, mut harness) = (StdRng::seed_from_u64(seed), Harness::new());
    let (session, queues, concurrency) = ("w".into(), vec!["q".into()], rng.random_range(1..6));
    let mut ops = vec![
        Op::RaiseVersion(RaiseVersion { version: version::CURRENT }),
        Op::CreateQueue(CreateQueue { name: "q".into(), settings: settings(&mut rng) }),
        Op::OpenSession(OpenSession { session, queues, concurrency, max_in_flight: concurrency, ..Default::default() }),
    ];
    let (mut last_done, mut running) = (BTreeMap::new(), Vec::new());
    for (group, kind) in GROUPS.into_iter().flat_map(|group| KINDS.map(|kind| (group, kind))) {
        ops.extend((0..BACKLOG).map(|n| submit(format!("{group}{kind}{n}"), group, kind)));
        last_done.insert(format!("{group}/{kind}"), 0);
    }
    for step in 0..STEPS {
        for effect in harness.apply(ops).unwrap_or_else(|why| panic!("{why}")).effects {
            if let Effect::Deliver { deliveries, .. } = effect {
                running.extend(deliveries);
            }
        }
        let done = running.remove(0);
        let (group, kind) = (done.body.group().map_or("", |key| key), done.body.kind());
        last_done.insert(format!("{group}/{kind}"), step);
        assert!(last_done.values().all(|last| step - last <= MAX_WAIT), "at step {step}: {last_done:?}");
        let (id, fence) = (done.body.id().to_string(), done.fence.0);
        let completions = vec![Completion { queue: "q".into(), id, fence, ..Completion::default() }];
        ops = vec![Op::Complete(Complete { speaker: None, completions }), submit(step.to_string(), group, kind)];
        if rng.random_bool(0.01) {
            ops.push(Op::UpdateQueue(UpdateQueue {
                name: "q".into(),
                settings: settings(&mut rng),
                if_revision: None,
            }));
        }
    }
}

#[test]
fn no_kind_or_group_starves() {
    match number("WHARF_SEED") {
        Some(seed) => run(seed),
        None => (0..number("WHARF_SEEDS").unwrap_or(6)).for_each(run),
    }
}
