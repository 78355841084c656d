//! Repeats a scheduling run with tokens, payloads and a tight memory budget, which its reference model does not cover.

use wharf_base::proto::internal::change_access::{Change, Create, Disable, Enable, Permit, Revoke, Rotate};
use wharf_machine::command::{ChangeAccess, Lease, NewPackage, Op, SetNodeMemory};
use wharf_machine::{Effect, Machine};

use super::Log;
use crate::harness::Harness;

/// Queue, id and fence of each delivery that has not been settled.
type Leases = Vec<(String, String, u64)>;

pub fn rerun(log: Log) -> Log {
    let (mut harness, mut leases) = (Harness::new(), Leases::new());
    let (mut refusals, mut deliveries) = (0, 0);
    for (meta, batch) in log {
        let Some(batch) = batch else { continue };
        (harness.ticks, harness.wall, harness.term) = (batch.ticks, batch.wall, meta.term);
        let mut ops: Vec<Op> = batch.commands.into_iter().filter_map(|command| command.op).collect();
        ops.iter_mut().for_each(|op| adapt(op, meta.index, &harness.machine, &mut leases));
        for ops in [ops, administer(meta.index)].into_iter().filter(|ops| !ops.is_empty()) {
            let applied = harness.apply(ops).unwrap_or_else(|why| panic!("{why}"));
            refusals += format!("{:?}", applied.outcomes).matches("MemoryBudget").count();
            for effect in &applied.effects {
                let Effect::Deliver { deliveries: sent, .. } = effect else { continue };
                for delivery in sent {
                    deliveries += 1;
                    leases.push((delivery.body.queue().to_string(), delivery.body.id().to_string(), delivery.fence.0));
                }
            }
        }
    }
    assert!(refusals >= 10 && deliveries >= 10, "adjust the budget: {refusals} refusals, {deliveries} deliveries");
    harness.log()
}

/// Adds payloads and session owners, and replaces the fences and revisions of the original run.
fn adapt(op: &mut Op, index: u64, machine: &Machine, leases: &mut Leases) {
    // On both sides of the size above which payloads are not charged to the budget.
    let fill = |package: &mut NewPackage| package.payload = vec![b'p'; [0, 64, 65, 900][index as usize % 4]].into();
    match op {
        Op::Submit(submit) => submit.packages.iter_mut().for_each(fill),
        Op::Publish(publish) => publish.package.iter_mut().for_each(fill),
        Op::OpenSession(hello) => hello.owner = if index.is_multiple_of(5) { "admin" } else { "ci" }.into(),
        Op::Complete(complete) => {
            for (done, lease) in complete.completions.iter_mut().zip(std::iter::from_fn(|| leases.pop())) {
                (done.queue, done.id, done.fence) = lease;
                done.children.iter_mut().for_each(fill);
            }
        }
        Op::Fail(fail) => {
            for (failed, lease) in fail.failed.iter_mut().zip(std::iter::from_fn(|| leases.pop())) {
                (failed.queue, failed.id, failed.fence) = lease;
            }
        }
        Op::ReleaseAndPause(pause) => pause.lease = leases.pop().map(|(queue, id, fence)| Lease { queue, id, fence }),
        Op::FireSchedules(fire) => {
            for firing in &mut fire.firings {
                firing.revision = machine.schedule(&firing.name).map(|view| view.revision.0).unwrap_or_default();
            }
        }
        _ => {}
    }
}

/// Cycles through the life of a token, and through budgets of about 10, 2 and 5 kB.
fn administer(index: u64) -> Vec<Op> {
    let access = |name: &str, change| Op::ChangeAccess(ChangeAccess { name: name.into(), change: Some(change) });
    let hash = format!("hash-{index}").into();
    vec![match index % 50 {
        1 => access("admin", Change::Enable(Enable { hash, only_first: false })),
        2 => access("ci", Change::Create(Create { allow: vec!["work:*".into()], hash, lifetime_ms: 8_000 })),
        3 => Op::SetNodeMemory(SetNodeMemory { bytes: 120_000 }),
        12 => access("ci", Change::Rotate(Rotate { hash, overlap_ms: 2_000, lifetime_ms: None })),
        20 => access("ci", Change::Permit(Permit { allow: vec!["submit:a".into()] })),
        25 => Op::SetNodeMemory(SetNodeMemory { bytes: 24_000 }),
        30 => access("admin", Change::Revoke(Revoke {})),
        38 => Op::SetNodeMemory(SetNodeMemory { bytes: 60_000 }),
        42 => access("ci", Change::Revoke(Revoke {})),
        47 => access("admin", Change::Disable(Disable {})),
        _ => return Vec::new(),
    }]
}
