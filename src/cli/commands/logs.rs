//! `wharf logs`: prints a job's attempts with the lines that its handlers logged.

use clap::Args;
use serde::Serialize;
use wharf_client::{Attempt, JobHistory, JobHistoryQuery, JobRun, Omission, Package, State};

use crate::exit::{Exit, Failure};
use crate::input::args::{self, Output, Target};
use crate::output::{self, Format, rows};
use crate::tools::history;

/// Show each attempt of a job: its worker, start, duration, outcome and log.
#[derive(Args, Debug)]
#[command(after_help = "\
Logs are recorded for queues with `history_details`, and reading them needs `read-payload`. An attempt's last
8 KiB of lines arrive when it ends. If several jobs have had the id, all are shown, oldest first.

Examples:
  wharf logs mail welcome-7
  wharf logs mail welcome-7 -o jsonl | jq -r .log")]
pub struct Logs {
    /// Queue name, as `name` or `namespace/name`.
    #[arg(value_parser = args::queue)]
    queue: String,
    /// Package id.
    #[arg(value_parser = args::key)]
    id: String,
    /// Only jobs that were submitted up to this time, or this long ago.
    #[arg(long, value_name = "TIME|DURATION", value_parser = args::time_or_ago)]
    until: Option<prost_types::Timestamp>,
    /// Read the history of the node at this client address.
    #[arg(long, value_name = "HOST:PORT", value_parser = args::url)]
    at: Option<String>,
    #[command(flatten)]
    output: Output,
}

#[derive(Serialize)]
struct Run {
    /// When its job was submitted.
    create_time: String,
    #[serde(flatten)]
    attempt: rows::Attempt,
    #[serde(skip_serializing_if = "Option::is_none")]
    log: Option<String>,
    dropped_log_bytes: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    log_omission: Option<&'static str>,
    #[serde(skip)]
    omission: Omission,
}

impl Run {
    fn of(job: &JobHistory, run: &JobRun) -> Self {
        let omission = run.log_omission();
        let is_missing = omission != Omission::Unspecified;
        Self {
            create_time: history::submitted(job),
            attempt: run.attempt.clone().unwrap_or_default().into(),
            log: (!is_missing).then(|| run.log.clone()),
            dropped_log_bytes: run.dropped_log_bytes,
            log_omission: is_missing.then(|| omission.as_str_name()),
            omission,
        }
    }

    /// Users' lines are indented, so that they cannot pass for a heading.
    fn print(&self) -> std::io::Result<()> {
        let print = |prefix: &str, text: &str| {
            let text = wharf_server::api::without_colours(text);
            text.lines().try_for_each(|line| output::line(format_args!("  {prefix}{}", line.replace('\t', "    "))))
        };
        let number = self.attempt.number.map(|number| format!(" {number}")).unwrap_or_default();
        output::line(format_args!("attempt{number}: {}", self.attempt.heading()))?;
        if self.dropped_log_bytes > 0 {
            output::line(format_args!("({} bytes were left out)", self.dropped_log_bytes))?;
        }
        let log = self.log.as_deref().unwrap_or_default();
        match history::reason(self.omission) {
            Some(_) if self.attempt.was_returned() => {}
            Some(reason) => output::line(format_args!("(the log was {reason})"))?,
            None if log.is_empty() => output::line("(no lines)")?,
            None => print("", log)?,
        }
        match self.attempt.long_message().filter(|message| !log.contains(message)) {
            Some(message) => print("error: ", message),
            None => Ok(()),
        }
    }
}

impl Logs {
    pub fn target(&self, target: &Target) -> Target {
        history::target(&self.at, target)
    }

    pub async fn run(self, target: &Target) -> anyhow::Result<Exit> {
        let (client, Self { queue, id, .. }) = (history::client(&self.at, target)?, &self);
        let query = JobHistoryQuery { queue: queue.clone(), id: id.clone(), create_time: self.until };
        let mut found = client.get_job_history(query).await?;
        let Some(latest) = found.jobs.first().and_then(|job| job.package.clone()) else {
            history::note_settings(&client, queue, true).await;
            let message = format!("the history of node {} has no job {queue}/{id}", found.node);
            return Err(Failure::new(Exit::NotFound, message).into());
        };
        found.jobs.reverse();
        let runs = found.jobs.iter().flat_map(|job| job.runs.iter().map(move |run| Run::of(job, run)));
        let runs: Vec<_> = runs.collect();
        match self.output.output {
            Format::Table => found.jobs.iter().try_for_each(print_job)?,
            format => output::values(format, &runs)?,
        }
        if found.has_earlier_jobs {
            output::note("earlier jobs had this id too; use --until to show them");
        }
        for job in &found.jobs {
            job.gaps.iter().for_each(history::note_gap);
            if job.has_earlier_runs {
                output::note(format_args!("only a job's last {} runs are shown", job.runs.len()));
            }
        }
        note_state(&latest);
        if runs.is_empty() || runs.iter().any(|run| run.omission == Omission::NotRecorded) {
            history::note_settings(&client, queue, true).await;
        }
        Ok(Exit::Ok)
    }
}

fn print_job(job: &JobHistory) -> std::io::Result<()> {
    let package = job.package.clone().unwrap_or_default();
    let kind = if package.kind.is_empty() { String::new() } else { format!(" ({})", package.kind) };
    let (submitted, state) = (history::submitted(job), rows::state(package.state()));
    output::line(format_args!("{}/{}{kind}, submitted at {submitted}: {state}", package.queue, package.id))?;
    if job.runs.is_empty() {
        let has_run = package.fence != 0 && (package.state() != State::Leased || package.attempts > 0);
        let why = if has_run {
            "its attempts were not recorded, or their records have expired"
        } else {
            "no attempt has ended"
        };
        output::line(format_args!("({why})"))?;
    }
    // The number of the next attempt, if that is known.
    let mut expected = Some(1);
    for run in &job.runs {
        let Attempt { number, charged, .. } = run.attempt.clone().unwrap_or_default();
        match expected.filter(|first| *first < number) {
            Some(first) if first + 1 == number => {
                output::line(format_args!("(attempt {first} is not in the history)"))?
            }
            Some(first) => output::line(format_args!("(attempts {first} to {} are not in the history)", number - 1))?,
            None => {}
        }
        expected = (number > 0).then_some(number + u32::from(charged));
        Run::of(job, run).print()?;
    }
    Ok(())
}

/// Points to the runs that are not shown here.
fn note_state(package: &Package) {
    let origin = |label: &str| package.labels.get(label);
    if package.state() == State::Leased {
        output::note(format_args!(
            "worker {} has the job now; its lines arrive when that attempt ends",
            package.worker
        ));
    }
    if let Some((queue, id)) = origin("wharf.origin-queue").zip(origin("wharf.origin-id")) {
        let command = output::package_command("logs", queue, id, &[]);
        output::note(format_args!("this is a dead letter; for the job's own attempts: {command}"));
    }
    if !package.moved_to.is_empty() {
        output::note(format_args!("the job moved to {}", package.moved_to));
    }
}
