//! The limits of a mailbox, and the payload of a package that continues.

use wharf_base::proto::internal::PayloadLocation;
use wharf_base::types::limits::{MAX_MAILBOX_BYTES, MAX_MAILBOX_MESSAGES};
use wharf_base::types::stored::{PayloadFile, StoredPayload};
use wharf_machine::command::*;
use wharf_machine::{Machine, Meta, Reject, version};

const PAYLOAD_BYTES: usize = 1_000;

fn apply(machine: &mut Machine, op: Op) -> Result<Reply, Reject> {
    let batch = Batch { wall: 1, commands: vec![Command { op: Some(op) }], ..Batch::default() };
    machine.apply(Meta { index: machine.applied_index() + 1, term: 1 }, &batch).unwrap().outcomes.remove(0).result
}

/// A machine in which `q/a` is leased.
fn leased() -> Machine {
    let mut machine = Machine::new();
    let new = NewPackage {
        queue: "q".into(),
        id: "a".into(),
        payload: vec![1; PAYLOAD_BYTES].into(),
        ..NewPackage::default()
    };
    let worker = OpenSession {
        session: "w".into(),
        queues: vec!["q".into()],
        max_in_flight: 1,
        concurrency: 1,
        ..OpenSession::default()
    };
    for op in [
        Op::RaiseVersion(RaiseVersion { version: version::WORKFLOWS }),
        Op::CreateQueue(CreateQueue { name: "q".into(), settings: None }),
        Op::Submit(Submit { packages: vec![new], atomic: true }),
        Op::OpenSession(worker),
    ] {
        apply(&mut machine, op).unwrap();
    }
    machine
}

#[test]
fn a_full_mailbox_refuses_the_sender() {
    for (len, count, limit, unit) in [
        (0, MAX_MAILBOX_MESSAGES, MAX_MAILBOX_MESSAGES, "messages"),
        (MAX_MAILBOX_BYTES / 8 - "m".len(), 8, MAX_MAILBOX_BYTES, "message bytes"),
    ] {
        let mut machine = leased();
        let message = Signal {
            queue: "q".into(),
            id: "a".into(),
            name: "m".into(),
            value: vec![0; len].into(),
            ..Signal::default()
        };
        let send = Op::SendMessage(SendMessage { message: Some(message), ..SendMessage::default() });
        let refused = (0..=count).find_map(|sent| Some((sent, apply(&mut machine, send.clone()).err()?)));
        assert_eq!(refused, Some((count, Reject::StepLimit { step: "m".into(), limit: limit as u64, unit })));
        assert_eq!(machine.unread_messages("q"), count as u64);
    }
}

#[test]
fn a_move_to_disk_does_not_bring_back_the_payload_from_before_a_continuation() {
    replace_during_move(|lease| {
        vec![Op::ContinueAs(ContinueAs {
            lease: Some(lease),
            payload: vec![2; PAYLOAD_BYTES].into(),
            ..ContinueAs::default()
        })]
    });
}

#[test]
fn a_move_to_disk_does_not_undo_a_correction() {
    replace_during_move(|Lease { queue, id, fence }| {
        let failed = vec![Failed { queue: queue.clone(), id: id.clone(), fence, permanent: true, ..Failed::default() }];
        let retry =
            RetryJob { to: queue.clone(), queue, id, if_revision: None, payload: Some(vec![2; PAYLOAD_BYTES].into()) };
        vec![Op::Fail(Fail { speaker: None, failed }), Op::RetryJob(retry)]
    });
}

fn replace_during_move(commands: fn(Lease) -> Vec<Op>) {
    let mut machine = leased();
    let found = machine.freeze().payloads(|_| true).next().unwrap();
    for op in commands(Lease { queue: "q".into(), id: "a".into(), fence: machine.package("q", "a").unwrap().fence.0 }) {
        apply(&mut machine, op).unwrap();
    }
    let location = PayloadLocation {
        file: 1,
        len: PAYLOAD_BYTES as u32,
        crc: crc32c::crc32c(found.body.payload()),
        ..PayloadLocation::default()
    };
    machine.relocate(&found, StoredPayload::new(PayloadFile::new(1, 0), location));
    assert_eq!(machine.package("q", "a").unwrap().body.unwrap().payload(), [2; PAYLOAD_BYTES]);
}
