//! The `Command` enum, which lists the subcommands, and the dispatch to their `run` methods.

use std::path::{Path, PathBuf};

use anyhow::Context;
use clap::parser::ValueSource;
use clap::{CommandFactory, Subcommand};
use futures::future::LocalBoxFuture;

use super::Cli;
use crate::commands::{
    alert, attr, auth, backup, batch, bench, call, cancel, check, cluster, demo, dev, doctor, erase, explain, failures,
    get, group, health, history, list, login, logs, persist, queue, quota, retry, route, schedule, serve, steps,
    submit, subscribe, tls, token, topology, verify, wake, watch, work, worker,
};
use crate::exit::{Exit, Failure};
use crate::input::args::Target;
use crate::output;
use crate::tools::selection::Purge;

#[derive(Subcommand, Debug)]
pub enum Command {
    Demo(demo::Demo),
    #[command(hide = true)]
    DemoWorker(demo::DemoWorker),
    Serve(serve::Serve),
    Dev(dev::Dev),
    Bench(bench::Bench),
    Submit(submit::Submit),
    Call(call::Call),
    Get(get::Get),
    List(list::List),
    Count(list::Count),
    Wait(get::Wait),
    Cancel(cancel::Cancel),
    Retry(retry::Retry),
    Explain(explain::Explain),
    Steps(steps::Steps),
    Signal(steps::Signal),
    Send(steps::SendMessage),
    Wake(wake::Wake),
    Purge(Purge),
    Erase(erase::Erase),
    Failures(failures::FailuresCommand),
    History(history::ShowHistory),
    Logs(logs::Logs),
    Watch(watch::WatchPackages),
    Work(work::Work),
    #[command(hide = true)]
    Watchdog,
    Queue(queue::QueueCommand),
    Schedule(schedule::ScheduleCommand),
    Group(group::GroupCommand),
    Batch(batch::BatchCommand),
    Route(route::RouteCommand),
    Publish(route::Publish),
    Subscribe(subscribe::Subscribe),
    Attr(attr::AttrCommand),
    Apply(topology::Apply),
    Export(topology::Export),
    Persist(persist::Persist),
    Alert(alert::AlertCommand),
    Worker(worker::WorkerCommand),
    Cluster(cluster::ClusterCommand),
    Tls(tls::TlsCommand),
    Login(login::Login),
    Logout(login::Logout),
    Auth(auth::AuthCommand),
    Token(token::TokenCommand),
    Quota(quota::QuotaCommand),
    Backup(backup::BackupCommand),
    Verify(verify::Verify),
    Check(check::Check),
    Doctor(doctor::Doctor),
    Health(health::Health),
    Config(serve::ConfigCommand),
    /// Print a shell completion script.
    #[command(after_help = "Example:\n  wharf completion bash > /etc/bash_completion.d/wharf")]
    Completion {
        /// Shell to generate the script for.
        shell: clap_complete::Shell,
    },
    /// Write the man pages into a directory.
    #[command(after_help = "Example:\n  wharf man /usr/local/share/man/man1")]
    Man {
        /// Directory for the pages. It is created if it is missing.
        dir: PathBuf,
    },
}

impl Command {
    /// Whether its errors can span lines: a list of configuration problems, or the end of a node's log.
    pub fn has_long_errors(&self) -> bool {
        matches!(self, Command::Serve(_) | Command::Config(_) | Command::Dev(_) | Command::Demo(_) | Command::Bench(_))
    }

    /// The cluster that must already be running for this command, if there is one.
    pub fn required_cluster(&self, target: &Target) -> Option<Target> {
        match self {
            Command::Serve(_) | Command::Dev(_) | Command::Demo(_) | Command::Bench(_) | Command::Config(_) => None,
            // A worker can start before its cluster.
            Command::Work(_) | Command::DemoWorker(_) | Command::Watchdog => None,
            // `health` uses the admin port, not the client port.
            Command::Health(_) | Command::Completion { .. } | Command::Man { .. } => None,
            Command::Tls(_) | Command::Verify(_) | Command::Logout(_) => None,
            Command::Token(command) if !command.needs_cluster() => None,
            Command::Backup(command) if !command.needs_cluster() => None,
            Command::Cluster(command) if command.is_offline() => None,
            Command::History(command) => Some(command.target(target)),
            Command::Logs(command) => Some(command.target(target)),
            _ => Some(target.clone()),
        }
    }
}

/// What the user specified explicitly, which the parsed values do not distinguish from defaults.
#[derive(Clone, Copy)]
pub struct Explicit {
    /// With `--timeout`, a command waits for a cluster that is still starting.
    pub has_timeout: bool,
    /// Where the cluster's address comes from.
    pub addr: Option<ValueSource>,
    /// A TLS or token flag on the command line.
    pub client_flag: Option<&'static str>,
}

/// Returns the future that runs a command.
///
/// Each arm boxes its own future, because one `async fn` for all commands is a huge state machine and slow to compile.
pub fn dispatch(command: Command, target: &Target, explicit: Explicit) -> LocalBoxFuture<'_, anyhow::Result<Exit>> {
    macro_rules! boxed {
        ($run:expr) => {
            Box::pin(async move { $run })
        };
    }
    let client = move || target.client();
    match command {
        Command::Serve(command) => boxed!(command.run().await),
        Command::Dev(command) if command.injects_faults() && explicit.addr == Some(ValueSource::CommandLine) => {
            let failure =
                Failure::new(Exit::Usage, "`wharf dev` injects faults only into its own nodes; remove --addr");
            boxed!(Err(failure.into()))
        }
        Command::Dev(command) => boxed!(command.run().await),
        Command::Bench(command) => boxed!(command.run(target, explicit.addr).await),
        Command::Demo(command) => boxed!(command.run().await),
        Command::DemoWorker(command) => boxed!(command.run(&client()?).await),
        Command::Submit(command) => boxed!(command.run(&client()?).await),
        Command::Call(command) => boxed!(command.run(&client()?).await),
        Command::Get(command) => boxed!(command.run(&client()?).await),
        Command::List(command) => boxed!(command.run(&client()?).await),
        Command::Count(command) => boxed!(command.run(&client()?).await),
        Command::Steps(command) => boxed!(command.run(&client()?).await),
        Command::Signal(command) => boxed!(command.run(&client()?).await),
        Command::Send(command) => boxed!(command.run(&client()?).await),
        Command::Wake(command) => boxed!(command.run(&client()?).await),
        Command::Wait(command) => boxed!(command.run(&client()?).await),
        Command::Cancel(command) => boxed!(command.run(&client()?).await),
        Command::Retry(command) => boxed!(command.run(&client()?).await),
        Command::Explain(command) => boxed!(command.run(&client()?).await),
        Command::Purge(command) => boxed!(command.run(&client()?).await),
        Command::Erase(command) => boxed!(command.run(&client()?).await),
        Command::Failures(command) => boxed!(command.run(&client()?).await),
        Command::History(command) => boxed!(command.run(target).await),
        Command::Logs(command) => boxed!(command.run(target).await),
        Command::Watch(command) => boxed!(command.run(&client()?).await),
        Command::Work(command) => boxed!(command.run(&client()?).await),
        Command::Watchdog => boxed!(work::watchdog::run()),
        Command::Queue(command) => boxed!(command.run(&client()?).await),
        Command::Schedule(command) => boxed!(command.run(&client()?).await),
        Command::Group(command) => boxed!(command.run(&client()?).await),
        Command::Batch(command) => boxed!(command.run(&client()?).await),
        Command::Quota(command) => boxed!(command.run(&client()?).await),
        Command::Route(command) => boxed!(command.run(&client()?).await),
        Command::Publish(command) => boxed!(command.run(&client()?).await),
        Command::Subscribe(command) => boxed!(command.run(&client()?).await),
        Command::Attr(command) => boxed!(command.run(&client()?).await),
        Command::Apply(command) => boxed!(command.run(&client()?).await),
        Command::Export(command) => boxed!(command.run(&client()?).await),
        Command::Persist(command) => boxed!(command.run(&client()?).await),
        Command::Alert(command) => boxed!(command.run(&client()?).await),
        Command::Worker(command) => boxed!(command.run(&client()?).await),
        Command::Cluster(command) => boxed!(command.run(target).await),
        Command::Backup(command) => boxed!(command.run(target).await),
        Command::Verify(command) => boxed!(command.run()),
        Command::Check(command) => boxed!(command.run(&client()?, target).await),
        Command::Doctor(command) => boxed!(command.run(&client()?, target).await),
        Command::Tls(command) => boxed!(command.run()),
        Command::Login(command) => boxed!(command.run(target).await),
        Command::Logout(command) => boxed!(command.run(target).await),
        Command::Auth(command) => boxed!(command.run(&client()?).await),
        Command::Token(command) => boxed!(command.run(target).await),
        Command::Health(command) => {
            boxed!(command.run(target.security.security(), explicit.addr == Some(ValueSource::CommandLine)).await)
        }
        Command::Config(command) => boxed!(command.run()),
        Command::Completion { shell } => boxed!(print_completion(shell)),
        Command::Man { dir } => boxed!(write_man_pages(&dir)),
    }
}

fn print_completion(shell: clap_complete::Shell) -> anyhow::Result<Exit> {
    let mut script: Vec<u8> = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "wharf", &mut script);
    output::raw(&script)?;
    Ok(Exit::Ok)
}

fn write_man_pages(dir: &Path) -> anyhow::Result<Exit> {
    std::fs::create_dir_all(dir)
        .and_then(|()| clap_mangen::generate_to(Cli::command(), dir))
        .map(|()| Exit::Ok)
        .with_context(|| format!("cannot write to {}", dir.display()))
}
