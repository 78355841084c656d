//! `wharf get` and `wharf wait`: show one package, now or once it has finished.

use std::time::Duration;

use clap::Args;
use serde::Serialize;
use wharf_base::proto::v1::JobIdentity;
use wharf_client::{Client, Package, State};

use crate::exit::{Exit, Failure};
use crate::input::args::{self, Output};
use crate::input::resource::PackageId;
use crate::output::{self, Format, Row, rows};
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
        let PackageId { queue, id } = &self.named;
        let (current, original, is_dead, retriable, stranded) = match packages::follow(client, queue, id).await? {
            Some(job) => (job.current, job.original, job.state == State::Dead, job.retriable, job.stranded),
            None => (client.get_package(queue, id).await?, None, false, false, false),
        };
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
        if let Some(failure) = packages::not_completed(&package) {
            if !self.result {
                show_ending(client, self.output.output, package).await?;
            }
            return Err(failure.into());
        }
        match self.result {
            true => output::raw(packages::result(&package)?)?,
            false => show_ending(client, self.output.output, package).await?,
        }
        Ok(Exit::Ok)
    }
}

/// As for `get`, a table has the original id and time of a job that has moved.
async fn show_ending(client: &Client, format: Format, package: Package) -> std::io::Result<()> {
    let job = match format {
        Format::Table => client.get_job(&package.queue, &package.id).await.ok(),
        _ => None,
    };
    let original =
        job.filter(|job| job.current.create_revision == package.create_revision).and_then(|job| job.original);
    let (named, original) = (rows::Package::by_id(package), original.map(Original::from));
    output::one(format, &Shown { named, current: None, original, stranded: false, died_after: None, letter: None })
}

/// In JSON, the named record has the top level while it is stored. A table shows the current one.
#[derive(Serialize)]
struct Shown {
    #[serde(flatten)]
    named: rows::Package,
    #[serde(skip_serializing_if = "Option::is_none")]
    current: Option<rows::Package>,
    #[serde(skip_serializing_if = "Option::is_none")]
    original: Option<Original>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    stranded: bool,
    /// Set for a dead letter: the attempts that the job had when it died.
    #[serde(skip)]
    died_after: Option<String>,
    /// What has become of the dead letter.
    #[serde(skip)]
    letter: Option<String>,
}

#[derive(Serialize)]
struct Original {
    queue: String,
    id: String,
    create_time: String,
}

impl From<JobIdentity> for Original {
    fn from(JobIdentity { queue, id, create_time }: JobIdentity) -> Self {
        Self { queue, id, create_time: create_time.and_then(output::time).unwrap_or_default() }
    }
}

impl Row for Shown {
    const HEAD: &'static [&'static str] = rows::Package::HEAD;

    fn cells(&self) -> Vec<String> {
        self.current.as_ref().unwrap_or(&self.named).cells()
    }

    fn details(&self) -> Vec<(&'static str, String)> {
        let (mut details, mut place) = (self.current.as_ref().unwrap_or(&self.named).details(), Vec::new());
        for (name, value) in &mut details {
            if let ("state", Some(letter)) = (*name, &self.letter) {
                *value = format!("DEAD (its dead letter {letter})");
            }
            // The original queue has no name if the caller may not read it.
            match (*name, self.original.as_ref().filter(|original| !original.queue.is_empty())) {
                ("queue", Some(original)) => place.push(std::mem::replace(value, original.queue.clone())),
                ("id", Some(original)) => place.push(std::mem::replace(value, original.id.clone())),
                ("created", Some(original)) => value.clone_from(&original.create_time),
                ("state", _) if self.stranded => value.push_str(" (stranded: it returns with its dependency)"),
                ("attempts", _) => *value = self.died_after.as_ref().unwrap_or(value).clone(),
                _ => {}
            }
        }
        details.insert(2, ("stored as", place.join("/")));
        details
    }
}
