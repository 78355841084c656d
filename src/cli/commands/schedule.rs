//! `wharf schedule`: creates, pauses, triggers and deletes schedules.

use std::time::Duration;

use clap::{ArgGroup, Args, Subcommand};
use serde::Serialize;
use wharf_client::schedule::When;
use wharf_client::{Client, ReferenceType, Schedule};

use crate::exit::Exit;
use crate::input::args::{self, Output};
use crate::input::content::{Content, Payload};
use crate::input::resource;
use crate::input::schedule::{Declared, Overlap};
use crate::output::{self, Format, Row, rows};
use crate::tools::beat;
use crate::tools::owners::note_orphans;
use crate::units;

/// Manage schedules, which submit a package at recurring times.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  wharf schedule create report --queue reports --payload daily --cron '0 9 * * MON-FRI' --tz Europe/Berlin
  wharf schedule create poll --queue polls --every 10s --overlap allow
  wharf schedule list
  wharf schedule trigger report")]
pub struct ScheduleCommand {
    #[command(subcommand)]
    command: Commands,
}

#[derive(Subcommand, Debug)]
enum Commands {
    Create(Box<Create>),
    /// List schedules with their next run times. The table also has the Celery schedulers that run under a lock.
    List(resource::List),
    /// Show a schedule.
    Show(resource::Show),
    /// Stop a schedule from creating packages.
    Pause(resource::Show),
    /// Resume a schedule at its next occurrence.
    Resume(resource::Show),
    /// Create a schedule's package now, and print its id.
    Trigger(resource::Show),
    /// Delete a schedule. Its packages are not affected.
    Delete(resource::Delete),
}

/// Create a schedule. Succeeds, and changes nothing, if it already exists with the same definition.
#[derive(Args, Debug)]
#[command(group = ArgGroup::new("when").args(["cron", "every"]).required(true))]
#[command(mut_args = |arg| if ["not_before", "batch", "after"].contains(&arg.get_id().as_str()) { arg.hide(true) } else { arg })]
struct Create {
    /// Name, as `name` or `namespace/name`.
    #[arg(value_parser = args::name)]
    name: String,
    /// Queue that receives the packages.
    #[arg(long, value_parser = args::queue)]
    queue: String,
    /// Minute, hour, day of month, month and day of week, as in a crontab. Also @hourly, @daily, @weekly and @monthly.
    #[arg(long, value_name = "EXPRESSION")]
    cron: Option<String>,
    /// IANA time zone of --cron, such as Europe/Berlin [default: UTC]
    #[arg(long, visible_alias = "time-zone", value_name = "ZONE", conflicts_with = "every")]
    tz: Option<String>,
    /// Run at every multiple of this interval, counted from 1970 in UTC. At least 1s.
    #[arg(long, value_name = "DURATION", value_parser = args::duration)]
    every: Option<Duration>,
    /// What happens to an occurrence while an earlier package is unfinished.
    #[arg(long, value_enum, default_value_t, ignore_case = true)]
    overlap: Overlap,
    /// Update the schedule if it exists with another definition.
    #[arg(long)]
    replace: bool,
    #[command(flatten)]
    payload: Payload,
    #[command(flatten)]
    content: Content,
    #[command(flatten)]
    output: Output,
}

#[derive(Serialize)]
struct Printed {
    name: String,
    #[serde(flatten)]
    definition: Declared,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    redacted: bool,
    paused: bool,
    next_times: Vec<String>,
    #[serde(skip_serializing_if = "String::is_empty")]
    last_id: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    last_time: Option<String>,
    fired: u64,
    skipped: u64,
    missed: u64,
    failed: u64,
    #[serde(skip_serializing_if = "String::is_empty")]
    last_error: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    unrunnable: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    last_queue: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    owner: String,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    suspended: bool,
    revision: u64,
}

impl From<Schedule> for Printed {
    fn from(schedule: Schedule) -> Self {
        let definition = schedule.clone().into();
        let Schedule {
            name,
            redacted,
            paused,
            next_times,
            last_id,
            last_time,
            fired,
            skipped,
            missed,
            failed,
            last_error,
            unrunnable,
            last_queue,
            owner,
            suspended,
            revision,
            ..
        } = schedule;
        let (next_times, last_time) =
            (next_times.into_iter().filter_map(output::time).collect(), last_time.and_then(output::time));
        Self {
            name,
            definition,
            redacted,
            paused,
            next_times,
            last_id,
            last_time,
            fired,
            skipped,
            missed,
            failed,
            last_error,
            unrunnable,
            last_queue,
            owner,
            suspended,
            revision,
        }
    }
}

impl Printed {
    fn when(&self) -> String {
        let Declared { cron, tz, every, .. } = &self.definition;
        match every {
            Some(every) => format!("every {}", output::duration_text(every.0)),
            None => format!("{} {}", cron.as_deref().unwrap_or_default(), if tz.is_empty() { "UTC" } else { tz }),
        }
    }

    fn next(&self, count: usize) -> String {
        match (self.paused, self.suspended) {
            (true, _) => "paused".into(),
            (_, true) => "suspended".into(),
            _ => self.next_times[..count.min(self.next_times.len())].join(", "),
        }
    }
}

impl Row for Printed {
    const HEAD: &'static [&'static str] =
        &["SCHEDULE", "WHEN", "QUEUE", "NEXT", "FIRED", "SKIPPED", "MISSED", "FAILED"];

    fn cells(&self) -> Vec<String> {
        let counts = [self.fired, self.skipped, self.missed, self.failed].map(|count| count.to_string());
        [self.name.clone(), self.when(), self.definition.queue.clone(), self.next(1)]
            .into_iter()
            .chain(counts)
            .collect()
    }

    fn details(&self) -> Vec<(&'static str, String)> {
        let Declared { queue, payload, payload_base64, overlap, .. } = &self.definition;
        vec![
            ("schedule", self.name.clone()),
            ("when", self.when()),
            ("queue", queue.clone()),
            ("payload", payload.as_deref().or(payload_base64.as_deref()).map(rows::one_line).unwrap_or_default()),
            ("overlap", format!("{overlap:?}").to_lowercase()),
            ("next", self.next(usize::MAX)),
            ("owner", self.owner.clone()),
            ("last package", self.last_id.clone()),
            ("its queue", if self.last_queue == *queue { String::new() } else { self.last_queue.clone() }),
            (
                "occurrences",
                format!(
                    "{} fired, {} skipped, {} missed, {} failed",
                    self.fired, self.skipped, self.missed, self.failed
                ),
            ),
            ("last error", self.last_error.clone()),
            ("no worker can run it", self.unrunnable.clone()),
        ]
    }
}

impl ScheduleCommand {
    pub async fn run(self, client: &Client) -> anyhow::Result<Exit> {
        match &self.command {
            Commands::List(list) => {
                note_orphans(client, ReferenceType::Schedule, |name| name.starts_with(&list.prefix)).await
            }
            Commands::Show(show) => note_orphans(client, ReferenceType::Schedule, |name| name == show.name).await,
            _ => {}
        }
        let (schedule, output) = match self.command {
            Commands::Create(command) => {
                let schedule = Schedule {
                    when: command
                        .cron
                        .map(When::Cron)
                        .or(command.every.map(|every| When::Every(units::proto_duration(every)))),
                    time_zone: command.tz.unwrap_or_default(),
                    package: Some(command.content.untraced(
                        &command.queue,
                        String::new(),
                        command.payload.read(&command.content)?,
                    )),
                    overlap: command.overlap.into(),
                    name: command.name,
                    ..Default::default()
                };
                (client.create_schedule(schedule, command.replace).await?, command.output)
            }
            Commands::Show(command) => (client.get_schedule(&command.name).await?, command.output),
            Commands::Pause(command) => (client.pause_schedule(&command.name, None).await?, command.output),
            Commands::Resume(command) => (client.resume_schedule(&command.name, None).await?, command.output),
            Commands::List(command) => {
                command.print::<Printed>(client.list_schedules(&command.prefix).await?)?;
                if command.output.output == Format::Table
                    && let entries @ [_, ..] = &beat::entries(client, &command.prefix).await?[..]
                {
                    output::line("")?;
                    output::list(Format::Table, entries)?;
                }
                return Ok(Exit::Ok);
            }
            Commands::Trigger(command) => {
                let package = client.trigger_schedule(&command.name).await?;
                match command.output.output {
                    Format::Table => output::line(package.id)?,
                    _ => output::object(&serde_json::json!({"queue": package.queue, "id": package.id}))?,
                }
                return Ok(Exit::Ok);
            }
            Commands::Delete(command) => {
                client.delete_schedule(&command.name, command.if_revision).await?;
                output::note(format_args!("schedule {} deleted", command.name));
                return Ok(Exit::Ok);
            }
        };
        output::one(output.output, &Printed::from(schedule))?;
        Ok(Exit::Ok)
    }
}
