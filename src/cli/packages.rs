//! `wharf get | wait | cancel | retry | purge`.

use std::time::Duration;

use clap::{Args, ValueEnum};
use wharf_client::{self as client, Client, State};

use super::args::{self, Output};
use super::consent::{self, Consent};
use super::exit::{self, Exit, Failure};
use super::output::Format;
use super::{output, rows};

/// Names one package.
#[derive(Args, Debug)]
struct Named {
    /// Queue name, as `name` or `namespace/name`.
    #[arg(value_parser = args::queue)]
    queue: String,
    /// Package id.
    id: String,
}

/// Show a package.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  wharf get jobs 0190a…
  wharf get jobs 0190a… -o json | jq .state
  wharf get jobs 0190a… --result > result.bin")]
pub struct Get {
    #[command(flatten)]
    named: Named,
    #[command(flatten)]
    raw: Raw,
    #[command(flatten)]
    output: Output,
}

/// Bytes as they are, for pipes.
#[derive(Args, Debug)]
#[group(multiple = false)]
struct Raw {
    /// Print only the payload, unmodified. Among finished packages, only DEAD ones keep their payload.
    #[arg(long)]
    payload: bool,
    /// Print only the result, unmodified. Fails if there is no result.
    #[arg(long)]
    result: bool,
}

/// Wait for a package to finish. Exits with 1 if it does not complete.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  wharf wait jobs 0190a… --within 5m
  wharf wait jobs \"$(wharf submit jobs --payload hi)\" --result")]
pub struct Wait {
    #[command(flatten)]
    named: Named,
    /// Stop waiting after this long and exit with 75.
    #[arg(long, default_value = "1h", value_name = "DURATION", value_parser = args::duration)]
    within: Duration,
    /// Print only the result, unmodified.
    #[arg(long)]
    result: bool,
    #[command(flatten)]
    output: Output,
}

/// Cancel unfinished packages. A worker that is running one is told to stop.
#[derive(Args, Debug)]
#[command(after_help = "\
Cancelling more than one package asks for confirmation unless you pass --yes.

Examples:
  wharf cancel jobs 0190a… --reason 'ordered twice'
  wharf cancel jobs 0190a… 0190b… --dry-run
  wharf list jobs --kind mail --limit 0 -o jsonl | jq -r .id | xargs wharf cancel jobs --yes")]
pub struct Cancel {
    /// Queue name, as `name` or `namespace/name`.
    #[arg(value_parser = args::queue)]
    queue: String,
    /// Package ids.
    #[arg(required = true, value_name = "ID")]
    ids: Vec<String>,
    /// Reason to record with the package.
    #[arg(long, default_value = "", hide_default_value = true)]
    reason: String,
    /// Fail unless the package is at this revision.
    #[arg(long, value_name = "REVISION")]
    if_revision: Option<u64>,
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    output: Output,
}

/// Make a DEAD package READY again and reset its attempts.
#[derive(Args, Debug)]
#[command(after_help = "\
To retry all DEAD packages of a queue, use `wharf queue redrive`.

Examples:
  wharf retry jobs 0190a…
  wharf list jobs --state dead -o jsonl | jq -r .id | xargs -n 1 wharf retry jobs")]
pub struct Retry {
    #[command(flatten)]
    named: Named,
    /// Fail unless the package is at this revision.
    #[arg(long, value_name = "REVISION")]
    if_revision: Option<u64>,
    #[command(flatten)]
    output: Output,
}

/// Delete the packages of a queue by state. Leased packages are never purged.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  wharf purge jobs --state dead --dry-run      count them only
  wharf purge jobs --state dead --state completed
  wharf purge jobs --all --yes")]
pub struct Purge {
    /// Queue name, as `name` or `namespace/name`.
    #[arg(value_parser = args::queue)]
    queue: String,
    /// State to purge. Can be repeated.
    #[arg(long = "state", value_enum, value_name = "STATE", value_delimiter = ',', required_unless_present = "all")]
    states: Vec<Purgeable>,
    /// Purge every state except leased.
    #[arg(long, conflicts_with = "states")]
    all: bool,
    #[command(flatten)]
    consent: Consent,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Purgeable {
    Scheduled,
    Ready,
    Completed,
    Dead,
    #[value(alias = "canceled")]
    Cancelled,
    Expired,
}

impl Get {
    pub async fn run(self, client: &Client) -> anyhow::Result<Exit> {
        let package = client.get_package(&self.named.queue, &self.named.id).await?;
        self.raw.print(package, self.output)?;
        Ok(Exit::Ok)
    }
}

impl Wait {
    pub async fn run(self, client: &Client) -> anyhow::Result<Exit> {
        let Named { queue, id } = &self.named;
        let package = client.wait_package(queue, id, self.within).await.map_err(not_yet)?;
        if let Some(failure) = not_completed(&package) {
            if !self.result {
                output::one(self.output.output, &rows::Package::from(package))?;
            }
            return Err(failure.into());
        }
        match self.result {
            true => output::raw(result(&package)?)?,
            false => output::one(self.output.output, &rows::Package::from(package))?,
        }
        Ok(Exit::Ok)
    }
}

/// A wait that took all its time says nothing against the cluster.
pub fn not_yet(error: client::Error) -> anyhow::Error {
    if !error.is_timeout() {
        return error.into();
    }
    let failure = Failure::new(exit::of_client(&error), error.to_string());
    failure.next("repeat the command with a longer --within").into()
}

/// What there is to say of a finished package that has no result: how it ended, and why.
fn not_completed(package: &client::Package) -> Option<Failure> {
    let why = client::NotCompleted::of(package)?;
    Some(Failure::new(Exit::Failed, why.to_string()).next(output::package_command("get", &why.queue, &why.id, &[])))
}

/// Writes the result of a finished package, or fails with what there is to say instead.
pub fn answer(package: client::Package, output: Output) -> anyhow::Result<Exit> {
    if let Some(failure) = not_completed(&package) {
        return Err(failure.into());
    }
    match output.output {
        Format::Table => output::raw(result(&package)?)?,
        format => output::one(format, &rows::Package::from(package))?,
    }
    Ok(Exit::Ok)
}

/// Fails if the cluster withheld the payload and result.
fn readable(package: &client::Package, what: &str) -> Result<(), Failure> {
    let message =
        || format!("reading the {what} of {} needs the permission `read-payload:{}`", name(package), package.queue);
    if package.redacted { Err(Failure::new(Exit::Denied, message())) } else { Ok(()) }
}

/// The payload of a package, unless it is gone: an empty one would be a lie.
fn payload(package: &client::Package) -> Result<&[u8], Failure> {
    readable(package, "payload")?;
    let state = package.state();
    let is_gone = matches!(state, State::Completed | State::Cancelled | State::Expired) || !package.moved_to.is_empty();
    if is_gone && package.payload.is_empty() {
        let message = format!("{} is {}: its payload is no longer stored", name(package), rows::state(state));
        return Err(Failure::new(Exit::NotFound, message));
    }
    Ok(&package.payload)
}

/// The same for its result.
fn result(package: &client::Package) -> Result<&[u8], Failure> {
    readable(package, "result")?;
    let failure = match package.state() {
        State::Completed if !package.result_evicted => return Ok(&package.result),
        State::Completed => {
            Failure::new(Exit::NotFound, format!("the result of {} is no longer stored", name(package)))
        }
        state => {
            let message = format!("{} is {}: it has no result", name(package), rows::state(state));
            Failure::new(Exit::Failed, message).next(output::package_command("wait", &package.queue, &package.id, &[]))
        }
    };
    Err(failure)
}

fn name(package: &client::Package) -> String {
    format!("{}/{}", package.queue, package.id)
}

impl Cancel {
    pub async fn run(self, client: &Client) -> anyhow::Result<Exit> {
        if self.consent.dry_run {
            return self.show(client).await;
        }
        let [id] = self.ids.as_slice() else { return self.many(client).await };
        let package = client.cancel_package(&self.queue, id, &self.reason, self.if_revision).await?;
        output::one(self.output.output, &rows::Package::from(package))?;
        Ok(Exit::Ok)
    }

    /// What would be cancelled, as it is now.
    async fn show(&self, client: &Client) -> anyhow::Result<Exit> {
        let mut found = Vec::new();
        for id in &self.ids {
            let package = client.get_package(&self.queue, id).await?;
            match package.state() {
                State::Scheduled | State::Ready | State::Leased => found.push(rows::Package::from(package)),
                state => output::note(format_args!("{id} is already {}", rows::state(state))),
            }
        }
        output::list(self.output.output, &found)?;
        output::note(format_args!("{} would be cancelled", consent::packages(found.len() as u64)));
        Ok(Exit::Ok)
    }

    /// One that cannot be cancelled does not keep the others.
    async fn many(&self, client: &Client) -> anyhow::Result<Exit> {
        self.consent.ask(&format!("cancel {} in queue {}", consent::packages(self.ids.len() as u64), self.queue))?;
        let mut cancelled = Vec::new();
        let mut refused = None;
        for id in &self.ids {
            match client.cancel_package(&self.queue, id, &self.reason, self.if_revision).await {
                Ok(package) => cancelled.push(rows::Package::from(package)),
                Err(error) => {
                    output::note(format_args!("{id}: {error}"));
                    refused.get_or_insert(error);
                }
            }
        }
        output::list(self.output.output, &cancelled)?;
        let Some(first) = refused else { return Ok(Exit::Ok) };
        let message = format!("{} of {} packages were not cancelled", self.ids.len() - cancelled.len(), self.ids.len());
        Err(Failure::new(exit::of_client(&first), message).next(format!("wharf list {}", self.queue)).into())
    }
}

impl Retry {
    pub async fn run(self, client: &Client) -> anyhow::Result<Exit> {
        let package = client.retry_package(&self.named.queue, &self.named.id, self.if_revision).await?;
        output::one(self.output.output, &rows::Package::from(package))?;
        Ok(Exit::Ok)
    }
}

impl Purge {
    pub async fn run(self, client: &Client) -> anyhow::Result<Exit> {
        let states: Vec<State> = self.states.into_iter().map(Purgeable::state).collect();
        let count = client.purge_packages(&self.queue, &states, true).await?;
        if self.consent.dry_run {
            output::line(count)?;
            output::note("packages would be purged");
            return Ok(Exit::Ok);
        }
        if count > 0 {
            self.consent.ask(&format!("permanently delete {} from queue {}", consent::packages(count), self.queue))?;
        }
        output::line(crate::args::for_sweep(client, count).purge_packages(&self.queue, &states, false).await?)?;
        output::note("packages purged");
        Ok(Exit::Ok)
    }
}

impl Purgeable {
    fn state(self) -> State {
        match self {
            Self::Scheduled => State::Scheduled,
            Self::Ready => State::Ready,
            Self::Completed => State::Completed,
            Self::Dead => State::Dead,
            Self::Cancelled => State::Cancelled,
            Self::Expired => State::Expired,
        }
    }
}

impl Raw {
    fn print(&self, package: client::Package, output: Output) -> anyhow::Result<()> {
        let bytes = match self {
            Self { payload: true, .. } => payload(&package)?,
            Self { result: true, .. } => result(&package)?,
            _ => return Ok(output::one(output.output, &rows::Package::from(package))?),
        };
        Ok(output::raw(bytes)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_not_there_is_told_from_what_is_empty() {
        let package = |state: State| client::Package { state: state as i32, ..Default::default() };
        assert_eq!(result(&package(State::Completed)).unwrap(), b"");
        let evicted = client::Package { result_evicted: true, ..package(State::Completed) };
        assert_eq!(result(&evicted).unwrap_err().exit, Exit::NotFound);
        assert!(result(&package(State::Ready)).unwrap_err().to_string().contains("is READY"));
        assert_eq!(payload(&package(State::Dead)).unwrap(), b"");
        assert_eq!(payload(&package(State::Completed)).unwrap_err().exit, Exit::NotFound);
        let moved = client::Package { moved_to: "dead/a".into(), ..package(State::Dead) };
        assert!(payload(&moved).is_err());
    }
}
