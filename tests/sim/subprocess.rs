//! Runs a simulation in its own process, which makes it repeatable (see `wharf_testkit::sim::entropy`).
//!
//! The test starts this binary again with its own name as the filter. An environment variable tells that process to do the run,
//! and names the file for its result.

use std::path::{Path, PathBuf};
use std::process::{Child, Command};

use serde::Serialize;
use serde::de::DeserializeOwned;

const RESULT_VARIABLE: &str = "WHARF_SIM_LEAVE";

/// In such a child process, does the run, saves its result and returns true. Otherwise returns false.
pub fn run_if_child<T: Serialize>(run: impl FnOnce() -> T) -> bool {
    let Some(path) = std::env::var_os(RESULT_VARIABLE) else { return false };
    let result = serde_json::to_vec(&run()).expect("the result is serializable");
    std::fs::write(path, result).expect("the result is written");
    true
}

/// The seed that `WHARF_SEED` selects. A child process always has one.
pub fn chosen_seed() -> Option<u64> {
    std::env::var("WHARF_SEED").ok().map(|seed| seed.parse().expect("WHARF_SEED is a number"))
}

/// Runs the test for one seed in a child process, and returns its result.
pub fn run_one<T: DeserializeOwned>(test: &str, seed: u64) -> T {
    let [result] = run_all(test, [seed]);
    result
}

/// Runs the test for these seeds in parallel child processes, and returns their results.
pub fn run_all<T: DeserializeOwned, const N: usize>(test: &str, seeds: [u64; N]) -> [T; N] {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut number = 0;
    let runs = seeds.map(|seed| {
        number += 1;
        start(test, seed, dir.path(), number)
    });
    runs.map(result_of)
}

fn start(test: &str, seed: u64, dir: &Path, number: usize) -> (Child, PathBuf) {
    let result = dir.join(number.to_string());
    let program = std::env::current_exe().expect("the test binary");
    let mut command = Command::new(program);
    command
        .args([test, "--exact", "--include-ignored", "--nocapture"])
        .env(RESULT_VARIABLE, &result)
        .env("WHARF_SEED", seed.to_string());
    (command.spawn().expect("a process"), result)
}

fn result_of<T: DeserializeOwned>((mut process, result): (Child, PathBuf)) -> T {
    assert!(process.wait().expect("the process exits").success(), "a run failed, see above");
    serde_json::from_slice(&std::fs::read(result).expect("the result file")).expect("a valid result")
}
