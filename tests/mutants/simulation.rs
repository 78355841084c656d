//! Each planted fault of the simulation layer must make its seed fail with the invariant that it breaks.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::process::Command;

use wharf_base::types::mutant::Mutant;
use wharf_testkit::mutants::{Layer, Planted, of, plant};
use wharf_testkit::report::{Report, Verdict};

/// The seed that catches every mutant except those in `SEEDS`.
const DEFAULT_SEED: u64 = 1;
/// The mutants that show only after a particular sequence of faults.
const SEEDS: &[(Mutant, u64)] = &[(Mutant::StaleRead, 2), (Mutant::DropCheckpoint, 2)];
/// A change to the product changes what a seed does. If one no longer catches its mutant, the failure names one of these instead.
const CANDIDATES: RangeInclusive<u64> = 1..=20;

fn seed_of(planted: &Planted) -> u64 {
    SEEDS.iter().find(|(mutant, _)| *mutant == planted.mutant).map_or(DEFAULT_SEED, |(_, seed)| *seed)
}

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

/// Searches for a seed to replace the one that has missed this mutant.
fn advice(planted: &Planted) -> String {
    let (mutant, missed) = (planted.mutant, seed_of(planted));
    match CANDIDATES.filter(|seed| *seed != missed).find(|seed| catches(*seed, planted)) {
        Some(seed) => format!("seed {missed} misses {mutant:?}; put (Mutant::{mutant:?}, {seed}) in SEEDS"),
        None => format!("seed {missed} misses {mutant:?}, and so do the seeds {CANDIDATES:?}"),
    }
}

#[test]
fn each_mutant_is_caught_by_its_seed() {
    let missed: Vec<String> =
        of(Layer::Simulation).filter(|planted| !catches(seed_of(planted), planted)).map(advice).collect();
    assert!(missed.is_empty(), "{}", missed.join("\n"));
}

#[test]
fn those_seeds_pass_without_a_mutant() {
    for seed in of(Layer::Simulation).map(seed_of).collect::<BTreeSet<_>>() {
        let report = run(seed, None).expect("a run without a mutant has a report");
        assert_ne!(report.verdict, Verdict::Fail, "seed {seed} fails without a mutant, so it proves nothing about one");
    }
}
