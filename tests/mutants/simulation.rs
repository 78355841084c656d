//! Each planted fault of the simulation layer must make some seed fail with the invariant that it breaks.

use std::collections::BTreeSet;
use std::process::Command;

use wharf_base::types::mutant::Mutant;
use wharf_testkit::mutants::{Layer, Planted, of, plant};
use wharf_testkit::report::{Report, Verdict};

/// The seeds that are tried for each mutant, in order.
const SEEDS: std::ops::Range<u64> = 1..21;

fn run(seed: u64, mutant: Option<Mutant>) -> Option<Report> {
    let mut sim = Command::new(env!("CARGO_BIN_EXE_wharf-testkit"));
    sim.args(["sim", "--json", "--seed", &seed.to_string()]);
    let output = plant(&mut sim, mutant).output().expect("it runs");
    serde_json::from_slice(&output.stdout).ok()
}

fn catches(seed: u64, planted: &Planted) -> bool {
    let Some(report) = run(seed, Some(planted.mutant)) else { return false };
    let found = report.violations.iter().find(|violation| violation.contains(planted.by));
    if let Some(found) = found {
        println!("{:?} (breaks: {}): seed {seed}: {found}", planted.mutant, planted.promise);
    }
    report.verdict == Verdict::Fail && found.is_some()
}

#[test]
fn mutants_are_caught_by_a_seed() {
    let (mut survivors, mut caught_by) = (Vec::new(), BTreeSet::new());
    for planted in of(Layer::Simulation) {
        match SEEDS.into_iter().find(|seed| catches(*seed, planted)) {
            Some(seed) => drop(caught_by.insert(seed)),
            None => survivors.push(planted.mutant),
        }
    }
    assert_eq!(survivors, []);
    for seed in caught_by {
        let report = run(seed, None).expect("a run without a mutant has a report");
        assert_ne!(report.verdict, Verdict::Fail, "seed {seed} fails without a mutant, so it proves nothing about one");
    }
}
