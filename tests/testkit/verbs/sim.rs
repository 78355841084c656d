//! `wharf sim`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};
use parking_lot::Mutex;
use tokio::time::Instant;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::layer::{Layer, SubscriberExt};
use tracing_subscriber::util::SubscriberInitExt;
use wharf_cli::exit::Exit;

use super::duration;
use crate::report::{Report, Verdict};
use crate::sim::seeds::{self, Seed};
use crate::sim::{kept_back, run};

/// Run whole clusters in a simulated world, by seed
///
/// Three or five nodes with producers and workers form a cluster on simulated networks, disks and clocks. Faults come
/// as the seed says; then all is healed, and everything must come to its end. The same seed and program give the same
/// bytes (`digest`).
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  wharf sim --seed 7                    one run, here
  wharf sim --seeds 200 --from 1000     seeds 1000 to 1199, one a processor at a time
  wharf sim --seed 7 --shrink           the fewest faults with which seed 7 still fails
  wharf sim --seed 7 --plan             what would happen, without doing it
  wharf sim --seed 7 --history 7.jsonl  keeps what clients and workers saw (docs/histories.md)

Exit codes: 0 all pass, 1 at least one failed, 3 at least one was inconclusive: nothing is wrong, but a planned fault
never came. WHARF_LOG=info shows what the nodes say.")]
pub struct Sim {
    /// The one run to do
    #[arg(long, default_value_t = 1, conflicts_with_all = ["seeds", "from"])]
    seed: u64,
    /// Do so many runs, each in a process of its own
    #[arg(long, value_name = "COUNT")]
    seeds: Option<u64>,
    /// The first of them; without it each call has fresh ones
    #[arg(long, value_name = "SEED")]
    from: Option<u64>,
    /// Runs at once [default: one a processor]
    #[arg(long, value_name = "COUNT")]
    jobs: Option<usize>,
    /// How long faults come, in simulated time
    #[arg(long = "for", value_name = "DURATION", default_value = "20s", value_parser = duration)]
    suffer: Duration,
    /// Only these faults of the plan, by their numbers; none of them without a number
    #[arg(long, value_delimiter = ',', num_args = 0..=1, value_name = "N,N…")]
    only: Option<Vec<usize>>,
    /// Members come and go: three nodes form a cluster, two join, two leave
    #[arg(long)]
    members: bool,
    /// Add an incident: a replaced, cloned, rolled-back, damaged or moved node. With --members, always a replacement
    #[arg(long)]
    incident: bool,
    /// Keep what clients, workers and watches saw in this file, which must not be there
    #[arg(long, value_name = "FILE", conflicts_with_all = ["seeds", "from", "shrink", "plan"])]
    history: Option<PathBuf>,
    /// Look for the fewest faults with which it still fails
    #[arg(long, requires = "seed", conflicts_with_all = ["seeds", "from"])]
    shrink: bool,
    /// Print what would happen, and do nothing
    #[arg(long)]
    plan: bool,
    /// Print one JSON object a run
    #[arg(long)]
    json: bool,
}

impl Sim {
    pub fn run(self) -> anyhow::Result<Exit> {
        let one = self.one();
        let program = std::env::current_exe()?;
        if self.plan {
            tell_plan(&one);
            return Ok(Exit::Ok);
        }
        if self.shrink {
            return Ok(shrink(&program, &one));
        }
        if let Some(count) = self.seeds {
            return self.run_many(&program, &one, count);
        }
        listen();
        let report = run::run(&one.plan(), self.history.as_deref())?;
        self.tell(&one, &report)?;
        Ok(super::exit(&report))
    }

    fn one(&self) -> Seed {
        Seed {
            seed: self.seed,
            suffer: self.suffer,
            only: self.only.clone(),
            members: self.members,
            incident: self.incident,
        }
    }

    fn run_many(&self, program: &Path, one: &Seed, count: u64) -> anyhow::Result<Exit> {
        let from = self.from.unwrap_or_else(|| wharf_base::env::Env::real().random.next() >> 16);
        let seeds: Vec<Seed> = (from..from + count).map(|seed| Seed { seed, ..one.clone() }).collect();
        let jobs = self.jobs.unwrap_or_else(|| std::thread::available_parallelism().map_or(1, usize::from));
        let bar = ProgressBar::new(count)
            .with_style(ProgressStyle::with_template("{bar:30} {pos}/{len} seeds, {msg} {eta} left")?);
        let sums = Mutex::new(Sums::default());
        let began = Instant::now();
        seeds::run_all(program, &seeds, jobs, |seed, report| {
            let mut sums = sums.lock();
            sums.judge(&report);
            match report {
                Ok(report) => {
                    if self.json || report.verdict != Verdict::Pass {
                        bar.suspend(|| self.tell(seed, &report)).ok();
                    }
                    sums.add(&report);
                }
                Err(error) => bar.suspend(|| eprintln!("{error:#}")),
            }
            bar.set_message(format!("{} failed, {} inconclusive,", sums.failed, sums.inconclusive));
            bar.inc(1);
        });
        bar.finish_and_clear();
        let sums = sums.into_inner();
        if !self.json {
            let speed = sums.seconds / began.elapsed().as_secs_f64() / jobs as f64;
            println!("seeds {from} to {}: {sums}; {speed:.1} times real time on a processor", from + count - 1);
        }
        Ok(match (sums.failed, sums.inconclusive) {
            (0, 0) => Exit::Ok,
            (0, _) => Exit::NotReady,
            _ => Exit::Failed,
        })
    }

    fn tell(&self, seed: &Seed, report: &Report) -> anyhow::Result<()> {
        if self.json {
            println!("{}", serde_json::to_string(report)?);
            return Ok(());
        }
        let faults: Vec<String> = report.faults.iter().map(|(name, times)| format!("{name} {times}")).collect();
        println!(
            "seed {}: {}; {} operations, {} confirmed in {:.1} simulated seconds; digest {}",
            report.seed, report.verdict, report.operations, report.confirmed, report.seconds, report.digest
        );
        println!(
            "  faults: {}; snapshots sent to nodes that were behind: {}",
            faults.join(", "),
            report.snapshots_installed
        );
        for missed in &report.missed {
            println!("  INCONCLUSIVE: {missed}");
        }
        for violation in report.violations.iter().take(SHOWN) {
            println!("  {violation}");
        }
        if report.violations.len() > SHOWN {
            println!("  … and {} more", report.violations.len() - SHOWN);
        }
        if report.verdict != Verdict::Pass {
            println!("  again: {}", seed.again());
        }
        if report.verdict == Verdict::Fail {
            println!("  with the fewest faults: {} --shrink", seed.again());
        }
        Ok(())
    }
}

/// Violations of one run that are shown.
const SHOWN: usize = 10;

/// What many runs come to.
#[derive(Default)]
struct Sums {
    failed: u64,
    inconclusive: u64,
    snapshots_installed: u64,
    operations: u64,
    seconds: f64,
    faults: BTreeMap<String, u64>,
}

impl Sums {
    fn judge(&mut self, report: &anyhow::Result<Report>) {
        match report.as_ref().map(|report| report.verdict) {
            Ok(Verdict::Pass) => {}
            Ok(Verdict::Inconclusive) => self.inconclusive += 1,
            Ok(Verdict::Fail) | Err(_) => self.failed += 1,
        }
    }

    fn add(&mut self, report: &Report) {
        self.operations += report.operations;
        self.snapshots_installed += report.snapshots_installed;
        self.seconds += report.seconds;
        for (name, times) in &report.faults {
            *self.faults.entry(name.clone()).or_default() += times;
        }
    }
}

impl std::fmt::Display for Sums {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let faults: Vec<String> = self.faults.iter().map(|(name, times)| format!("{name} {times}")).collect();
        let Self { failed, inconclusive, operations, seconds, snapshots_installed, .. } = self;
        write!(
            f,
            "{failed} failed, {inconclusive} inconclusive; {operations} operations in {seconds:.0} simulated seconds; \
             faults: {}; snapshots sent to nodes that were behind: {snapshots_installed}",
            faults.join(", ")
        )
    }
}

fn tell_plan(seed: &Seed) {
    let plan = seed.plan();
    println!(
        "seed {}: {} nodes, {} workers, clocks wrong by {:?} ms",
        plan.seed, plan.nodes, plan.workers, plan.skews_ms
    );
    if !plan.changes.is_empty() {
        println!("  {} of the nodes form the cluster; then {:?}", plan.founders, plan.changes);
    }
    if let Some(incident) = &plan.incident {
        println!("  {incident:?}");
    }
    for (place, planned) in plan.faults.iter().enumerate() {
        println!(
            "  {place:>2}  {:>6.3}s to {:>6.3}s  {:?}",
            planned.at.as_secs_f64(),
            planned.until.as_secs_f64(),
            planned.fault
        );
    }
}

fn shrink(program: &Path, seed: &Seed) -> Exit {
    if !seeds::fails(&seed.run(program)) {
        println!("seed {} does not fail", seed.seed);
        return Exit::Ok;
    }
    let fails = |seed: &Seed| seeds::fails(&seed.run(program));
    let told = |seed: &Seed| eprintln!("  trying {}", seed.args()[3..].join(" "));
    let small = seeds::shrink(seed, fails, told);
    println!("still fails: {}", small.again());
    tell_plan(&small);
    Exit::Failed
}

/// What nodes say goes to standard error, if `WHARF_LOG` names a level; what their network keeps back is counted.
fn listen() {
    let all = tracing_subscriber::registry().with(kept_back::layer());
    let Ok(level) = std::env::var("WHARF_LOG") else {
        // Without another layer no span is made: they would take a part of every run.
        return all.init();
    };
    let format = tracing_subscriber::fmt::layer().with_writer(std::io::stderr).without_time();
    all.with(format.with_filter(EnvFilter::new(level))).init();
}

#[cfg(test)]
mod tests {
    use clap::FromArgMatches;

    use super::*;

    /// What happened: a run without faults could not be asked for. Its refusal was taken for a failure, so that every seed
    /// shrank to no fault at all.
    #[test]
    fn a_seed_is_understood_by_its_own_words() {
        for only in [None, Some(vec![]), Some(vec![0]), Some(vec![2, 11])] {
            for (members, incident) in [(false, false), (true, false), (false, true), (true, true)] {
                let seed =
                    Seed { seed: 7, suffer: Duration::from_millis(8_500), only: only.clone(), members, incident };
                let words = seed.args().into_iter().chain(["--json".to_owned()]);
                let matches = Sim::augment_args(clap::Command::new("sim")).try_get_matches_from(words).unwrap();
                let sim = Sim::from_arg_matches(&matches).unwrap();
                assert!(sim.json);
                assert_eq!(sim.one(), seed);
            }
        }
    }
}
