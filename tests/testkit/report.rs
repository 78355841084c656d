//! What a run says in the end, simulated or not.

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
    /// Nothing is wrong, but something planned did not happen.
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

/// One object, as `wharf sim --json` prints it.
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
    /// How often each invariant was broken, by name; 0: it held.
    #[serde(default)]
    pub invariants: BTreeMap<String, u64>,
    /// Packages and attributes of which it was not found out whether they are linearizable: no pass.
    #[serde(default)]
    pub undecided: u64,
    /// What was planned and did not happen: no pass.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missed: Vec<String>,
    /// How often a node was behind what the others' logs reach back to, and got the leader's snapshot.
    #[serde(default)]
    pub snapshots_installed: u64,
    /// Parts of snapshots on the disks at the end. Only of a simulation.
    #[serde(default)]
    pub snapshot_parts: u64,
    /// The same for payload files.
    #[serde(default)]
    pub payload_files: u64,
    /// How often each kind landed.
    pub faults: BTreeMap<String, u64>,
    /// The longest time without a confirm that began while such a fault was there.
    pub longest_gap_ms: BTreeMap<String, u64>,
    pub violations: Vec<String>,
    /// Simulated seconds.
    pub seconds: f64,
    /// The same for the same seed and build: of the history and of what is on the disks. Only of a simulation.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub digest: String,
}

/// That a fault came.
#[derive(Clone, Debug)]
pub struct Landed {
    pub name: String,
    pub from: Duration,
    pub until: Duration,
}

/// What a run left behind, to be judged.
pub struct Left<'a> {
    pub seed: u64,
    pub history: &'a History,
    pub landed: &'a [Landed],
    /// What was planned and did not happen.
    pub missed: Vec<String>,
    pub snapshots_installed: u64,
    /// When the history began, as its records have it.
    pub epoch: Duration,
    pub elapsed: Duration,
    pub digest: String,
}

impl Report {
    /// The verdict on a history of which nothing else is known: everything must have come to its end.
    pub fn of_history(history: &History) -> Self {
        let mut times = history.records().iter().map(|record| Duration::from_micros(record.at_us));
        let began = times.next().unwrap_or_default();
        let ended = times.next_back().unwrap_or(began);
        let left = Left {
            seed: 0,
            history,
            landed: &[],
            missed: Vec::new(),
            snapshots_installed: 0,
            epoch: began,
            elapsed: ended - began,
            digest: String::new(),
        };
        Self::new(&left, &checkers::check_to_the_end(history), Vec::new())
    }

    /// `broken`: what is wrong beside the violations that the checkers found.
    pub fn new(left: &Left<'_>, found: &[Violation], broken: Vec<String>) -> Self {
        let of = |invariant: &str| found.iter().filter(|violation| violation.invariant == invariant).count() as u64;
        let records = left.history.records();
        let asks = |event: &Event| {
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
        for landed in left.landed {
            *faults.entry(landed.name.clone()).or_default() += 1;
        }
        let mut invariants: BTreeMap<String, u64> = checkers::invariants().map(|name| (name.to_owned(), 0)).collect();
        for violation in found {
            *invariants.entry(violation.invariant.to_owned()).or_default() += 1;
        }
        let mut violations = broken;
        violations.extend(found.iter().map(ToString::to_string));
        let undecided = linearizable::undecided(left.history) + attributes::undecided(left.history);
        Self {
            seed: left.seed,
            verdict: match (violations.is_empty(), undecided == 0 && left.missed.is_empty()) {
                (false, _) => Verdict::Fail,
                (true, true) => Verdict::Pass,
                (true, false) => Verdict::Inconclusive,
            },
            operations: records.iter().filter(|record| asks(&record.event)).count() as u64,
            confirmed: left.history.confirmed().len() as u64,
            lost: of(lost::INVARIANT),
            invented: of(invented::INVARIANT),
            completed_twice: of(completed_once::INVARIANT),
            stale_accepted: of(accepted_fence::INVARIANT),
            invariants,
            undecided,
            missed: left.missed.clone(),
            snapshots_installed: left.snapshots_installed,
            snapshot_parts: 0,
            payload_files: 0,
            faults,
            longest_gap_ms: gaps(left),
            violations,
            seconds: left.elapsed.as_secs_f64(),
            digest: left.digest.clone(),
        }
    }
}

fn gaps(left: &Left<'_>) -> BTreeMap<String, u64> {
    let confirm = |event: &Event| matches!(event, Event::Submitted { answer: Answer::Ok | Answer::Duplicate, .. });
    let confirms = left.history.records().iter().filter(|record| confirm(&record.event));
    let times: Vec<u64> = confirms.map(|record| record.at_us).collect();
    let mut longest: BTreeMap<String, u64> = BTreeMap::new();
    for landed in left.landed {
        let [from, until] = [landed.from, landed.until].map(|at| (left.epoch + at).as_micros() as u64);
        let during = times.windows(2).filter(|two| two[1] > from && two[0] < until);
        let gap = during.map(|two| two[1] - two[0]).max().unwrap_or_default() / 1_000;
        let known = longest.entry(landed.name.clone()).or_default();
        *known = gap.max(*known);
    }
    longest
}
