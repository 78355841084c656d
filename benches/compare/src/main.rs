//! Runs one workload on Wharf, NATS JetStream, RabbitMQ, Redis and Kafka, in turns, and prints one table of ratios.
//!
//! `setup` installs the peers. The workload is that of `wharf bench`. Each run has fresh servers, and is compared with
//! Wharf's run in the same round, because a shared host's speed drifts.

mod delay;
mod drive;
mod figures;
mod interrupt;
mod meter;
mod mode;
mod peer;
mod proc;
mod report;
mod servers;
mod system;
mod tree;
mod versions;
mod wharf;

use std::fs;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::{Parser, ValueEnum};

use interrupt::Interrupt;
use mode::{Mode, Size, Workload};
use report::{Report, Round};
use servers::Ports;
use system::{Environment, System};
use tree::Tree;
use wharf::Wharf;

/// Compare Wharf with NATS JetStream, RabbitMQ, Redis Streams and Kafka's share groups on this machine.
///
/// Each mode runs on the systems in turn (A B C A B C ...), each time on three fresh nodes on this machine. The table
/// shows the medians, and how many times better wharf was than each peer: the median of the ratios within a round.
#[derive(Parser, Debug)]
#[command(after_help = "\
All nodes and the client share this machine's CPUs, so compare only ratios, on an otherwise idle machine.

Examples:
  benches/compare/setup /var/tmp/peers
  cargo build --profile dist
  alias compare='cargo run --release --manifest-path benches/compare/Cargo.toml --'
  compare --tree /var/tmp/peers --wharf target/dist/wharf --json compare.json
  compare --tree /var/tmp/peers --wharf target/dist/wharf --modes cycle --runs 1 --count 20000   a quick look
  compare --tree /var/tmp/peers --modes drain                                                    the peers alone")]
struct Args {
    /// The directory that `benches/compare/setup` created.
    #[arg(long, value_name = "DIR")]
    tree: PathBuf,
    /// The wharf binary. Without it, the peers run alone.
    #[arg(long, value_name = "FILE")]
    wharf: Option<PathBuf>,
    /// Runs per system and mode.
    #[arg(long, default_value_t = 5, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=100))]
    runs: u32,
    /// What to measure.
    #[arg(
        long,
        value_enum,
        value_delimiter = ',',
        value_name = "MODE,...",
        default_value = "typical,typical8,typical1,typical-drain,cycle,cycle4,lasting,publish,drain,rate1000,rate10000,single,kill"
    )]
    modes: Vec<Mode>,
    /// The systems to compare with. Without a value, Wharf runs alone.
    #[arg(
        long,
        num_args = 0..=1,
        value_enum,
        value_delimiter = ',',
        value_name = "PEER,...",
        default_value = "nats,rabbitmq,rabbitmq-tuned,redis"
    )]
    peers: Vec<PeerName>,
    /// Add NATS with an fsync for each write, which matches Wharf's durability.
    #[arg(long)]
    nats_sync: bool,
    /// Packages per run [default: 200000, or 300000 for drain]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(100..=10_000_000))]
    count: Option<u64>,
    /// Duration of the timed modes [default: 14, or 60 for lasting]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(mode::KILL_AFTER_SECONDS + 1..=3_600))]
    seconds: Option<u64>,
    /// Put a proxy between the nodes that adds this many milliseconds to each round trip. Clients are not delayed.
    #[arg(long, value_name = "MS", value_parser = clap::value_parser!(u64).range(1..=300))]
    round_trip: Option<u64>,
    /// The peers listen on loopback, on the 20 ports after this one.
    #[arg(long, default_value_t = 24_000, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1024..=65_000))]
    base_port: u16,
    /// Write the versions, the table's rows and every run to this file.
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum PeerName {
    Nats,
    Rabbitmq,
    RabbitmqTuned,
    Redis,
    Kafka,
}

impl Args {
    fn systems(&self) -> Result<Vec<System>> {
        let mut systems = Vec::new();
        if self.peers.contains(&PeerName::Nats) {
            systems.push(System::Nats);
        }
        if self.nats_sync {
            systems.push(System::NatsSync);
        }
        let others = [
            (PeerName::Rabbitmq, System::Rabbit),
            (PeerName::RabbitmqTuned, System::RabbitTuned),
            (PeerName::Redis, System::Redis),
            (PeerName::Kafka, System::Kafka),
        ];
        systems.extend(others.into_iter().filter(|(name, _)| self.peers.contains(name)).map(|(_, system)| system));
        if let Some(program) = &self.wharf {
            systems.push(System::Wharf(Wharf::open(program)?));
        }
        Ok(systems)
    }

    /// Kafka has no single leader to kill, and the time to drain a backlog would include seconds of joining the group.
    fn check_kafka(&self, tree: &Tree) -> Result<()> {
        ensure!(self.round_trip.is_none(), "--round-trip does not support the peer kafka");
        for mode in &self.modes {
            let Workload { kill, backlog, .. } = mode.workload(Size::default());
            ensure!(!kill && !backlog, "the peer kafka does not support the mode {}; pass --modes", mode.name());
        }
        let installed = tree.versions()?.iter().any(|(name, _)| name == "kafka-server");
        ensure!(installed, "Kafka is not installed; run: benches/compare/setup {}", self.tree.display());
        Ok(())
    }
}

#[tokio::main]
async fn main() -> ExitCode {
    match compare(Args::parse()).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("compare: {error:#}");
            ExitCode::FAILURE
        }
    }
}

async fn compare(args: Args) -> Result<()> {
    let tree = Tree::open(&args.tree)?;
    let systems = args.systems()?;
    // A proxy accepts connections for a dead node, which would change how its death is detected.
    let can_delay = !args.modes.contains(&Mode::Kill);
    ensure!(args.round_trip.is_none() || can_delay, "--round-trip does not support the mode kill; pass --modes");
    if args.peers.contains(&PeerName::Kafka) {
        args.check_kafka(&tree)?;
    }
    let wharf = systems.iter().find_map(|system| match system {
        System::Wharf(wharf) => Some(wharf),
        _ => None,
    });
    let versions = versions::all(&tree, wharf).await?;
    let names = systems.iter().map(System::name).collect();
    let mut report = Report { versions, systems: names, rounds: Vec::new() };
    let mut interrupt = Interrupt::listen().context("listening for signals")?;
    let (ports, round_trip) = (Ports::new(args.base_port), args.round_trip.map(Duration::from_millis));
    let environment = Environment { tree: &tree, ports, round_trip, interrupt: &mut interrupt };
    let ended = measure(&args, environment, &systems, &mut report).await;
    // Print the finished rounds even after a failure.
    if !report.rounds.is_empty() {
        println!("{}", report.table());
    }
    ended
}

async fn measure(args: &Args, mut environment: Environment<'_>, systems: &[System], report: &mut Report) -> Result<()> {
    let size = Size { count: args.count, seconds: args.seconds };
    for mode in &args.modes {
        let workload = mode.workload(size);
        for run in 1..=args.runs {
            let mut figures = Vec::new();
            for system in systems {
                eprint!("{} {run}/{} {}: ", mode.name(), args.runs, system.name());
                let measured = system.measure(*mode, workload, &mut environment).await;
                let measured = measured.inspect_err(|_| eprintln!("failed"))?;
                let metric = mode.metrics()[0];
                eprintln!("{:.1} {}", metric.of(&measured).unwrap_or_default(), metric.name());
                figures.push(measured);
            }
            report.rounds.push(Round { mode: *mode, figures });
            write_json(args, report)?;
        }
    }
    Ok(())
}

/// Called after each round, so that a later failure loses no results.
fn write_json(args: &Args, report: &Report) -> Result<()> {
    let Some(path) = &args.json else { return Ok(()) };
    let text = serde_json::to_string_pretty(&report.json())?;
    fs::write(path, text + "\n").with_context(|| format!("writing {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_modes_run_unless_some_are_named() {
        use clap::CommandFactory as _;
        Args::command().debug_assert();
        let args = Args::parse_from(["compare", "--tree", "t"]);
        assert_eq!(args.modes, Mode::value_variants());
        let args =
            Args::parse_from(["compare", "--tree", "t", "--modes", "drain,kill", "--nats-sync", "--peers", "nats"]);
        assert_eq!(args.modes, [Mode::Drain, Mode::Kill]);
        let names: Vec<_> = args.systems().unwrap().iter().map(System::name).collect();
        assert_eq!(names, ["nats", "nats sync"]);
    }
}
