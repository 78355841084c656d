//! Benchmarks encoding commands, which the leader does once, and decoding them, which every node does.

use bytes::Bytes;
use divan::Bencher;
use divan::counter::{BytesCount, ItemsCount};
use prost::Message as _;
use wharf::machine::command::{Batch, Command, Complete, Completion, NewPackage, Op, Submit};
use wharf::machine::entry::Step;
use wharf::machine::{rows, version};

#[global_allocator]
static ALLOCATOR: wharf::allocator::Allocator = wharf::allocator::Allocator;

/// Packages per batch.
const GROUP: usize = 256;
/// Payload bytes per package.
const SIZES: [usize; 3] = [0, 256, 4 << 10];

fn main() {
    divan::main();
}

#[divan::bench(args = SIZES)]
fn encode_submits(bencher: Bencher, payload: usize) {
    encode(bencher, &submits(payload));
}

#[divan::bench(args = SIZES)]
fn decode_submits(bencher: Bencher, payload: usize) {
    decode(bencher, &submits(payload));
}

#[divan::bench]
fn encode_completions(bencher: Bencher) {
    encode(bencher, &completions());
}

#[divan::bench]
fn decode_completions(bencher: Bencher) {
    decode(bencher, &completions());
}

fn encode(bencher: Bencher, command: &Command) {
    let frame = || rows::frame(divan::black_box(command), version::CURRENT).bytes;
    bencher.counter(ItemsCount::new(GROUP)).counter(BytesCount::new(frame().len())).bench_local(frame);
}

/// Decodes as `apply` does, with payloads as slices of the entry.
fn decode(bencher: Bencher, command: &Command) {
    let bytes = Bytes::from(rows::frame(command, version::CURRENT).bytes);
    let bencher = bencher.counter(ItemsCount::new(GROUP)).counter(BytesCount::new(bytes.len()));
    bencher.bench_local(|| {
        let batch = Batch::decode(divan::black_box(&bytes).clone()).expect("decode the batch");
        divan::black_box_drop(Step::read(&batch.commands[0]).expect("decode the rows"));
    });
}

fn command(op: Op) -> Command {
    Command { op: Some(op) }
}

fn submits(payload: usize) -> Command {
    let package = |number| NewPackage {
        queue: "jobs".to_owned(),
        id: id(number),
        payload: Bytes::from(vec![b'x'; payload]),
        content_hash: number as u64,
        ..NewPackage::default()
    };
    command(Op::Submit(Submit { packages: (0..GROUP).map(package).collect(), atomic: false }))
}

fn completions() -> Command {
    let completion = |number| Completion {
        queue: "jobs".to_owned(),
        id: id(number),
        fence: 1_000_000 + number as u64,
        ..Completion::default()
    };
    command(Op::Complete(Complete { speaker: None, completions: (0..GROUP).map(completion).collect() }))
}

/// As long as the ids that the API generates.
fn id(number: usize) -> String {
    format!("01890a5d-ac96-774b-bcce-{number:012x}")
}
