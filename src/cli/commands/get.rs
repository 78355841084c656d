//! `wharf get` and `wharf wait`: show one package, now or once it has finished.

use std::time::Duration;

use clap::Args;
use wharf_client::{self as client, Client};

use crate::exit::Exit;
use crate::input::args::{self, Output};
use crate::input::resource::PackageId;
use crate::output::{self, rows};
use crate::tools::packages;

/// Show a package.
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
The handler's progress reports are printed on standard error.

Examples:
  wharf wait jobs 0190a… --within 5m
  wharf wait jobs \"$(wharf submit jobs --payload hi)\" --result")]
pub struct Wait {
    #[command(flatten)]
    named: PackageId,
    /// Stop waiting after this long and exit with 75.
    #[arg(long, default_value = "1h", value_name = "DURATION", value_parser = args::duration)]
    within: Duration,
    /// Print only the result, unmodified.
    #[arg(long)]
    result: bool,
    #[command(flatten)]
    output: Output,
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
        let PackageId { queue, id } = &self.named;
        let package = packages::wait(client, queue, id, self.within).await.map_err(packages::explain_timeout)?;
        if let Some(failure) = packages::not_completed(&package) {
            if !self.result {
                output::one(self.output.output, &rows::Package::from(package))?;
            }
            return Err(failure.into());
        }
        match self.result {
            true => output::raw(packages::result(&package)?)?,
            false => output::one(self.output.output, &rows::Package::from(package))?,
        }
        Ok(Exit::Ok)
    }
}

impl Raw {
    fn print(&self, package: client::Package, output: Output) -> anyhow::Result<()> {
        let bytes = match self {
            Self { payload: true, .. } => packages::payload(&package)?,
            Self { result: true, .. } => packages::result(&package)?,
            _ => return Ok(output::one(output.output, &rows::Package::by_id(package))?),
        };
        Ok(output::raw(bytes)?)
    }
}
