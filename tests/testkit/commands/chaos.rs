//! `wharf chaos`: its arguments, and the report that it prints.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use clap::{Args, Subcommand};
use indicatif::{ProgressBar, ProgressStyle};
use wharf_cli::exit::Exit;

use super::duration;
use crate::chaos::evaluation::{self, Outcome};
use crate::chaos::plan::{Kind, Plan};
use crate::chaos::run::{self, Progress};
use crate::chaos::sandbox::{self, Sandbox};
use crate::history::History;
use crate::report::{Report, Verdict};

/// Inject faults into a cluster of real processes
///
/// Runs three or five nodes with producers and workers in namespaces on this machine. The seed selects the faults: killed and
/// frozen processes, network partitions, full and failing disks, clock steps and membership changes. Then all faults are healed,
/// and all work must finish. The results are kept in a directory.
#[derive(Args, Debug)]
#[command(
    args_conflicts_with_subcommands = true,
    after_help = "\
Examples:
  sudo wharf chaos                       60 seconds, three nodes, every kind of fault
  sudo wharf chaos --nodes 5 --for 2m --seed 7
  wharf chaos --only kill,freeze         only these kinds
  wharf chaos --only certificates,kill   with TLS and authentication
  wharf chaos check wharf-chaos-7        check a finished run again
  wharf chaos check history.jsonl        check a history file (tests/testkit/histories.md)

Without root, user namespaces are tried, then loopback alone; the report names what was not covered.
Exit codes: 0 pass (for the faults available here), 1 fail, 3 inconclusive (no violation, but a planned fault had no
effect)."
)]
pub struct Chaos {
    #[command(subcommand)]
    check: Option<ChaosCommand>,
    #[command(flatten)]
    run: Run,
}

#[derive(Subcommand, Debug)]
enum ChaosCommand {
    /// Check a finished run again
    Check {
        /// A run's directory, or a history file from any source
        path: PathBuf,
        /// Print one JSON object
        #[arg(long)]
        json: bool,
    },
}

#[derive(Args, Debug)]
struct Run {
    /// The seed that selects the faults [default: random]
    #[arg(long)]
    seed: Option<u64>,
    /// Number of nodes
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(3..=7))]
    nodes: u64,
    /// How long to inject faults
    #[arg(long = "for", value_name = "DURATION", default_value = "60s", value_parser = duration)]
    fault_time: Duration,
    /// Packages per second
    #[arg(long, default_value_t = 300, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    rate: u32,
    /// Only these kinds of faults
    #[arg(long, value_delimiter = ',', value_name = "KIND,KIND…")]
    only: Vec<Kind>,
    /// Directory for the run's files [default: wharf-chaos-SEED]
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Use only loopback, and nothing that needs privileges
    #[arg(long)]
    loopback: bool,
    /// Print the planned faults and exit
    #[arg(long)]
    plan: bool,
    /// Print one JSON object
    #[arg(long)]
    json: bool,
}

/// The most violations that are printed.
const SHOWN: usize = 10;

impl Chaos {
    pub fn run(self) -> anyhow::Result<Exit> {
        let (outcome, json) = match self.check {
            Some(ChaosCommand::Check { path, json }) if path.is_file() => return check_history(&path, json),
            Some(ChaosCommand::Check { path, json }) => (evaluation::evaluate(&path)?, json),
            None => match self.run.run()? {
                Some(ran) => ran,
                None => return Ok(Exit::Ok),
            },
        };
        if json {
            println!("{}", serde_json::to_string(&outcome)?);
        } else {
            print_outcome(&outcome);
        }
        Ok(super::exit(&outcome.report))
    }
}

fn check_history(path: &Path, json: bool) -> anyhow::Result<Exit> {
    let history = History::load(path)?;
    let report = Report::of_history(&history);
    if json {
        println!("{}", serde_json::to_string(&report)?);
    } else {
        println!(
            "{}: {}; {} operations, {} confirmed in {:.0} s",
            path.display(),
            report.verdict,
            report.operations,
            report.confirmed,
            report.seconds
        );
        print_invariants(&report);
        print_violations(&report);
    }
    Ok(super::exit(&report))
}

impl Run {
    /// None if only the plan was printed.
    fn run(self) -> anyhow::Result<Option<(Outcome, bool)>> {
        let seed = self.seed.unwrap_or_else(|| wharf_base::env::Env::real().random.next() >> 32);
        let kinds = if self.only.is_empty() { Kind::ALL.to_vec() } else { self.only.clone() };
        let plan = Plan::draw(seed, self.nodes, self.rate, self.fault_time, &kinds);
        let steps_clocks = kinds.contains(&Kind::ClockStep);
        anyhow::ensure!(
            !(plan.is_secure() && steps_clocks),
            "clock_step would invalidate the certificates; remove one"
        );
        if self.plan {
            print_plan(&plan);
            return Ok(None);
        }
        if !self.loopback {
            sandbox::enter()?;
        }
        let dir = self.dir.clone().unwrap_or_else(|| format!("wharf-chaos-{seed}").into());
        let empty = std::fs::read_dir(&dir).map_or(true, |mut entries| entries.next().is_none());
        anyhow::ensure!(empty, "{} is not empty: choose another directory with --dir", dir.display());
        std::fs::create_dir_all(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
        let dir = dir.canonicalize()?;
        // Includes the extra node that joins and leaves.
        let nodes: Vec<u64> = (1..=self.nodes + 1).collect();
        let sandbox = Sandbox::create(&dir, &nodes, self.loopback)?;
        let plan = plan.without(sandbox.lacking());
        let (count, fault_time) = (plan.faults.len(), self.fault_time);
        let threads = crate::threads::Threads::of_seed(seed);
        eprintln!("seed {seed}: {count} faults in {fault_time:?}, with {threads}; results go to {}", dir.display());
        eprintln!("again: wharf {}", plan.args().join(" "));
        let bar = Bar::new(fault_time)?;
        let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
        let outcome = runtime.block_on(run::run(&plan, sandbox, &dir, &bar))?;
        bar.0.finish_and_clear();
        Ok(Some((outcome, self.json)))
    }
}

struct Bar(ProgressBar);

impl Bar {
    fn new(fault_time: Duration) -> anyhow::Result<Self> {
        let style = ProgressStyle::with_template("{bar:30} {elapsed} {wide_msg}")?;
        Ok(Self(ProgressBar::new(fault_time.as_millis() as u64).with_style(style)))
    }
}

impl Progress for Bar {
    fn injecting(&self, elapsed: Duration, confirmed: u64, active: &str) {
        self.0.set_position(elapsed.as_millis() as u64);
        self.0.set_message(format!("{confirmed} confirmed; {active}"));
    }

    fn healing(&self, what: &str) {
        self.0.set_message(what.to_owned());
        self.0.tick();
    }
}

fn print_plan(plan: &Plan) {
    println!("seed {}: {} nodes, {} workers, {} packages per second", plan.seed, plan.nodes, plan.workers, plan.rate);
    for planned in &plan.faults {
        let fault = &planned.fault;
        println!(
            "  {:>7.3}s to {:>7.3}s  {:<15} {:?}, {:?}, worker {}, {}",
            planned.at.as_secs_f64(),
            planned.until.as_secs_f64(),
            fault.kind.name(),
            fault.target,
            fault.other,
            fault.worker,
            fault.measure
        );
    }
}

fn print_outcome(outcome: &Outcome) {
    let report = &outcome.report;
    let part = match (report.verdict, outcome.not_covered.len()) {
        (Verdict::Pass, kinds @ 1..) => format!(" for the faults available here; kinds of fault NOT COVERED: {kinds}"),
        _ => String::new(),
    };
    println!(
        "seed {}: {}{part}; {} operations, {} confirmed in {:.0} s; data on {}",
        report.seed, report.verdict, report.operations, report.confirmed, report.seconds, outcome.disk
    );
    println!(
        "  lost {}, invented {}, completed twice {}, stale accepted {}; executions that overlap {}",
        report.lost, report.invented, report.completed_twice, report.stale_accepted, outcome.overlapping_executions
    );
    print_invariants(report);
    println!("  fault            planned  landed  in flight  longest gap");
    for (kind, coverage) in &outcome.coverage {
        let gap = report.longest_gap_ms.get(&kind.name()).map_or("-".into(), |gap| format!("{gap} ms"));
        let name = kind.name();
        let missed = match (coverage.landed, coverage.missing()) {
            (0, _) => "  NEVER LANDED".to_owned(),
            (_, 0) => String::new(),
            (_, missing) => format!("  {missing} NEVER LANDED"),
        };
        println!(
            "  {name:<15}  {:>7}  {:>6}  {:>9}  {gap:>11}{missed}",
            coverage.planned, coverage.landed, coverage.in_flight
        );
    }
    for (kind, coverage) in &outcome.coverage {
        coverage.called_off.iter().for_each(|why| println!("  cancelled: {}: {why}", kind.name()));
    }
    let mut not_covered: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for (kind, why) in &outcome.not_covered {
        not_covered.entry(why).or_default().push(kind.name());
    }
    for (why, kinds) in not_covered {
        println!("  NOT COVERED: {}: {why}", kinds.join(", "));
    }
    let redeliveries: Vec<String> = outcome.redeliveries.iter().map(|(why, times)| format!("{why} {times}")).collect();
    println!("  causes of redeliveries: {}", redeliveries.join(", "));
    println!("  snapshots sent to nodes that were behind: {}", report.snapshots_installed);
    for missed in &report.missed {
        println!("  INCONCLUSIVE: {missed}");
    }
    print_violations(report);
    if report.verdict != Verdict::Pass {
        println!("  again: {}", outcome.again);
    }
}

fn print_invariants(report: &Report) {
    let (held, broken): (Vec<_>, Vec<_>) = report.invariants.iter().partition(|(_, times)| **times == 0);
    println!("  invariants: {} held, {} broken", held.len(), broken.len());
    for (invariant, times) in broken {
        println!("    {invariant}: broken {times} times. {}", crate::checkers::describe(invariant).unwrap_or_default());
    }
}

fn print_violations(report: &Report) {
    for violation in report.violations.iter().take(SHOWN) {
        println!("  {violation}");
    }
    if report.violations.len() > SHOWN {
        println!("  … and {} more", report.violations.len() - SHOWN);
    }
}
