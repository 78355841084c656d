//! Valid inputs from which the fuzzer starts.

use std::fs;
use std::path::{Path, PathBuf};

use prost::Message;
use wharf_base::proto::v1;
use wharf_machine::command::Batch;
use wharf_machine::{Machine, Meta};

use crate::record::{Encoder, Seed};

const SCHEMAS: [&str; 4] = [
    r#"{"type":"object","required":["a"],"properties":{"a":{"type":"integer","minimum":1,"multipleOf":0.5}},"additionalProperties":false}
{"a":3}"#,
    r##"{"$defs":{"n":{"prefixItems":[{"enum":[1,"x"]}],"items":{"$ref":"#/$defs/n"},"uniqueItems":true,"maxItems":3}},"$ref":"#/$defs/n"}
[1,["x"],[]]"##,
    r#"{"anyOf":[{"pattern":"^\\d{2,}[a-z\\s]*(x|\\u00e9)$","maxLength":9},{"not":{"const":null}}],"if":{"minLength":1},"then":true}
"12ax""#,
    r#"{"patternProperties":{"^a":{"contains":{},"minContains":2}},"dependentRequired":{"a":["b"]},"oneOf":[{}],"unevaluatedProperties":false}
{"a":[1,2],"b":0}"#,
];

/// Writes the seeds of a target into the directory `WHARF_FUZZ_CORPUS`, if that is set.
pub fn write(target: &str) {
    let Some(corpus) = std::env::var_os("WHARF_FUZZ_CORPUS") else { return };
    let seeds = match target {
        "protobuf" => messages(),
        "entry" => entries(),
        "record" => records(),
        "snapshot" => states(),
        _ => SCHEMAS.map(Into::into).into(),
    };
    for (number, seed) in seeds.iter().enumerate() {
        fs::write(Path::new(&corpus).join(format!("seed-{number}")), seed).unwrap();
    }
}

fn messages() -> Vec<Vec<u8>> {
    let package = v1::NewPackage::new("q", "payload").with_id("p").with_kind("k").with_priority(3);
    let submit = v1::SubmitStreamRequest { packages: vec![package.clone(), package], ..Default::default() };
    let completion = v1::Completion { queue: "q".into(), id: "p".into(), fence: 7, ..Default::default() };
    let done = v1::work_request::Request::Done(v1::Done { completions: vec![completion] });
    vec![submit.encode_to_vec(), v1::WorkRequest { request: Some(done), received_fence: 7 }.encode_to_vec()]
}

/// The fixture of every command, with those that create something first.
fn entries() -> Vec<Vec<u8>> {
    let fixtures = fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../fixtures/stored")).unwrap();
    let mut files: Vec<PathBuf> = fixtures.map(|file| file.unwrap().path()).collect();
    let rank = |name: &str| {
        ["raise", "create_queue", "create", "open", "submit", ""].iter().position(|start| name.starts_with(start))
    };
    files.sort_by_key(|file| (rank(&file.file_name().unwrap().to_string_lossy()), file.clone()));
    let decode = |file: &PathBuf| {
        let hex: String = fs::read_to_string(file).unwrap().split_whitespace().collect();
        (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap()).collect()
    };
    files.iter().map(decode).collect()
}

fn records() -> Vec<Vec<u8>> {
    let mut encoder = Encoder::new(Seed::new(0, 0), 1);
    encoder.committed(None);
    vec![encoder.finish().to_vec()]
}

/// The state after each of [`entries`].
fn states() -> Vec<Vec<u8>> {
    let mut machine = Machine::new();
    let apply = |(entry, index): (Vec<u8>, u64)| {
        machine.apply(Meta { index, term: 1 }, &Batch::decode(&entry[..]).ok()?).ok()?;
        let mut state = Vec::new();
        machine.freeze().write(&mut state).unwrap();
        Some(state)
    };
    entries().into_iter().zip(1..).filter_map(apply).collect()
}
