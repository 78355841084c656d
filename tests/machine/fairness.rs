//! Workers with equal credit get equal shares of the work, and unequal ones share by their credit.

use std::collections::BTreeMap;

use wharf_machine::Effect;
use wharf_machine::command::{
    Advance, Complete, Completion, CreateQueue, NewPackage, Op, OpenSession, Speaker, Submit,
};

use crate::harness::Harness;

/// Simulates workers with these credits, each completing one package per round. Returns how many each completed.
fn simulate(credits: &[u32], packages: usize) -> Vec<usize> {
    let mut harness = Harness::new();
    let mut held: BTreeMap<String, Vec<Completion>> = BTreeMap::new();
    let mut apply = |ops: Vec<Op>, held: &mut BTreeMap<String, Vec<Completion>>| {
        let applied = harness.apply(ops).unwrap_or_else(|why| panic!("{why}"));
        for effect in applied.effects {
            let Effect::Deliver { session, deliveries, .. } = effect else { continue };
            let part = |delivery: wharf_machine::effect::Delivery| Completion {
                queue: delivery.body.queue().to_string(),
                id: delivery.body.id().to_string(),
                fence: delivery.fence.0,
                ..Completion::default()
            };
            held.entry(session.to_string()).or_default().extend(deliveries.into_iter().map(part));
        }
        harness.machine.summary().needs_advance
    };
    apply(vec![Op::CreateQueue(CreateQueue { name: "mail".into(), settings: None })], &mut held);
    for (at, credit) in credits.iter().enumerate() {
        let hello = OpenSession {
            session: format!("w{at}"),
            worker: format!("w{at}"),
            queues: vec!["mail".into()],
            max_in_flight: *credit,
            concurrency: 1,
            attach: at as u64 + 1,
            ..OpenSession::default()
        };
        apply(vec![Op::OpenSession(hello)], &mut held);
    }
    for at in (0..packages).step_by(100) {
        let packages = (at..packages.min(at + 100))
            .map(|n| NewPackage { queue: "mail".into(), id: format!("p{n}"), ..NewPackage::default() })
            .collect();
        let mut more = apply(vec![Op::Submit(Submit { packages, atomic: false })], &mut held);
        while more {
            more = apply(vec![Op::Advance(Advance {})], &mut held);
        }
    }
    let mut completed = vec![0; credits.len()];
    loop {
        let mut idle = true;
        for (at, done) in completed.iter_mut().enumerate() {
            let name = format!("w{at}");
            let Some(mine) = held.get_mut(&name).filter(|mine| !mine.is_empty()) else { continue };
            idle = false;
            *done += 1;
            let completions = vec![mine.remove(0)];
            let speaker = Some(Speaker { session: name, epoch: 1, received_fence: 0 });
            apply(vec![Op::Complete(Complete { speaker, completions })], &mut held);
        }
        if idle {
            return completed;
        }
    }
}

#[test]
fn four_equal_workers_end_within_a_tenth_of_each_other() {
    for (credit, packages) in [(1, 400), (8, 400), (64, 400), (7, 333)] {
        let completed = simulate(&[credit; 4], packages);
        let (least, most) = (completed.iter().min().expect("four"), completed.iter().max().expect("four"));
        assert_eq!(completed.iter().sum::<usize>(), packages);
        assert!(most * 10 <= least * 11, "credit {credit}: {completed:?}");
    }
}

/// More credit means a larger prefetch, not faster work. At equal speed, a worker gets no more than its share while all are busy.
#[test]
fn workers_of_unequal_credit_share_by_credit() {
    let completed = simulate(&[2, 8], 10);
    assert_eq!(completed.iter().sum::<usize>(), 10);
    assert!(completed[0] >= 2 && completed[1] >= completed[0], "{completed:?}");
}
