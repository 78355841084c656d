//! Runs many seeds, each in its own process, and shrinks a failing seed to a minimal set of faults.

use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::plan::Plan;
use crate::report::{Report, Verdict};

/// A seed and the options of its run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Seed {
    pub seed: u64,
    pub fault_time: Duration,
    /// Keeps only the faults at these positions of the plan. None keeps all.
    pub only: Option<Vec<usize>>,
    /// The run has membership changes.
    pub members: bool,
    /// The run has an incident.
    pub incident: bool,
}

impl Seed {
    pub fn plan(&self) -> Plan {
        let draw = match (self.members, self.incident) {
            (false, false) => Plan::draw,
            (true, false) => Plan::with_changes,
            (false, true) => Plan::with_incident,
            (true, true) => Plan::with_changes_and_replacement,
        };
        let plan = draw(self.seed, self.fault_time);
        match &self.only {
            Some(places) => plan.only(places),
            None => plan,
        }
    }

    /// The command line arguments that repeat this run.
    pub fn args(&self) -> Vec<String> {
        let mut args = vec!["sim".into(), "--seed".into(), self.seed.to_string()];
        args.extend(["--for".into(), format!("{}ms", self.fault_time.as_millis())]);
        if let Some(places) = &self.only {
            args.push("--only".into());
            let places: Vec<String> = places.iter().map(ToString::to_string).collect();
            // `--only` without a value selects no faults.
            args.extend((!places.is_empty()).then(|| places.join(",")));
        }
        args.extend(self.members.then(|| "--members".into()));
        args.extend(self.incident.then(|| "--incident".into()));
        args
    }

    /// The command that repeats this run.
    pub fn again(&self) -> String {
        format!("wharf {}", self.args().join(" "))
    }

    /// Runs it in a new process of `program`, and returns its report.
    pub fn run(&self, program: &Path) -> anyhow::Result<Report> {
        let output = Command::new(program).args(self.args()).arg("--json").stderr(Stdio::piped()).output()?;
        let report = output.stdout.split(|byte| *byte == b'\n').rev().find(|line| line.starts_with(b"{"));
        let Some(report) = report else {
            let why = String::from_utf8_lossy(&output.stderr);
            anyhow::bail!("seed {} ended without a report ({}): {why}", self.seed, output.status);
        };
        Ok(serde_json::from_slice(report)?)
    }
}

/// Runs `jobs` seeds at a time, and passes each report to `on_report`.
pub fn run_all(program: &Path, seeds: &[Seed], jobs: usize, on_report: impl Fn(&Seed, anyhow::Result<Report>) + Sync) {
    let next = AtomicU64::new(0);
    std::thread::scope(|scope| {
        for _ in 0..jobs.max(1) {
            scope.spawn(|| {
                while let Some(seed) = seeds.get(next.fetch_add(1, Ordering::Relaxed) as usize) {
                    on_report(seed, seed.run(program));
                }
            });
        }
    });
}

/// Finds a smaller run that still fails, first with fewer faults and then with a shorter duration. Calls `on_try` before each
/// candidate.
pub fn shrink(failing: &Seed, fails: impl Fn(&Seed) -> bool, on_try: impl Fn(&Seed)) -> Seed {
    let mut best = failing.clone();
    let mut kept: Vec<usize> = failing.only.clone().unwrap_or_else(|| (0..failing.plan().faults.len()).collect());
    let tries = |seed: Seed| {
        on_try(&seed);
        fails(&seed).then_some(seed)
    };
    // Remove halves, then quarters, down to single faults.
    let mut piece = kept.len().div_ceil(2);
    while piece > 0 {
        let mut at = 0;
        while at < kept.len() {
            let mut fewer = kept.clone();
            fewer.drain(at..(at + piece).min(kept.len()));
            match tries(Seed { only: Some(fewer.clone()), ..best.clone() }) {
                Some(smaller) => (best, kept) = (smaller, fewer),
                None => at += piece,
            }
        }
        piece /= 2;
    }
    // A plan's faults depend on its duration, so check that the shorter run still has the remaining ones.
    let plan = best.plan();
    let needed = plan.faults.iter().map(|planned| planned.at).max().unwrap_or_default();
    for seconds in [5, 8, 12, 16] {
        let fault_time = Duration::from_secs(seconds);
        if fault_time > needed && fault_time < best.fault_time {
            let shorter = Seed { fault_time, ..best.clone() };
            let same = shorter.plan().faults.iter().map(|planned| planned.at).eq(plan.faults.iter().map(|one| one.at));
            if let Some(shorter) = same.then(|| tries(shorter)).flatten() {
                return shorter;
            }
        }
    }
    best
}

/// Whether a run failed or gave no report.
pub fn fails(report: &anyhow::Result<Report>) -> bool {
    report.as_ref().map_or(true, |report| report.verdict == Verdict::Fail)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failing_seed_shrinks_to_the_faults_that_cause_it() {
        let seed = Seed { seed: 3, fault_time: Duration::from_secs(20), only: None, members: false, incident: false };
        let count = seed.plan().faults.len();
        assert!(count > 4, "{count}");
        let culprits = [1, count - 1];
        let fails =
            |seed: &Seed| culprits.iter().all(|culprit| seed.only.as_ref().is_none_or(|only| only.contains(culprit)));
        let small = shrink(&seed, fails, |_| {});
        assert_eq!(small.only.as_deref(), Some(&culprits[..]));
        let first = shrink(&seed, |seed| seed.only.as_ref().is_none_or(|only| only.contains(&0)), |_| {});
        assert_eq!(first.only.as_deref(), Some(&[0][..]));
        assert!(first.fault_time < seed.fault_time, "{:?}", first.fault_time);
        assert_eq!(first.again(), format!("wharf sim --seed 3 --for {}ms --only 0", first.fault_time.as_millis()));
        // A failure that needs no fault.
        assert_eq!(shrink(&seed, |_| true, |_| {}).again(), "wharf sim --seed 3 --for 5000ms --only");
    }
}
