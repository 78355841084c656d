//! Valid inputs from which the fuzzer starts.

use std::fs;
use std::path::{Path, PathBuf};

use prost::Message;
use wharf_base::proto::v1;
use wharf_machine::command::Batch;
use wharf_machine::{Machine, Meta};

use crate::record::{Encoder, Seed};

const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../fixtures");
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

/// The fixture of every command.
fn entries() -> Vec<Vec<u8>> {
    let fixtures = fs::read_dir(Path::new(FIXTURES).join("stored")).unwrap();
    let files: Vec<PathBuf> = fixtures.map(|file| file.unwrap().path()).collect();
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

/// The format of `tests/fixtures/logs`.
#[derive(Message)]
struct Logs {
    #[prost(message, repeated, tag = "1")]
    entries: Vec<Entry>,
}

#[derive(Message)]
struct Entry {
    #[prost(uint64, tag = "1")]
    index: u64,
    #[prost(uint64, tag = "2")]
    term: u64,
    #[prost(message, tag = "3")]
    batch: Option<Batch>,
}

/// States along the stored random runs.
fn states() -> Vec<Vec<u8>> {
    let logs = zstd::decode_all(fs::File::open(Path::new(FIXTURES).join("logs/v5.zst")).unwrap()).unwrap();
    let (mut machine, mut states) = (Machine::new(), Vec::new());
    for Entry { index, term, batch } in Logs::decode(&logs[..]).unwrap().entries {
        if index == 1 {
            machine = Machine::new();
        }
        match batch {
            Some(batch) => drop(machine.apply(Meta { index, term }, &batch).unwrap()),
            None => machine.skip(Meta { index, term }),
        }
        if index % 25 == 0 {
            let mut state = Vec::new();
            machine.freeze().write(&mut state).unwrap();
            states.push(state);
        }
    }
    states
}
