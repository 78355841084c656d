//! `wharf sim`: its arguments, and the reports that it prints.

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
use crate::sim::{blocked, run};

/// Run a deterministic simulation of a cluster under faults
///
/// Three or five nodes with producers and workers run on a simulated network, disks and clocks. The seed selects the faults. Then
/// all faults are healed, and all work must finish. The same seed and binary give the same `digest`.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  wharf sim --seed 7                    one run, in this process
  wharf sim --seeds 200 --from 1000     seeds 1000 to 1199, one per CPU at a time
  wharf sim --seed 7 --shrink           the fewest faults with which seed 7 still fails
  wharf sim --seed 7 --plan             print the planned faults
  wharf sim --seed 7 --history 7.jsonl  save the history (tests/testkit/histories.md)

Exit codes: 0 all pass, 1 at least one failed, 3 at least one was inconclusive (no violation, but a planned fault
had no effect). WHARF_LOG=info shows the nodes' logs.")]
pub struct Sim {
    /// The seed of a single run
    #[arg(long, default_value_t = 1, conflicts_with_all = ["seeds", "from"])]
    seed: u64,
    /// Run this many seeds, each in its own process
    #[arg(long, value_name = "COUNT")]
    seeds: Option<u64>,
    /// The first of those seeds [default: random]
    #[arg(long, value_name = "SEED")]
    from: Option<u64>,
    /// Concurrent runs [default: one per CPU]
    #[arg(long, value_name = "COUNT")]
    jobs: Option<usize>,
    /// How long to inject faults, in simulated time
    #[arg(long = "for", value_name = "DURATION", default_value = "20s", value_parser = duration)]
    fault_time: Duration,
    /// Inject only the faults with these numbers in the plan; without a value, none
    #[arg(long, value_delimiter = ',', num_args = 0..=1, value_name = "N,N…")]
    only: Option<Vec<usize>>,
    /// Change the membership: three nodes form a cluster, two join and two leave
    #[arg(long)]
    members: bool,
    /// Add an incident: a replaced, cloned, rolled-back, damaged or moved node. With --members, always a replacement
    #[arg(long)]
    incident: bool,
    /// Save the history to this file, which must not exist
    #[arg(long, value_name = "FILE", conflicts_with_all = ["seeds", "from", "shrink", "plan"])]
    history: Option<PathBuf>,
    /// Find the fewest faults with which the seed still fails
    #[arg(long, requires = "seed", conflicts_with_all = ["seeds", "from"])]
    shrink: bool,
    /// Print the planned faults and exit
    #[arg(long)]
    plan: bool,
    /// Print one JSON object per run
    #[arg(long)]
    json: bool,
}

impl Sim {
    pub fn run(self) -> anyhow::Result<Exit> {
        let one = self.one();
        let program = std::env::current_exe()?;
        if self.plan {
            print_plan(&one);
            return Ok(Exit::Ok);
        }
        if self.shrink {
            return Ok(shrink(&program, &one));
        }
        if let Some(count) = self.seeds {
            return self.run_many(&program, &one, count);
        }
        init_tracing();
        let report = run::run(&one.plan(), self.history.as_deref())?;
        self.print_report(&one, &report)?;
        Ok(super::exit(&report))
    }

    fn one(&self) -> Seed {
        Seed {
            seed: self.seed,
            fault_time: self.fault_time,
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
        let totals = Mutex::new(Totals::default());
        let began = Instant::now();
        seeds::run_all(program, &seeds, jobs, |seed, report| {
            let mut totals = totals.lock();
            totals.count_verdict(&report);
            match report {
                Ok(report) => {
                    if self.json || report.verdict != Verdict::Pass {
                        bar.suspend(|| self.print_report(seed, &report)).ok();
                    }
                    totals.add(&report);
                }
                Err(error) => bar.suspend(|| eprintln!("{error:#}")),
            }
            bar.set_message(format!("{} failed, {} inconclusive,", totals.failed, totals.inconclusive));
            bar.inc(1);
        });
        bar.finish_and_clear();
        let totals = totals.into_inner();
        if !self.json {
            let speed = totals.seconds / began.elapsed().as_secs_f64() / jobs as f64;
            println!("seeds {from} to {}: {totals}; {speed:.1} times real time per CPU", from + count - 1);
        }
        Ok(match (totals.failed, totals.inconclusive) {
            (0, 0) => Exit::Ok,
            (0, _) => Exit::NotReady,
            _ => Exit::Failed,
        })
    }

    fn print_report(&self, seed: &Seed, report: &Report) -> anyhow::Result<()> {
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

/// The most violations that are printed for one run.
const SHOWN: usize = 10;

#[derive(Default)]
struct Totals {
    failed: u64,
    inconclusive: u64,
    snapshots_installed: u64,
    operations: u64,
    seconds: f64,
    faults: BTreeMap<String, u64>,
}

impl Totals {
    fn count_verdict(&mut self, report: &anyhow::Result<Report>) {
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

impl std::fmt::Display for Totals {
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

fn print_plan(seed: &Seed) {
    let plan = seed.plan();
    println!(
        "seed {}: {} nodes, {} workers, clock offsets {:?} ms",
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
    let on_try = |seed: &Seed| eprintln!("  trying {}", seed.args()[3..].join(" "));
    let small = seeds::shrink(seed, fails, on_try);
    println!("still fails: {}", small.again());
    print_plan(&small);
    Exit::Failed
}

/// Installs the counter of blocked messages, and logs to standard error if `WHARF_LOG` is set.
fn init_tracing() {
    let all = tracing_subscriber::registry().with(blocked::layer());
    let Ok(level) = std::env::var("WHARF_LOG") else {
        // Without a second layer no spans are created, which saves time in every run.
        return all.init();
    };
    let format = tracing_subscriber::fmt::layer().with_writer(std::io::stderr).without_time();
    all.with(format.with_filter(EnvFilter::new(level))).init();
}

#[cfg(test)]
mod tests {
    use clap::FromArgMatches;

    use super::*;

    /// Shrinking depends on this: if the arguments of a run without faults were rejected, that would count as a failure.
    #[test]
    fn the_arguments_of_a_seed_parse_to_the_same_seed() {
        for only in [None, Some(vec![]), Some(vec![0]), Some(vec![2, 11])] {
            for (members, incident) in [(false, false), (true, false), (false, true), (true, true)] {
                let seed =
                    Seed { seed: 7, fault_time: Duration::from_millis(8_500), only: only.clone(), members, incident };
                let words = seed.args().into_iter().chain(["--json".to_owned()]);
                let matches = Sim::augment_args(clap::Command::new("sim")).try_get_matches_from(words).unwrap();
                let sim = Sim::from_arg_matches(&matches).unwrap();
                assert!(sim.json);
                assert_eq!(sim.one(), seed);
            }
        }
    }
}
