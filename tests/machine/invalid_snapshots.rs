//! A snapshot whose records decode, but refer to slots that it does not have, is rejected.

use prost::Message as _;
use wharf_base::proto::internal::snapshot_record::Record;
use wharf_base::proto::internal::snapshot_sweep::Work;
use wharf_base::proto::internal::{SnapshotRecord, SnapshotSweep};
use wharf_machine::command::{Batch, Command, CreateQueue, NewPackage, Op, OpenSession, Submit};
use wharf_machine::{Machine, Meta};

/// The records of one queue, one session and one leased package.
fn records() -> Vec<Record> {
    let package = NewPackage { queue: "q".into(), id: "p".into(), ..NewPackage::default() };
    let session =
        OpenSession { session: "s".into(), queues: vec!["q".into()], max_in_flight: 1, ..OpenSession::default() };
    let ops = [
        Op::CreateQueue(CreateQueue { name: "q".into(), settings: None }),
        Op::Submit(Submit { packages: vec![package], atomic: true }),
        Op::OpenSession(session),
    ];
    let batch = Batch { commands: ops.map(|op| Command { op: Some(op) }).into(), ..Batch::default() };
    let mut machine = Machine::new();
    machine.apply(Meta { index: 1, term: 1 }, &batch).unwrap();
    assert_eq!(machine.summary().leases, 1);

    let mut bytes = Vec::new();
    machine.freeze().write(&mut bytes).unwrap();
    let mut rest = &bytes[..];
    std::iter::from_fn(|| SnapshotRecord::decode_length_delimited(&mut rest).ok()?.record).collect()
}

fn restore(records: Vec<Record>) -> Result<(), String> {
    let mut bytes = Vec::new();
    let before_end = records.len() as u64 - 1;
    for mut record in records {
        if let Record::End(end) = &mut record {
            end.records = before_end;
        }
        SnapshotRecord { record: Some(record) }.encode_length_delimited(&mut bytes).unwrap();
    }
    Machine::restore(&mut &bytes[..]).map(drop).map_err(|error| error.to_string())
}

#[test]
fn a_lease_needs_a_session() {
    let with_session = |session| {
        let mut records = records();
        for record in &mut records {
            if let Record::Package(package) = record {
                package.session = session;
            }
        }
        restore(records)
    };
    with_session(Some(0)).unwrap();
    for session in [Some(1), Some(u32::MAX - 1), None] {
        assert!(with_session(session).unwrap_err().contains("a lease of a session that is not there"));
    }
}

#[test]
fn a_subscription_needs_a_queue() {
    let with_queue = |queue| {
        let mut records = records();
        for record in &mut records {
            if let Record::Session(session) = record {
                session.queues = vec![queue];
            }
        }
        restore(records)
    };
    with_queue(0).unwrap();
    for queue in [1, u32::MAX] {
        assert!(with_queue(queue).unwrap_err().contains("a session of a queue that is not there"));
    }
}

#[test]
fn a_sweep_needs_a_queue() {
    let with_queue = |queue| {
        let mut records = records();
        let sweep = SnapshotSweep { queue, work: Some(Work::Purge(0)), ..SnapshotSweep::default() };
        records.insert(records.len() - 1, Record::Sweep(sweep));
        restore(records)
    };
    with_queue(0).unwrap();
    assert!(with_queue(1).unwrap_err().contains("a sweep of a queue that is not there"));
}
