//! Checks that a fixed set of seeds still injects every kind of fault.
//!
//! A seed repeats a run only with the same binary. After a change to the product, a fault that a seed plans can come at a moment
//! when it has no effect, and the tests would silently stop covering it.

use std::collections::BTreeSet;

/// The most seeds that are tried in search of one fault.
const MAX_TRIED: usize = 30;

/// The names of the faults that took effect in a run.
pub type Covered = BTreeSet<String>;

/// Fails unless `covered` has all of `wanted`. For each fault that it lacks, the failure names a seed to add to the set: the
/// first of that fault's `candidates` whose `run` covers it.
pub fn assert_covers<Candidates: Iterator<Item = u64>>(
    covered: &Covered,
    wanted: impl IntoIterator<Item = &'static str>,
    candidates: impl Fn(&'static str) -> Candidates,
    run: impl Fn(u64) -> Covered,
) {
    let advice = |fault| match candidates(fault).take(MAX_TRIED).find(|seed| run(*seed).contains(fault)) {
        Some(seed) => format!("no fixed seed covers {fault}; add seed {seed}"),
        None => format!("no fixed seed covers {fault}, nor does any of {MAX_TRIED} others"),
    };
    let missing: Vec<String> = wanted.into_iter().filter(|fault| !covered.contains(*fault)).map(advice).collect();
    assert!(missing.is_empty(), "{}", missing.join("\n"));
}

/// A run in which only seed 12 loses power.
fn example(seed: u64) -> Covered {
    [if seed == 12 { "power_loss" } else { "kill" }.to_owned()].into()
}

#[test]
#[should_panic(expected = "no fixed seed covers power_loss; add seed 12")]
fn a_missing_fault_fails_with_a_seed_that_covers_it() {
    assert_covers(&example(1), ["kill", "power_loss"], |_| 2.., example);
}

#[test]
#[should_panic(expected = "no fixed seed covers wipe, nor does any of 30 others")]
fn the_search_is_bounded() {
    assert_covers(&example(1), ["wipe"], |_| 2.., example);
}
