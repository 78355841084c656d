//! `wharf batch`: opens, seals, shows and deletes batches.

use std::time::Duration;

use clap::{Args, Subcommand};
use serde::Serialize;
use wharf_base::proto::v1::batch::Status;
use wharf_client::{Batch, Client};

use super::args::{self, Output};
use super::content::{Content, Payload};
use super::exit::Exit;
use super::output::{self, Format, Period, Row};
use super::resource;

/// Manage batches, which submit a callback package when all of their packages have finished.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  wharf batch open import-7 --queue done --payload 'import 7'
  wharf submit rows --lines --file rows.txt --batch import-7
  wharf batch seal import-7
  wharf batch show import-7")]
pub struct BatchVerb {
    #[command(subcommand)]
    verb: Verbs,
}

#[derive(Subcommand, Debug)]
enum Verbs {
    #[command(visible_alias = "create")]
    Open(Box<Open>),
    /// Seal a batch, so that only the children of its packages can join it.
    Seal(Named),
    /// Show a batch with its counts.
    Show(Named),
    /// List batches, sorted by name.
    List(resource::List),
    /// Delete a batch without submitting its callback. Its packages are not affected.
    Delete(Named),
}

/// Open a batch, and print its name. The payload and the package options are those of the callback.
#[derive(Args, Debug)]
#[command(mut_args = |arg| {
    let refused = ["not_before", "unique_key", "debounce", "debounce_max_wait", "batch", "after"];
    if refused.contains(&arg.get_id().as_str()) { arg.hide(true) } else { arg }
})]
struct Open {
    /// Name of the batch [default: a new UUID]
    #[arg(value_parser = args::id)]
    name: Option<String>,
    /// Queue that receives the callback.
    #[arg(long, visible_alias = "callback", value_parser = args::queue)]
    queue: String,
    /// Id of the callback [default: the name of the batch]
    #[arg(long, value_parser = args::id)]
    id: Option<String>,
    /// Give up on the batch if it stays open, and no package joins it, for this long [default: 24h]
    #[arg(long, value_name = "DURATION", value_parser = args::duration)]
    expire_after_idle: Option<Duration>,
    #[command(flatten)]
    payload: Payload,
    #[command(flatten)]
    content: Content,
    #[command(flatten)]
    output: Output,
}

#[derive(Args, Debug)]
struct Named {
    /// Name of the batch.
    #[arg(value_parser = args::key)]
    name: String,
    #[command(flatten)]
    output: Output,
}

#[derive(Serialize)]
struct Shown {
    name: String,
    status: &'static str,
    total: u64,
    pending: u64,
    completed: u64,
    dead: u64,
    cancelled: u64,
    expired: u64,
    callback_queue: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    callback_id: String,
    create_time: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    finish_time: Option<String>,
    expire_after_idle: Period,
}

impl From<Batch> for Shown {
    fn from(batch: Batch) -> Self {
        let status = batch.status().as_str_name();
        let [create_time, finish_time] = [batch.create_time, batch.finish_time].map(|time| time.and_then(output::time));
        let expire_after_idle = Period::of(batch.expire_after_idle);
        let Batch { name, total, pending, completed, dead, cancelled, expired, callback_queue, callback_id, .. } =
            batch;
        Self {
            name,
            status,
            total,
            pending,
            completed,
            dead,
            cancelled,
            expired,
            callback_queue,
            callback_id,
            create_time,
            finish_time,
            expire_after_idle,
        }
    }
}

impl Row for Shown {
    const HEAD: &'static [&'static str] =
        &["BATCH", "STATUS", "PENDING", "COMPLETED", "DEAD", "CANCELLED", "EXPIRED", "CALLBACK"];

    fn cells(&self) -> Vec<String> {
        let counts =
            [self.pending, self.completed, self.dead, self.cancelled, self.expired].map(|count| count.to_string());
        let callback = format!("{} {}", self.callback_queue, self.callback_id).trim_end().to_owned();
        [self.name.clone(), self.status.to_owned()].into_iter().chain(counts).chain([callback]).collect()
    }
}

impl BatchVerb {
    pub async fn run(self, client: &Client) -> anyhow::Result<Exit> {
        match self.verb {
            Verbs::Open(verb) => {
                let callback = verb.content.package(&verb.queue, verb.id.unwrap_or_default(), verb.payload.read()?);
                let batch = client.open_batch(&verb.name.unwrap_or_default(), callback, verb.expire_after_idle).await?;
                if batch.status() != Status::Open {
                    let status = batch.status().as_str_name();
                    output::note(format_args!("batch {} already exists and is {status}", batch.name));
                }
                match verb.output.output {
                    Format::Table => output::line(batch.name)?,
                    format => output::one(format, &Shown::from(batch))?,
                }
            }
            Verbs::Seal(verb) => output::one(verb.output.output, &Shown::from(client.seal_batch(&verb.name).await?))?,
            Verbs::Show(verb) => output::one(verb.output.output, &Shown::from(client.get_batch(&verb.name).await?))?,
            Verbs::List(verb) => verb.print::<Shown>(client.list_batches(&verb.prefix).await?)?,
            Verbs::Delete(verb) => {
                client.delete_batch(&verb.name).await?;
                output::note(format_args!("batch {} deleted", verb.name));
            }
        }
        Ok(Exit::Ok)
    }
}
