//! Computes a chaos run's verdict from the files in its directory alone.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use serde::{Deserialize, Serialize};

use super::faults::FaultRecord;
use super::plan::{Kind, Plan};
use crate::checkers;
use crate::checkers::causes::{Cause, Causes};
use crate::history::{Event, Fault, History, Key};
use crate::report::{Landed, Report, RunData};

const PLAN: &str = "plan.json";
const SEEN: &str = "seen.json";
const REPORT: &str = "report.json";
pub const HISTORY: &str = "history.jsonl";

/// What a run observed besides its history. Stored as `seen.json`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Observations {
    /// The version of the binary.
    pub version: String,
    /// The kind of file system that held the nodes' data.
    pub disk: String,
    /// The kinds of fault that could not be injected, with the reasons.
    pub not_covered: BTreeMap<Kind, String>,
    pub tried: Vec<FaultRecord>,
    /// How often nodes got a snapshot from their leader.
    #[serde(default)]
    pub snapshots_installed: u64,
    /// Failures other than those that the checkers find.
    pub broken: Vec<String>,
    /// Microseconds since the Unix epoch.
    pub began_us: u64,
    pub ended_us: u64,
}

/// How many faults of one kind were planned, and how many took effect ("landed").
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Coverage {
    pub planned: u64,
    pub landed: u64,
    /// The reason for each one that was cancelled before it began. That is not a failure.
    #[serde(default)]
    pub called_off: Vec<String>,
    /// The most submits and handlers that were in flight during one of them.
    pub in_flight: u64,
}

impl Coverage {
    /// How many were neither cancelled nor took effect.
    pub fn missing(&self) -> u64 {
        self.planned.saturating_sub(self.landed + self.called_off.len() as u64)
    }
}

/// The JSON object that `wharf chaos --json` prints.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Outcome {
    #[serde(flatten)]
    pub report: Report,
    pub coverage: BTreeMap<Kind, Coverage>,
    /// The requested kinds of fault that could not be injected, with the reasons.
    pub not_covered: BTreeMap<Kind, String>,
    /// The number of redeliveries with each possible cause. One redelivery can have several.
    pub redeliveries: BTreeMap<String, u64>,
    /// Executions of a package that began before an earlier one of it had ended.
    pub overlapping_executions: u64,
    pub disk: String,
    /// The command that repeats the run.
    #[serde(default)]
    pub again: String,
}

/// Saves the files that [`evaluate`] needs besides the history.
pub fn save(dir: &Path, plan: &Plan, seen: &Observations) -> anyhow::Result<()> {
    fs::write(dir.join(PLAN), serde_json::to_vec_pretty(plan)?)?;
    Ok(fs::write(dir.join(SEEN), serde_json::to_vec_pretty(seen)?)?)
}

/// Evaluates the run in `dir`. It writes nothing, because the directory may belong to root.
pub fn evaluate(dir: &Path) -> anyhow::Result<Outcome> {
    let read = |name: &str| {
        let file = dir.join(name);
        let bytes = fs::read(&file)
            .with_context(|| format!("{} is not a finished run: cannot read {}", dir.display(), file.display()))?;
        anyhow::Ok(bytes)
    };
    let plan: Plan = serde_json::from_slice(&read(PLAN)?).with_context(|| format!("{PLAN} is damaged"))?;
    let seen: Observations = serde_json::from_slice(&read(SEEN)?).with_context(|| format!("{SEEN} is damaged"))?;
    let history = History::load(&dir.join(HISTORY))?;
    Ok(outcome(&plan, &seen, &history))
}

/// Saves the outcome as `report.json`.
pub fn save_outcome(dir: &Path, outcome: &Outcome) -> anyhow::Result<()> {
    Ok(fs::write(dir.join(REPORT), serde_json::to_vec_pretty(outcome)?)?)
}

fn outcome(plan: &Plan, seen: &Observations, history: &History) -> Outcome {
    let landed: Vec<&FaultRecord> = seen.tried.iter().filter(|tried| tried.evidence.is_some()).collect();
    let mut coverage: BTreeMap<Kind, Coverage> = BTreeMap::new();
    for planned in &plan.faults {
        coverage.entry(planned.fault.kind).or_default().planned += 1;
    }
    let in_flight = InFlight::of(history);
    for tried in &landed {
        let kind = coverage.entry(tried.kind).or_default();
        kind.landed += 1;
        kind.in_flight = kind.in_flight.max(in_flight.most(tried.from_us, tried.until_us));
    }
    for tried in &seen.tried {
        coverage.entry(tried.kind).or_default().called_off.extend(tried.called_off.clone());
    }
    let found = checkers::check_to_the_end(history);
    let at = |us: u64| Duration::from_micros(us);
    let landed: Vec<Landed> = landed
        .iter()
        .map(|tried| Landed { name: tried.kind.name(), from: at(tried.from_us), until: at(tried.until_us) })
        .collect();
    let data = RunData {
        seed: plan.seed,
        history,
        landed: &landed,
        missed: missed(&coverage, history),
        snapshots_installed: seen.snapshots_installed,
        epoch: Duration::ZERO,
        elapsed: at(seen.ended_us.saturating_sub(seen.began_us)),
        digest: String::new(),
    };
    let report = Report::new(&data, &found, seen.broken.clone());
    Outcome {
        report,
        coverage,
        not_covered: seen.not_covered.clone(),
        redeliveries: redeliveries(history),
        overlapping_executions: overlaps(history),
        disk: seen.disk.clone(),
        again: format!("wharf {}", plan.args().join(" ")),
    }
}

/// The reasons why a run without violations is inconclusive.
fn missed(coverage: &BTreeMap<Kind, Coverage>, history: &History) -> Vec<String> {
    let reason_if = |what: &str, is: bool| is.then(|| what.to_owned());
    let idle = reason_if("nothing was confirmed", history.confirmed().is_empty());
    let empty = reason_if("none of the planned faults can be injected here", coverage.is_empty());
    let why = |(kind, coverage): (&Kind, &Coverage)| match coverage {
        Coverage { landed: 0, .. } => Some(format!("{} never landed", kind.name())),
        Coverage { planned, .. } if coverage.missing() > 0 => {
            Some(format!("{} of {planned} {} never landed: see {SEEN}", coverage.missing(), kind.name()))
        }
        Coverage { in_flight: 0, .. } => Some(format!("{} landed while nothing was in flight", kind.name())),
        _ => None,
    };
    idle.into_iter().chain(empty).chain(coverage.iter().filter_map(why)).collect()
}

/// The number of unanswered submits and running handlers over time.
struct InFlight(Vec<(u64, u64)>);

impl InFlight {
    fn of(history: &History) -> Self {
        // By client or worker, package, and fence (0 for a submit).
        let mut now: BTreeSet<(&str, &Key, u64)> = BTreeSet::new();
        let mut steps = Vec::new();
        for record in history.records() {
            let who = record.who.as_str();
            match &record.event {
                Event::Submit { key, .. } => drop(now.insert((who, key, 0))),
                Event::Submitted { key, .. } => drop(now.remove(&(who, key, 0))),
                Event::Begin { key, fence } => drop(now.insert((who, key, *fence))),
                Event::End { key, fence, .. } => drop(now.remove(&(who, key, *fence))),
                // A killed process never records the end of its work.
                Event::Fault { target, fault: Fault::Killed } => now.retain(|(who, ..)| who != target),
                _ => continue,
            }
            steps.push((record.at_us, now.len() as u64));
        }
        Self(steps)
    }

    /// The maximum in this interval.
    fn most(&self, from_us: u64, until_us: u64) -> u64 {
        let first = self.0.partition_point(|(at, _)| *at < from_us).saturating_sub(1);
        let within = self.0[first..].iter().take_while(|(at, _)| *at <= until_us);
        within.map(|(_, count)| *count).max().unwrap_or_default()
    }
}

fn redeliveries(history: &History) -> BTreeMap<String, u64> {
    let causes = Causes::of(history);
    let mut counts: BTreeMap<String, u64> = BTreeMap::new();
    for (key, fences) in &history.deliveries() {
        let all: Vec<_> = fences.iter().collect();
        for two in all.windows(2) {
            let [(fence, first), (_, next)] = two else { continue };
            let (Some(first), Some(next)) = (first.first(), next.first()) else { continue };
            let why = causes.why(key, **fence, first, next.at_us);
            let names = why.into_iter().map(cause_name);
            let names: Vec<&str> = names.collect();
            for name in if names.is_empty() { vec!["unknown"] } else { names } {
                *counts.entry(name.to_owned()).or_default() += 1;
            }
        }
    }
    counts
}

fn cause_name(cause: Cause) -> &'static str {
    match cause {
        Cause::Failed => "failed",
        Cause::Released => "released",
        Cause::Reclaimed => "reclaimed",
        Cause::Left => "drained",
        Cause::WorkerFaulted => "worker_lost",
        Cause::Expired => "ran_out",
    }
}

fn overlaps(history: &History) -> u64 {
    // The running executions of each package. Killing a worker ends its executions.
    let mut running: BTreeMap<&Key, Vec<(&str, u64)>> = BTreeMap::new();
    let mut count = 0;
    for record in history.records() {
        match &record.event {
            Event::Begin { key, fence } => {
                let others = running.entry(key).or_default();
                count += u64::from(!others.is_empty());
                others.push((&record.who, *fence));
            }
            Event::End { key, fence, .. } => {
                running.entry(key).or_default().retain(|(_, other)| other != fence);
            }
            Event::Fault { target, fault: Fault::Killed } => {
                running.values_mut().for_each(|all| all.retain(|(who, _)| who != target));
            }
            _ => {}
        }
    }
    count
}

#[cfg(test)]
mod tests {
    use super::super::super::checkers::story;
    use super::super::super::report::Verdict;
    use super::super::super::sim::plan::Target;
    use super::super::plan::{Fault, Planned};
    use super::*;

    fn plan() -> Plan {
        let fault = Fault { kind: Kind::Kill, target: Target::Leader, other: Target::Node(2), worker: 1, measure: 0 };
        let planned = Planned { at: Duration::from_secs(1), until: Duration::from_secs(2), fault };
        let (fault_time, kinds) = (Duration::from_secs(5), vec![Kind::Kill]);
        Plan { seed: 1, nodes: 3, workers: 1, rate: 1, fault_time, kinds, faults: vec![planned] }
    }

    fn seen(evidence: Option<&str>) -> Observations {
        let tried = FaultRecord {
            kind: Kind::Kill,
            whom: "node-1".into(),
            from_us: 1_500_000,
            until_us: 2_500_000,
            evidence: evidence.map(str::to_owned),
            called_off: None,
        };
        Observations { tried: vec![tried], ..Observations::default() }
    }

    const GOOD: &str = "c submit 1
        c ok 1
        w attach s epoch=1
        w deliver 1 #5 attempt=1
        w begin 1 #5
        w end 1 #5 done
        w settled 1 #5 done accepted
        c last 1 COMPLETED #5 attempts=1 by=w#5";

    #[test]
    fn a_fault_without_evidence_or_load_makes_it_inconclusive() {
        let verdict = |seen: &Observations, text: &str| outcome(&plan(), seen, &story(text)).report.verdict;
        assert_eq!(verdict(&seen(Some("SIGKILL")), GOOD), Verdict::Pass);
        assert_eq!(verdict(&seen(None), GOOD), Verdict::Inconclusive);
        let mut idle = seen(Some("SIGKILL"));
        (idle.tried[0].from_us, idle.tried[0].until_us) = (60_000_000, 61_000_000);
        assert_eq!(verdict(&idle, GOOD), Verdict::Inconclusive);
        // A killed worker's handler does not stay in flight.
        let killed = GOOD.replace("w end 1 #5 done\n", "t fault w killed\n");
        let idle = outcome(&plan(), &idle, &story(&killed)).report;
        assert_eq!(idle.missed, ["kill landed while nothing was in flight"]);
        let nothing = Plan { faults: Vec::new(), ..plan() };
        let nothing = outcome(&nothing, &Observations { tried: Vec::new(), ..seen(None) }, &story(GOOD)).report;
        assert_eq!((nothing.verdict, nothing.missed.len()), (Verdict::Inconclusive, 1));
    }

    #[test]
    fn every_planned_fault_lands_or_is_called_off() {
        let planned = plan().faults[0].clone();
        let twice = Plan { faults: vec![planned.clone(), planned], ..plan() };
        let missed = |seen: &Observations| outcome(&twice, seen, &story(GOOD)).report.missed;
        let mut seen = seen(Some("SIGKILL"));
        assert_eq!(missed(&seen), ["1 of 2 kill never landed: see seen.json"]);
        let other = FaultRecord { evidence: None, called_off: Some("no node runs".into()), ..seen.tried[0].clone() };
        seen.tried.push(other);
        assert!(missed(&seen).is_empty(), "{:?}", missed(&seen));
        seen.tried.remove(0);
        assert_eq!(missed(&seen), ["kill never landed"]);
    }

    #[test]
    fn a_violation_fails_the_run_with_or_without_evidence() {
        let verdict = |seen: &Observations, text: &str| outcome(&plan(), seen, &story(text)).report.verdict;
        assert_eq!(
            verdict(&seen(None), &GOOD.replace("c last 1 COMPLETED #5 attempts=1 by=w#5", "c last 1 NONE")),
            Verdict::Fail
        );
        let forked = format!("{GOOD}\nt state node-1 ab at=7\nt state node-2 cd at=7");
        assert_eq!(verdict(&seen(Some("SIGKILL")), &forked), Verdict::Fail);
        let mut broken = seen(Some("SIGKILL"));
        broken.broken.push("node 2 exited unexpectedly".into());
        assert_eq!(verdict(&broken, GOOD), Verdict::Fail);
    }

    #[test]
    fn evaluating_a_run_writes_no_files() {
        let dir = tempfile::tempdir().unwrap();
        save(dir.path(), &plan(), &seen(Some("SIGKILL"))).unwrap();
        fs::write(dir.path().join(HISTORY), "").unwrap();
        assert_eq!(evaluate(dir.path()).unwrap().report.verdict, Verdict::Inconclusive, "nothing was confirmed");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 3);
    }

    #[test]
    fn executions_that_overlap_are_counted() {
        let twice = "w begin 1 #5
            v begin 1 #6
            w end 1 #5 done";
        assert_eq!(overlaps(&story(twice)), 1);
        assert_eq!(overlaps(&story(&twice.replace("v begin", "t fault w killed\n v begin"))), 0);
    }
}
