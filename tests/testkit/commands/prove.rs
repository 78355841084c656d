//! `wharf prove`: runs many simulations and chaos runs, and keeps a resumable record of their results.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::Context;
use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use wharf_cli::exit::Exit;

use super::duration;
use crate::chaos::evaluation::Outcome;
use crate::chaos::plan::Kind;
use crate::report::Verdict;
use crate::sim::seeds::{self, Seed};

/// Test this binary for hours, and record the results
///
/// Runs new simulation seeds with and without membership changes, power cuts of all nodes under load, corruption of one node's
/// files, and all kinds of fault together on three and five nodes. Each result is saved at once under the binary's hash, so an
/// interrupted run resumes.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  sudo wharf prove                                about half an hour
  sudo wharf prove --seeds 10000 --chaos 60       overnight
  wharf prove --cuts 0 --damages 0 --chaos 0      only the simulation, without root
  sudo wharf prove --summary proof.md             also write a summary to commit

Exit codes: 0 all passed, 1 something failed, 3 a count was not reached (inconclusive runs do not count).")]
pub struct Prove {
    /// Simulation seeds
    #[arg(long, default_value_t = 500, value_name = "COUNT")]
    seeds: u64,
    /// Simulation seeds with membership changes
    #[arg(long, default_value_t = 100, value_name = "COUNT")]
    members: u64,
    /// Power cuts of all nodes under load
    #[arg(long, default_value_t = 50, value_name = "COUNT")]
    cuts: u64,
    /// Corruptions of a node's files
    #[arg(long, default_value_t = 200, value_name = "COUNT")]
    damages: u64,
    /// Runs with every kind of fault, on three and on five nodes in turn
    #[arg(long, default_value_t = 4, value_name = "COUNT")]
    chaos: u64,
    /// How long each of those runs injects faults
    #[arg(long = "for", value_name = "DURATION", default_value = "120s", value_parser = duration)]
    fault_time: Duration,
    /// Directory for the results
    #[arg(long, default_value = "wharf-proof")]
    dir: PathBuf,
    /// Also write the totals of all builds to this file, merged with its existing rows
    #[arg(long, value_name = "FILE")]
    summary: Option<PathBuf>,
}

/// A kind of test, with its own target count.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Part {
    Seeds,
    Members,
    Cuts,
    Damages,
    Chaos,
}

/// The result of one run.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Proof {
    part: Part,
    /// How much the run adds to the part's count. One run has several cuts or corruptions.
    count: u64,
    verdict: Verdict,
    /// The command that repeats the run.
    command: String,
    operations: u64,
    /// Why it did not pass.
    violations: Vec<String>,
}

/// A line of the evidence file.
#[derive(Serialize, Deserialize)]
struct Line {
    /// `git describe` of the working directory, or empty outside of a repository.
    commit: String,
    #[serde(flatten)]
    proof: Proof,
}

/// The results of one binary, in the directory named after its hash.
const EVIDENCE: &str = "evidence.jsonl";
/// The duration of a run with power cuts or corruptions.
const ROUND_DURATION: &str = "60s";
/// A part is abandoned after this many consecutive rounds without progress.
const MAX_IDLE_ROUNDS: u32 = 3;

impl Prove {
    pub fn run(self) -> anyhow::Result<Exit> {
        let program = std::env::current_exe()?;
        let hash = blake3::hash(&fs::read(&program)?).to_string();
        let dir = self.dir.join(&hash[..16]);
        fs::create_dir_all(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
        let evidence = Evidence::open(&dir.join(EVIDENCE), commit())?;
        eprintln!("the results for this binary go to {}", evidence.path.display());
        let wanted = [
            (Part::Seeds, self.seeds),
            (Part::Members, self.members),
            (Part::Cuts, self.cuts),
            (Part::Damages, self.damages),
            (Part::Chaos, self.chaos),
        ];
        for (part, wanted) in wanted {
            run_until_done(&evidence, part, wanted, |left, bar| match part {
                Part::Seeds | Part::Members => {
                    simulate(&program, &evidence, part, left, bar);
                    Ok(())
                }
                Part::Cuts | Part::Damages | Part::Chaos => self.run_chaos(&program, &dir, &evidence, part),
            })?;
        }
        let exit = evidence.print_totals(&wanted);
        let mut all = Builds::below(&self.dir)?;
        if let Some(file) = self.summary.as_ref().filter(|file| file.exists()) {
            let before = fs::read_to_string(file).with_context(|| format!("cannot read {}", file.display()))?;
            all.join(Builds::of_summary(&before));
        }
        println!("\n{all}");
        if let Some(file) = &self.summary {
            let summary = format!(
                "# Results of `wharf prove`\n\ndocs/development/testing.md says how to read it.\n\n```\n{all}```\n"
            );
            fs::write(file, summary).with_context(|| format!("cannot write {}", file.display()))?;
        }
        Ok(exit)
    }

    /// Runs `wharf chaos` once for this part.
    fn run_chaos(&self, program: &Path, dir: &Path, evidence: &Evidence, part: Part) -> anyhow::Result<()> {
        let seed = wharf_base::env::Env::real().random.next() >> 32;
        let folder = dir.join(format!("chaos-{seed}"));
        let (mut words, counted): (Vec<String>, Option<Kind>) = match part {
            Part::Cuts => (words("--only power_loss --for", ROUND_DURATION), Some(Kind::PowerLoss)),
            Part::Damages => (words("--only damage --for", ROUND_DURATION), Some(Kind::Damage)),
            _ => {
                let nodes = if evidence.done(part).is_multiple_of(2) { 3 } else { 5 };
                (words(&format!("--nodes {nodes} --for"), &format!("{}s", self.fault_time.as_secs())), None)
            }
        };
        words.extend(["--seed".into(), seed.to_string()]);
        let mut command = Command::new(program);
        command.arg("chaos").args(&words).arg("--json").arg("--dir").arg(&folder).stderr(Stdio::piped());
        let output = command.output()?;
        let command_line = format!("wharf chaos {}", words.join(" "));
        let proof = match serde_json::from_slice::<Outcome>(&output.stdout) {
            Ok(outcome) => {
                let landed = |kind| outcome.coverage.get(&kind).map_or(0, |coverage| coverage.landed);
                let report = outcome.report;
                let lacks = outcome.not_covered.iter();
                let lacks: Vec<_> = lacks.map(|(kind, why)| format!("NOT COVERED: {}: {why}", kind.name())).collect();
                Proof {
                    part,
                    count: counted.map_or(1, landed),
                    verdict: match report.verdict {
                        // Faults that could not be injected prove nothing.
                        Verdict::Pass if !lacks.is_empty() => Verdict::Inconclusive,
                        verdict => verdict,
                    },
                    command: command_line,
                    operations: report.operations,
                    violations: [report.violations, report.missed, lacks].concat(),
                }
            }
            Err(_) => Proof {
                part,
                count: 0,
                verdict: Verdict::Fail,
                command: command_line,
                operations: 0,
                violations: vec![String::from_utf8_lossy(&output.stderr).into_owned()],
            },
        };
        // Keep the directories of runs that did not pass.
        if proof.verdict == Verdict::Pass && folder.exists() {
            fs::remove_dir_all(&folder)?;
        }
        evidence.add(proof);
        Ok(())
    }
}

/// Runs rounds until the part reaches its count or stops making progress. Each round gets the remaining count.
fn run_until_done(
    evidence: &Evidence,
    part: Part,
    wanted: u64,
    mut round: impl FnMut(u64, &ProgressBar) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let bar = bar(part, wanted, evidence.done(part))?;
    let mut idle_rounds = 0;
    while evidence.done(part) < wanted && idle_rounds < MAX_IDLE_ROUNDS {
        let done = evidence.done(part);
        round(wanted - done, &bar)?;
        idle_rounds = if evidence.done(part) > done { 0 } else { idle_rounds + 1 };
        bar.set_position(evidence.done(part).min(wanted));
    }
    bar.finish_and_clear();
    Ok(())
}

/// Runs `count` new seeds.
fn simulate(program: &Path, evidence: &Evidence, part: Part, count: u64, bar: &ProgressBar) {
    let from = wharf_base::env::Env::real().random.next() >> 16;
    let seed = |seed| Seed {
        seed,
        fault_time: Duration::from_secs(20),
        only: None,
        members: part == Part::Members,
        incident: false,
    };
    let all: Vec<Seed> = (from..from + count).map(seed).collect();
    let jobs = std::thread::available_parallelism().map_or(1, usize::from).min(all.len());
    let (began, simulated) = (Instant::now(), Mutex::new(0.0_f64));
    seeds::run_all(program, &all, jobs, |seed, report| {
        let (verdict, operations, violations) = match report {
            Ok(report) => {
                *simulated.lock() += report.seconds;
                (report.verdict, report.operations, [report.violations, report.missed].concat())
            }
            Err(error) => (Verdict::Fail, 0, vec![format!("{error:#}")]),
        };
        evidence.add(Proof { part, count: 1, verdict, command: seed.again(), operations, violations });
        bar.set_position(evidence.done(part));
    });
    let pace = simulated.into_inner() / began.elapsed().as_secs_f64() / jobs as f64;
    bar.suspend(|| eprintln!("{count} simulated runs went {pace:.1} times as fast as real time per CPU"));
}

/// The current commit, as git describes it.
fn commit() -> String {
    let described = Command::new("git").args(["describe", "--always", "--dirty", "--abbrev=40"]).output();
    let described = described.ok().filter(|output| output.status.success());
    described.map_or_else(String::new, |output| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

fn words(words: &str, last: &str) -> Vec<String> {
    words.split(' ').chain([last]).map(str::to_owned).collect()
}

fn bar(part: Part, wanted: u64, done: u64) -> anyhow::Result<ProgressBar> {
    let style = ProgressStyle::with_template("{msg:8} {bar:30} {pos}/{len} {elapsed}, {eta} left")?;
    let bar = ProgressBar::new(wanted).with_style(style).with_message(format!("{part:?}").to_lowercase());
    bar.set_position(done);
    bar.enable_steady_tick(Duration::from_secs(1));
    Ok(bar)
}

/// The results of one binary, in memory and in its evidence file.
struct Evidence {
    path: PathBuf,
    commit: String,
    proofs: Mutex<(File, Vec<Proof>)>,
}

impl Evidence {
    fn open(path: &Path, commit: String) -> anyhow::Result<Self> {
        let proofs = read(path)?.into_iter().map(|line| line.proof).collect();
        let file = OpenOptions::new().create(true).append(true).open(path)?;
        Ok(Self { path: path.to_owned(), commit, proofs: Mutex::new((file, proofs)) })
    }

    fn add(&self, proof: Proof) {
        let mut proofs = self.proofs.lock();
        let line = Line { commit: self.commit.clone(), proof: proof.clone() };
        let mut line = serde_json::to_vec(&line).expect("a proof has plain fields");
        // Terminate any incomplete previous line.
        line.insert(0, b'\n');
        line.push(b'\n');
        proofs.0.write_all(&line).expect("the evidence can be written");
        proofs.1.push(proof);
    }

    fn done(&self, part: Part) -> u64 {
        sums(&self.proofs.lock().1).get(&part).map_or(0, |[count, ..]| *count)
    }

    /// Prints the totals, and returns the exit code.
    fn print_totals(&self, wanted: &[(Part, u64)]) -> Exit {
        let proofs = &self.proofs.lock().1;
        let sums = sums(proofs);
        println!("part        wanted    done  operations  failed  inconclusive");
        let (mut any_failed, mut any_incomplete) = (false, false);
        for (part, wanted) in wanted {
            let [count, operations, failed, open] = sums.get(part).copied().unwrap_or_default();
            any_failed |= failed > 0;
            any_incomplete |= count < *wanted;
            let name = format!("{part:?}").to_lowercase();
            println!("{name:<10}  {wanted:>6}  {count:>6}  {operations:>10}  {failed:>6}  {open:>12}");
        }
        for proof in proofs.iter().filter(|proof| proof.verdict != Verdict::Pass) {
            println!("{:?}: again: {}", proof.verdict, proof.command);
            for violation in proof.violations.iter().take(3) {
                println!("  {violation}");
            }
        }
        match (any_failed, any_incomplete) {
            (true, _) => Exit::Failed,
            (false, true) => Exit::NotReady,
            (false, false) => Exit::Ok,
        }
    }
}

/// The lines of an evidence file, if it exists.
fn read(path: &Path) -> anyhow::Result<Vec<Line>> {
    if !path.exists() {
        return Ok(Vec::new());
    }
    let mut lines = Vec::new();
    for line in BufReader::new(File::open(path)?).lines() {
        // An interrupted run can leave an incomplete line.
        lines.extend(serde_json::from_str(&line?).ok());
    }
    Ok(lines)
}

/// For each part: its count, its operations, and its failed and inconclusive runs.
fn sums<'a>(proofs: impl IntoIterator<Item = &'a Proof>) -> BTreeMap<Part, [u64; 4]> {
    let mut sums: BTreeMap<Part, [u64; 4]> = BTreeMap::new();
    for proof in proofs {
        let [count, operations, failed, open] = sums.entry(proof.part).or_default();
        // Inconclusive runs do not count.
        *count += if proof.verdict == Verdict::Inconclusive { 0 } else { proof.count };
        *operations += proof.operations;
        *failed += u64::from(proof.verdict == Verdict::Fail);
        *open += u64::from(proof.verdict == Verdict::Inconclusive);
    }
    sums
}

/// For each commit: its seeds, membership seeds, cuts, corruptions and chaos runs, and its failed and inconclusive runs.
struct Builds(BTreeMap<String, [u64; 7]>);

impl Builds {
    /// The totals of all builds under `dir`.
    fn below(dir: &Path) -> anyhow::Result<Self> {
        let mut proofs: BTreeMap<String, Vec<Proof>> = BTreeMap::new();
        for build in fs::read_dir(dir).with_context(|| format!("cannot list {}", dir.display()))? {
            for Line { commit, proof } in read(&build?.path().join(EVIDENCE))? {
                let (commit, dirty) = commit.strip_suffix("-dirty").map_or((&*commit, ""), |commit| (commit, "-dirty"));
                let commit = if commit.is_empty() { "unknown" } else { commit };
                proofs.entry(format!("{commit:.16}{dirty}")).or_default().push(proof);
            }
        }
        let row = |(commit, proofs): (String, Vec<Proof>)| {
            let sums = sums(&proofs);
            let done = |part| sums.get(&part).map_or(0, |[count, ..]| *count);
            let [failed, open] = [2, 3].map(|at| sums.values().map(|sums| sums[at]).sum::<u64>());
            let [seeds, members, cuts] = [Part::Seeds, Part::Members, Part::Cuts].map(done);
            (commit, [seeds, members, cuts, done(Part::Damages), done(Part::Chaos), failed, open])
        };
        Ok(Self(proofs.into_iter().map(row).collect()))
    }

    /// Parses an earlier summary, possibly from another machine.
    fn of_summary(text: &str) -> Self {
        let row = |line: &str| {
            let (commit, counts) = line.split_once(' ').filter(|(commit, _)| *commit != "all")?;
            let counts: Option<Vec<u64>> = counts.split_whitespace().map(|count| count.parse().ok()).collect();
            let counts: [u64; 7] = counts?.try_into().ok()?;
            Some((commit.to_owned(), counts))
        };
        Self(text.lines().filter_map(row).collect())
    }

    /// Merges other totals. Both may count the same runs of a commit, so the larger number wins.
    fn join(&mut self, others: Self) {
        for (commit, counts) in others.0 {
            let known = self.0.entry(commit).or_default();
            known.iter_mut().zip(counts).for_each(|(known, count)| *known = count.max(*known));
        }
    }
}

impl std::fmt::Display for Builds {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        writeln!(f, "all builds: {} commits", self.0.len())?;
        writeln!(f, "commit                   seeds  members    cuts  damages  chaos  failed  inconclusive")?;
        let mut all = [0_u64; 7];
        for counts in self.0.values() {
            all.iter_mut().zip(counts).for_each(|(all, count)| *all += count);
        }
        let rows = self.0.iter().map(|(commit, counts)| (commit.as_str(), counts));
        for (name, [seeds, members, cuts, damages, chaos, failed, open]) in std::iter::once(("all", &all)).chain(rows) {
            write!(f, "{name:<22}  {seeds:>6}  {members:>7}  {cuts:>6}  {damages:>7}  {chaos:>5}  ")?;
            writeln!(f, "{failed:>6}  {open:>12}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn proof(part: Part, count: u64, verdict: Verdict) -> Proof {
        Proof { part, count, verdict, command: "wharf sim".into(), operations: 10, violations: Vec::new() }
    }

    #[test]
    fn inconclusive_runs_are_repeated_a_limited_number_of_times() {
        let dir = tempfile::tempdir().unwrap();
        let evidence = Evidence::open(&dir.path().join(EVIDENCE), String::new()).unwrap();
        let mut asked = Vec::new();
        let seeds = |left, _: &ProgressBar| {
            asked.push(left);
            // One of the first five runs is inconclusive, and so is its replacement.
            let open = u64::from(asked.len() < 3);
            (0..left).for_each(|place| {
                let verdict = if place < open { Verdict::Inconclusive } else { Verdict::Pass };
                evidence.add(proof(Part::Seeds, 1, verdict));
            });
            Ok(())
        };
        run_until_done(&evidence, Part::Seeds, 5, seeds).unwrap();
        assert_eq!(asked, [5, 1, 1]);
        let mut rounds = 0;
        let nothing = |_, _: &ProgressBar| {
            rounds += 1;
            Ok(())
        };
        run_until_done(&evidence, Part::Cuts, 1, nothing).unwrap();
        assert_eq!(rounds, MAX_IDLE_ROUNDS);
    }

    #[test]
    fn the_summary_is_written_to_a_file() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("proof.md");
        let (seeds, members, cuts, damages, chaos) = (0, 0, 0, 0, 0);
        let (fault_time, below, summary) = (Duration::ZERO, dir.path().join("proof"), Some(file.clone()));
        let prove = Prove { seeds, members, cuts, damages, chaos, fault_time, dir: below, summary };
        assert_eq!(prove.run().unwrap(), Exit::Ok);
        let written = fs::read_to_string(file).unwrap();
        assert!(written.contains("all builds: 0 commits"), "{written}");
    }

    #[test]
    fn a_summary_merges_with_that_of_another_machine() {
        let builds = |rows: &[(&str, [u64; 7])]| {
            Builds(rows.iter().map(|(commit, counts)| ((*commit).to_owned(), *counts)).collect())
        };
        let elsewhere = builds(&[("aa", [500, 100, 50, 200, 4, 1, 2]), ("bb-dirty", [7, 0, 0, 0, 0, 0, 0])]);
        let mut here = builds(&[("aa", [510, 0, 0, 0, 0, 0, 0]), ("cc", [1, 1, 1, 1, 1, 0, 0])]);
        here.join(Builds::of_summary(&format!("# Title\n\n```\n{elsewhere}```\n")));
        let joined =
            [("aa", [510, 100, 50, 200, 4, 1, 2]), ("bb-dirty", [7, 0, 0, 0, 0, 0, 0]), ("cc", [1, 1, 1, 1, 1, 0, 0])];
        assert_eq!(here.0, builds(&joined).0);
        let all = here.to_string().lines().nth(2).map(|row| row.split_whitespace().collect::<Vec<_>>().join(" "));
        assert_eq!(all.as_deref(), Some("all 518 101 51 201 5 1 2"));
    }

    #[test]
    fn evidence_adds_up_over_builds_and_incomplete_lines_are_ignored() {
        let dir = tempfile::tempdir().unwrap();
        for (build, commit) in [("aa", "0123456789abcdef0123"), ("bb", "0123456789abcdef0123-dirty")] {
            fs::create_dir(dir.path().join(build)).unwrap();
            let path = dir.path().join(build).join(EVIDENCE);
            let evidence = Evidence::open(&path, commit.into()).unwrap();
            evidence.add(proof(Part::Seeds, 1, Verdict::Pass));
            evidence.add(proof(Part::Cuts, 20, Verdict::Inconclusive));
            evidence.proofs.lock().0.write_all(br#"{"commit":"01","part":"se"#).unwrap();
            let again = Evidence::open(&path, commit.into()).unwrap();
            again.add(proof(Part::Seeds, 1, Verdict::Fail));
            assert_eq!((again.done(Part::Seeds), again.done(Part::Cuts)), (2, 0));
        }
        let table = Builds::below(dir.path()).unwrap().to_string();
        let row = |name: &str| {
            let row = table.lines().find(|line| line.split(' ').next() == Some(name));
            row.unwrap_or_else(|| panic!("{name}: {table}")).split_whitespace().skip(1).collect::<Vec<_>>()
        };
        assert_eq!(row("0123456789abcdef"), ["2", "0", "0", "0", "0", "1", "1"]);
        assert_eq!(row("0123456789abcdef-dirty"), ["2", "0", "0", "0", "0", "1", "1"]);
    }
}
