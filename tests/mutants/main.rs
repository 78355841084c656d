//! Every planted fault makes some test fail. This needs the `faults` feature; `.ci/full` runs it.

mod simulation;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::LazyLock;

use serde_json::Value;
use wharf_testkit::mutants::{Layer, survivors_of};

/// The binary and package directory of each test target, built with planted faults.
static TESTS: LazyLock<BTreeMap<String, (PathBuf, PathBuf)>> = LazyLock::new(|| {
    let mut cargo = Command::new(env!("CARGO"));
    // Build scripts watch the variables that Cargo set for this test, and would make everything rebuild.
    for (name, _) in std::env::vars_os() {
        if name.to_str().is_some_and(|name| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_")) {
            cargo.env_remove(name);
        }
    }
    cargo.args(["test", "--no-run", "--message-format=json-render-diagnostics", "--features=wharf-testkit/faults"]);
    // None of these targets needs the `wharf` binary, which must not be built with the faults.
    cargo.args(["--workspace", "--lib", "--test=machine"]).args((!cfg!(debug_assertions)).then_some("--release"));
    let output = cargo.stderr(Stdio::inherit()).output().expect("cargo runs");
    assert!(output.status.success(), "the tests do not build");
    let messages = serde_json::Deserializer::from_slice(&output.stdout).into_iter::<Value>().flatten();
    let tests = messages.filter(|message| message["profile"]["test"] == true).filter_map(|message| {
        let package = PathBuf::from(message["manifest_path"].as_str()?).parent()?.to_owned();
        Some((message["target"]["name"].as_str()?.to_owned(), (message["executable"].as_str()?.into(), package)))
    });
    tests.collect()
});

fn tests(target: &str, filter: &str) -> Command {
    let (binary, package) = &TESTS[target];
    let mut command = Command::new(binary);
    command.arg(filter).current_dir(package);
    command
}

#[test]
fn mutants_are_caught_by_the_machine_tests() {
    assert_eq!(survivors_of(Layer::Machine, |by| tests("machine", by)), []);
}

#[test]
fn mutants_are_caught_by_unit_tests() {
    let unit_tests = |by: &str| {
        let (package, filter) = by.split_once("::").expect("the name starts with its crate");
        tests(&format!("wharf_{package}"), filter)
    };
    assert_eq!(survivors_of(Layer::Unit, unit_tests), []);
}
