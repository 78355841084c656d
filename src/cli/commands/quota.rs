//! `wharf quota`: sets, shows and deletes quotas.

use clap::{Args, Subcommand};
use serde::Serialize;
use wharf_base::types::permission::check_pattern;
use wharf_client::{Client, Quota, QuotaUsage};

use crate::exit::{Exit, Failure};
use crate::input::args::{self, Output};
use crate::input::quota::{Limit, count, limit};
use crate::output::{self, Row};

/// Manage quotas, which limit what a team's queues can hold together.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  wharf quota set 'billing/*' --packages 100000 --bytes 1GiB --queues 50
  wharf quota set 'billing/*' --queues none
  wharf quota list")]
pub struct QuotaCommand {
    #[command(subcommand)]
    command: Commands,
}

#[derive(Subcommand, Debug)]
enum Commands {
    Set(Set),
    /// List the quotas with their usage.
    List(Output),
    /// Show a quota with its usage.
    Show(Named),
    /// Delete a quota. Requires the permission `admin`.
    Delete(Named),
}

#[derive(Args, Debug)]
struct Named {
    /// A queue name in which * matches any characters, such as 'billing/*'.
    #[arg(value_parser = |text: &str| check_pattern(text).map(|()| text.to_owned()))]
    pattern: String,
    #[command(flatten)]
    output: Output,
}

/// Create a quota, or change some of its limits. Requires the permission `admin`.
#[derive(Args, Debug)]
#[command(group = clap::ArgGroup::new("limit").required(true).multiple(true))]
struct Set {
    #[command(flatten)]
    named: Named,
    /// Maximum number of unfinished and DEAD packages, or `none`.
    #[arg(long, group = "limit", value_name = "N", value_parser = count)]
    packages: Option<Limit>,
    /// Maximum size of packages, results and remembered ids, or `none`.
    #[arg(long, group = "limit", value_name = "SIZE", value_parser = |text: &str| limit(text, args::size))]
    bytes: Option<Limit>,
    /// Maximum number of queues, or `none`.
    #[arg(long, group = "limit", value_name = "N", value_parser = count)]
    queues: Option<Limit>,
}

#[derive(Serialize)]
struct Printed {
    pattern: String,
    packages: u64,
    max_packages: Limit,
    bytes: u64,
    max_bytes: Limit,
    queues: u64,
    max_queues: Limit,
    finished_bytes: u64,
    remembered_ids: u64,
    exhausted: String,
}

impl From<Quota> for Printed {
    fn from(Quota { pattern, max_packages, max_bytes, max_queues, usage }: Quota) -> Self {
        let QuotaUsage { packages, bytes, queues, finished_bytes, remembered_ids, exhausted } =
            usage.unwrap_or_default();
        Self {
            pattern,
            packages,
            max_packages,
            bytes,
            max_bytes,
            queues,
            max_queues,
            finished_bytes,
            remembered_ids,
            exhausted,
        }
    }
}

impl Row for Printed {
    const HEAD: &'static [&'static str] =
        &["QUOTA", "PACKAGES", "BYTES", "QUEUES", "RESULTS", "REMEMBERED IDS", "EXHAUSTED"];

    fn cells(&self) -> Vec<String> {
        let of = |used, limit: Limit, text: fn(u64) -> String| {
            limit.map_or_else(|| text(used), |limit| format!("{} of {}", text(used), text(limit)))
        };
        let number = |count: u64| count.to_string();
        vec![
            self.pattern.clone(),
            of(self.packages, self.max_packages, number),
            of(self.bytes, self.max_bytes, output::size_text),
            of(self.queues, self.max_queues, number),
            output::size_text(self.finished_bytes),
            number(self.remembered_ids),
            self.exhausted.clone(),
        ]
    }
}

impl QuotaCommand {
    pub async fn run(self, client: &Client) -> anyhow::Result<Exit> {
        let find = async |pattern: &str| {
            anyhow::Ok(client.list_quotas().await?.into_iter().find(|quota| quota.pattern == pattern))
        };
        let missing = |pattern: &str| {
            Failure::new(Exit::NotFound, format!("there is no quota `{pattern}`")).next("wharf quota list")
        };
        match self.command {
            Commands::Set(Set { named: Named { pattern, output }, packages, bytes, queues }) => {
                let old = find(&pattern).await?.unwrap_or_default();
                let new = Quota {
                    pattern,
                    max_packages: packages.unwrap_or(old.max_packages),
                    max_bytes: bytes.unwrap_or(old.max_bytes),
                    max_queues: queues.unwrap_or(old.max_queues),
                    usage: None,
                };
                let shown = Printed::from(client.set_quota(new).await?);
                output::one(output.output, &shown)?;
                if shown.queues == 0 {
                    output::note(format_args!("`{}` matches no queue yet", shown.pattern));
                }
            }
            Commands::List(Output { output: format }) => {
                output::list(format, &client.list_quotas().await?.into_iter().map(Printed::from).collect::<Vec<_>>())?
            }
            Commands::Show(Named { pattern, output }) => {
                output::one(output.output, &Printed::from(find(&pattern).await?.ok_or_else(|| missing(&pattern))?))?
            }
            Commands::Delete(Named { pattern, .. }) => match client.delete_quota(&pattern).await? {
                true => output::note(format_args!("quota {pattern} deleted")),
                false => return Err(missing(&pattern).into()),
            },
        }
        Ok(Exit::Ok)
    }
}
