//! `wharf get` and `wharf wait`: show one package, now or once it has finished.

use std::time::Duration;

use clap::Args;
use wharf_client::{Client, State};

use crate::exit::{Exit, Failure};
use crate::input::args::Output;
use crate::input::limit;
use crate::input::resource::PackageId;
use crate::output::{self, rows};
use crate::tools::job_record::{Original, Shown, show_record};
use crate::tools::packages;

/// Show a package, following it to its dead letter and back.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  wharf get jobs 0190a…
  wharf get jobs 0190a… -o json | jq .state
  wharf get jobs 0190a… --result > result.bin")]
pub struct Get {
    #[command(flatten)]
    named: PackageId,
    #[command(flatten)]
    raw: Raw,
    #[command(flatten)]
    output: Output,
}

/// The flags that print raw bytes.
#[derive(Args, Debug)]
#[group(multiple = false)]
struct Raw {
    /// Print only the payload, unmodified. Among finished packages, only DEAD and stranded ones keep their payload.
    #[arg(long)]
    payload: bool,
    /// Print only the result, unmodified. Fails if there is no result.
    #[arg(long)]
    result: bool,
}

/// Wait for a package to finish. Exits with 1 if it does not complete.
#[derive(Args, Debug)]
#[command(after_help = "\
The handler's progress reports are printed on standard error.

Examples:
  wharf wait jobs 0190a… --within 5m
  wharf wait jobs \"$(wharf submit jobs --payload hi)\" --result")]
pub struct Wait {
    #[command(flatten)]
    named: PackageId,
    /// Stop waiting after this long and exit with 75. `none` waits without a limit, and 0 not at all.
    #[arg(long, default_value = "1h", value_name = "DURATION", value_parser = limit::duration_or_longest)]
    within: Duration,
    /// Print only the result, unmodified.
    #[arg(long)]
    result: bool,
    #[command(flatten)]
    output: Output,
}

impl Get {
    pub async fn run(self, client: &Client) -> anyhow::Result<Exit> {
        let PackageId { queue, id } = &self.named;
        let wharf_client::Job { current, original, state, retriable, stranded, .. } = client.get_job(queue, id).await?;
        let is_dead = state == State::Dead;
        packages::note_unknown_outcome(&current);
        if self.raw.payload && is_dead && !retriable && current.state() == State::Dead && !current.redacted {
            let message = format!("{queue}/{id} is DEAD: its payload is no longer stored");
            return Err(Failure::new(Exit::NotFound, message).into());
        }
        if self.raw.payload || self.raw.result {
            output::raw(if self.raw.payload { packages::payload(&current) } else { packages::result(&current) }?)?;
            return Ok(Exit::Ok);
        }
        let died_after = current.labels.get("wharf.attempts").filter(|_| is_dead).cloned();
        let letter = died_after.as_ref().and_then(|_| match current.state() {
            _ if !current.moved_to.is_empty() => Some("was moved".to_owned()),
            State::Dead => (!retriable).then(|| "was consumed or cancelled".to_owned()),
            state => Some(format!("is {}", rows::state(state))),
        });
        let (named, current) = match current.queue == *queue && current.id == *id {
            true => (current, None),
            false => match client.get_package(queue, id).await {
                Err(error) if error.is_not_found() => (current.clone(), Some(current)),
                named => (named?, Some(current)),
            },
        };
        let (named, current) = (rows::Package::by_id(named), current.map(rows::Package::by_id));
        let shown = Shown { named, current, original: original.map(Original::from), stranded, died_after, letter };
        output::one(self.output.output, &shown)?;
        Ok(Exit::Ok)
    }
}

impl Wait {
    pub async fn run(self, client: &Client) -> anyhow::Result<Exit> {
        let PackageId { queue, id } = &self.named;
        let package = packages::wait(client, queue, id, self.within).await.map_err(packages::explain_timeout)?;
        let package = package.ok_or_else(packages::not_finished)?;
        if let Some(failure) = packages::not_completed(&package) {
            if !self.result {
                show_record(client, self.output.output, package, rows::Package::by_id).await?;
            }
            return Err(failure.into());
        }
        match self.result {
            true => output::raw(packages::result(&package)?)?,
            false => show_record(client, self.output.output, package, rows::Package::by_id).await?,
        }
        Ok(Exit::Ok)
    }
}
