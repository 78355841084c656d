//! The report and verdict of a simulation or chaos run.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::checkers::{self, Violation, accepted_fence, attributes, completed_once, invented, linearizable, lost};
use super::history::{Answer, Event, History};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    Pass,
    Fail,
    /// No violation was found, but a planned fault had no effect or a check was cut short.
    Inconclusive,
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Verdict::Pass => "pass",
            Verdict::Fail => "FAIL",
            Verdict::Inconclusive => "inconclusive",
        })
    }
}

/// The JSON object that `wharf sim --json` prints.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Report {
    pub seed: u64,
    pub verdict: Verdict,
    /// Calls and settlements that clients and workers made.
    pub operations: u64,
    pub confirmed: u64,
    pub lost: u64,
    pub invented: u64,
    pub completed_twice: u64,
    pub stale_accepted: u64,
    /// The number of violations of each invariant, by name.
    #[serde(default)]
    pub invariants: BTreeMap<String, u64>,
    /// Packages and attributes whose linearizability search was cut off. Any prevent a pass.
    #[serde(default)]
    pub undecided: u64,
    /// Planned faults that had no effect. Any prevent a pass.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missed: Vec<String>,
    /// How often a node fell behind the others' logs and received the leader's snapshot.
    #[serde(default)]
    pub snapshots_installed: u64,
    /// Snapshot parts on the disks at the end of a simulation.
    #[serde(default)]
    pub snapshot_parts: u64,
    /// The same for payload files.
    #[serde(default)]
    pub payload_files: u64,
    /// How often each kind of fault took effect.
    pub faults: BTreeMap<String, u64>,
    /// For each kind of fault, the longest gap between confirmations that overlapped it.
    pub longest_gap_ms: BTreeMap<String, u64>,
    pub violations: Vec<String>,
    /// Simulated seconds.
    pub seconds: f64,
    /// A hash of a simulation's history and disks. The same seed and build give the same digest.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub digest: String,
}

/// A fault that took effect.
#[derive(Clone, Debug)]
pub struct Landed {
    pub name: String,
    pub from: Duration,
    pub until: Duration,
}

/// The raw results of a run, from which its [`Report`] is computed.
pub struct RunData<'a> {
    pub seed: u64,
    pub history: &'a History,
    pub landed: &'a [Landed],
    /// Planned faults that had no effect.
    pub missed: Vec<String>,
    pub snapshots_installed: u64,
    /// The history's time at the start of the run.
    pub epoch: Duration,
    pub elapsed: Duration,
    pub digest: String,
}

impl Report {
    /// The report for a history alone, in which all work must have finished.
    pub fn of_history(history: &History) -> Self {
        let mut times = history.records().iter().map(|record| Duration::from_micros(record.at_us));
        let began = times.next().unwrap_or_default();
        let ended = times.next_back().unwrap_or(began);
        let run = RunData {
            seed: 0,
            history,
            landed: &[],
            missed: Vec::new(),
            snapshots_installed: 0,
            epoch: began,
            elapsed: ended - began,
            digest: String::new(),
        };
        Self::new(&run, &checkers::check_to_the_end(history), Vec::new())
    }

    /// `found` comes from the checkers, and `broken` has the other failures of the run.
    pub fn new(run: &RunData<'_>, found: &[Violation], broken: Vec<String>) -> Self {
        let of = |invariant: &str| found.iter().filter(|violation| violation.invariant == invariant).count() as u64;
        let records = run.history.records();
        let is_operation = |event: &Event| {
            use Event::{Apply, Cancel, Declared, End, Extended, Got, Listed, Publish, Purge, Read, Set, Submit};
            matches!(
                event,
                Submit { .. }
                    | Cancel { .. }
                    | End { .. }
                    | Extended { .. }
                    | Read { .. }
                    | Publish { .. }
                    | Purge { .. }
                    | Listed { .. }
                    | Apply { .. }
                    | Declared { .. }
                    | Set { .. }
                    | Got { .. }
            )
        };
        let mut faults: BTreeMap<String, u64> = BTreeMap::new();
        for landed in run.landed {
            *faults.entry(landed.name.clone()).or_default() += 1;
        }
        let mut invariants: BTreeMap<String, u64> = checkers::invariants().map(|name| (name.to_owned(), 0)).collect();
        for violation in found {
            *invariants.entry(violation.invariant.to_owned()).or_default() += 1;
        }
        let mut violations = broken;
        violations.extend(found.iter().map(ToString::to_string));
        let undecided = linearizable::undecided(run.history) + attributes::undecided(run.history);
        Self {
            seed: run.seed,
            verdict: match (violations.is_empty(), undecided == 0 && run.missed.is_empty()) {
                (false, _) => Verdict::Fail,
                (true, true) => Verdict::Pass,
                (true, false) => Verdict::Inconclusive,
            },
            operations: records.iter().filter(|record| is_operation(&record.event)).count() as u64,
            confirmed: run.history.confirmed().len() as u64,
            lost: of(lost::INVARIANT),
            invented: of(invented::INVARIANT),
            completed_twice: of(completed_once::INVARIANT),
            stale_accepted: of(accepted_fence::INVARIANT),
            invariants,
            undecided,
            missed: run.missed.clone(),
            snapshots_installed: run.snapshots_installed,
            snapshot_parts: 0,
            payload_files: 0,
            faults,
            longest_gap_ms: gaps(run),
            violations,
            seconds: run.elapsed.as_secs_f64(),
            digest: run.digest.clone(),
        }
    }
}

fn gaps(run: &RunData<'_>) -> BTreeMap<String, u64> {
    let confirm = |event: &Event| matches!(event, Event::Submitted { answer: Answer::Ok | Answer::Duplicate, .. });
    let confirms = run.history.records().iter().filter(|record| confirm(&record.event));
    let times: Vec<u64> = confirms.map(|record| record.at_us).collect();
    let mut longest: BTreeMap<String, u64> = BTreeMap::new();
    for landed in run.landed {
        let [from, until] = [landed.from, landed.until].map(|at| (run.epoch + at).as_micros() as u64);
        let during = times.windows(2).filter(|two| two[1] > from && two[0] < until);
        let gap = during.map(|two| two[1] - two[0]).max().unwrap_or_default() / 1_000;
        let known = longest.entry(landed.name.clone()).or_default();
        *known = gap.max(*known);
    }
    longest
}
