//! Fuzz targets for libFuzzer. `tests/fuzz/run` builds and runs them; `WHARF_FUZZ_TARGET` selects one.
//!
//! Parsers that are private to their crates are compiled in from their source files.
#![no_main]

#[allow(dead_code)]
#[path = "../../src/storage/wal/record.rs"]
mod record;
#[allow(dead_code)]
#[path = "../../src/server/api"]
mod api {
    #[path = "admission/schema/mod.rs"]
    pub mod schema;
    pub mod text;
}
mod seeds;

use std::sync::LazyLock;

use bytes::Bytes;
use prost::Message;
use wharf_base::proto::{codec, v1};
use wharf_machine::Machine;
use wharf_machine::command::Batch;
use wharf_machine::entry::Step;
use wharf_storage::{disk, log};

static TARGET: LazyLock<String> = LazyLock::new(|| std::env::var("WHARF_FUZZ_TARGET").expect("WHARF_FUZZ_TARGET"));

libfuzzer_sys::fuzz_target!(init: seeds::write(&TARGET), |input: &[u8]| match TARGET.as_str() {
    "protobuf" => protobuf(input),
    "entry" => entry(input),
    "record" => record(input),
    "snapshot" => snapshot(input),
    "schema" => schema(input),
    other => panic!("unknown target {other}"),
});

/// The scans that the codec runs on a request before prost decodes it.
fn protobuf(input: &[u8]) {
    let input = Bytes::copy_from_slice(input);
    drop(codec::decode_bounded::<v1::SubmitStreamRequest>(input.clone()));
    drop(codec::decode_bounded::<v1::WorkRequest>(input));
}

/// The row format inside a log entry.
fn entry(input: &[u8]) {
    for command in Batch::decode(Bytes::copy_from_slice(input)).iter().flat_map(|batch| &batch.commands) {
        drop(Step::read(command));
    }
}

/// A log record, with a valid checksum so that its body is decoded.
fn record(input: &[u8]) {
    let (mut bytes, seed) = (input.to_vec(), record::Seed::new(0, 0));
    if let Some(length) = input.get(4..8).map(|length| u32::from_le_bytes(length.try_into().unwrap()) as usize)
        && let Some(checked) = input.get(4..record::HEADER_BYTES + length)
    {
        bytes[..4].copy_from_slice(&crc32c::crc32c_append(crc32c::crc32c(&[0; 16]), checked).to_le_bytes());
    }
    if let Ok(found) = record::read(&bytes, seed) {
        assert!(found.size < bytes.len() + record::ALIGN);
    }
    record::later_flush(&bytes, 0, seed, 0);
}

/// The state in a snapshot or backup. A state that loads and passes its checks survives a round trip.
fn snapshot(mut input: &[u8]) {
    let Ok(machine) = Machine::restore(&mut input) else { return };
    if machine.check().is_empty() {
        let mut written = Vec::new();
        machine.freeze().write(&mut written).unwrap();
        assert_eq!(Machine::restore(&mut &written[..]).unwrap().freeze().hash(), machine.freeze().hash());
    }
}

/// A JSON Schema on the first line, and a payload after it.
fn schema(input: &[u8]) {
    let (schema, payload) = input.split_at(input.iter().position(|byte| *byte == b'\n').unwrap_or(input.len()));
    if let Ok(schema) = api::schema::Schema::compile(schema) {
        schema.check(payload);
    }
}
