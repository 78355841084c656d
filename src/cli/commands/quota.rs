//! `wharf quota`: sets, shows and deletes quotas.

use clap::{Args, Subcommand};
use serde::Serialize;
use wharf_base::types::permission::check_pattern;
use wharf_client::{Client, Quota, QuotaPolicy, QuotaUsage};

use crate::exit::{Exit, Failure};
use crate::input::args::Output;
use crate::input::limit;
use crate::input::quota::{self, Limit, Limits};
use crate::output::{self, Row};
use crate::units::Rate;

/// Manage quotas, which limit what a team's queues can hold together.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  wharf quota set 'billing/*' --packages 100000 --bytes 1GiB --queues 50
  wharf quota set 'billing/*' --queues none
  wharf quota set 'billing/*' --ceiling 10GiB --submit-rate 500/s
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
    /// Maximum number of unfinished and DEAD packages. `none` removes the limit, and 0 refuses every submit.
    #[arg(long, group = "limit", value_name = "N", value_parser = limit::count::<u64>)]
    packages: Option<Limit>,
    /// Maximum size of packages, results and remembered ids. `none` removes the limit, and 0 refuses every submit.
    #[arg(long, group = "limit", value_name = "SIZE", value_parser = limit::size)]
    bytes: Option<Limit>,
    /// Maximum number of queues. `none` removes the limit, and 0 refuses every new queue.
    #[arg(long, group = "limit", value_name = "N", value_parser = limit::count::<u64>)]
    queues: Option<Limit>,
    /// Size at which accepted work is parked, or `default` for four times --bytes.
    #[arg(long, group = "limit", value_name = "SIZE", value_parser = quota::ceiling)]
    ceiling: Option<Limit>,
    /// Maximum rate of new packages, such as 500/s. `none` removes the limit, and 0 is refused.
    #[arg(long, group = "limit", value_name = "RATE")]
    submit_rate: Option<Rate>,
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
    ceiling_bytes: Limit,
    memory_bytes: Limit,
    memory_ceiling_bytes: Limit,
    parked: u64,
    submit_rate: Option<Rate>,
}

impl From<(Quota, Option<QuotaPolicy>)> for Printed {
    fn from((quota, policy): (Quota, Option<QuotaPolicy>)) -> Self {
        let (Quota { pattern, max_packages, max_bytes, max_queues, usage }, policy) = (quota, policy.as_ref());
        let QuotaUsage { packages, bytes, queues, finished_bytes, remembered_ids, exhausted, .. } =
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
            ceiling_bytes: policy.and_then(|policy| policy.ceiling_bytes),
            memory_bytes: policy.map(|policy| policy.memory_bytes),
            memory_ceiling_bytes: policy.map(|policy| policy.memory_ceiling_bytes),
            parked: policy.map_or(0, |policy| policy.parked),
            submit_rate: policy.and_then(|policy| Rate::of(policy.submit_rate).0),
        }
    }
}

impl Row for Printed {
    const HEAD: &'static [&'static str] = &[
        "QUOTA",
        "PACKAGES",
        "BYTES",
        "QUEUES",
        "RESULTS",
        "REMEMBERED IDS",
        "EXHAUSTED",
        "CEILING",
        "PARKED",
        "SUBMIT RATE",
    ];

    fn cells(&self) -> Vec<String> {
        let of = |used, limit: Limit, text: fn(u64) -> String| {
            limit.map_or_else(|| text(used), |limit| format!("{} of {}", text(used), text(limit)))
        };
        let number = |count: u64| count.to_string();
        let memory = self.memory_ceiling_bytes.map(|bytes| format!("{} in memory", output::size_text(bytes)));
        let ceilings: Vec<_> = self.ceiling_bytes.map(output::size_text).into_iter().chain(memory).collect();
        vec![
            self.pattern.clone(),
            of(self.packages, self.max_packages, number),
            of(self.bytes, self.max_bytes, output::size_text),
            of(self.queues, self.max_queues, number),
            output::size_text(self.finished_bytes),
            number(self.remembered_ids),
            self.exhausted.clone(),
            ceilings.join(", "),
            number(self.parked),
            self.submit_rate.map(String::from).unwrap_or_default(),
        ]
    }
}

impl QuotaCommand {
    pub async fn run(self, client: &Client) -> anyhow::Result<Exit> {
        let find = async |pattern: &str| {
            anyhow::Ok(quota::list(client).await?.into_iter().find(|(quota, _)| quota.pattern == pattern))
        };
        let missing = |pattern: &str| {
            Failure::new(Exit::NotFound, format!("there is no quota `{pattern}`")).next("wharf quota list")
        };
        match self.command {
            Commands::Set(Set { named: Named { pattern, output }, packages, bytes, queues, ceiling, submit_rate }) => {
                let (old, _) = find(&pattern).await?.unwrap_or_default();
                let limits = Limits {
                    packages: packages.unwrap_or(old.max_packages),
                    bytes: bytes.unwrap_or(old.max_bytes),
                    queues: queues.unwrap_or(old.max_queues),
                    ceiling,
                    submit_rate,
                };
                limits.check().map_err(|problem| Failure::new(Exit::Usage, problem))?;
                limits.set(client, &pattern).await?;
                let shown = Printed::from(find(&pattern).await?.ok_or_else(|| missing(&pattern))?);
                output::one(output.output, &shown)?;
                if shown.queues == 0 {
                    output::note(format_args!("`{}` matches no queue yet", shown.pattern));
                }
            }
            Commands::List(Output { output: format }) => {
                output::list(format, &quota::list(client).await?.into_iter().map(Printed::from).collect::<Vec<_>>())?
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
