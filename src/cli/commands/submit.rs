//! `wharf submit`: submits one package, or with `--lines` one for each line of input, over a pipelined stream.

use std::collections::VecDeque;
use std::io::{BufReader, Read};
use std::path::Path;
use std::sync::LazyLock;
use std::time::Duration;

use anyhow::Context;
use clap::{ArgGroup, Args};
use futures::StreamExt;
use futures::stream::FuturesOrdered;
use indicatif::ProgressBar;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use wharf_base::input::{self, Line, Lines};
use wharf_base::types::limits;
use wharf_client::{self as client, Client, NewMessage, NewPackage, Ticket};

use crate::exit::{self, Exit, Failure};
use crate::input::args::{self, Output};
use crate::input::content::{self, Content, Payload};
use crate::input::limit;
use crate::output::{self, Format, fields, rows};
use crate::tools::worker::drain_signal;
use crate::tools::{packages, submits};

/// How many failed lines are reported individually.
const MAX_ERRORS_SHOWN: u64 = 5;
/// How many lines are read ahead.
const READ_AHEAD_LINES: usize = 64;

/// Submit packages (jobs) to a queue.
#[derive(Args, Debug)]
#[command(after_help = "\
Prints the package's id once a quorum of nodes has it on disk. With --lines, prints the id of each
accepted line, in input order.

Examples:
  wharf submit jobs hello
  wharf submit jobs --file photo.jpg --priority 9 --label user=42
  wharf submit jobs later --delay 10m --ttl 1h
  wharf submit jobs hello --reply-to answers        send the outcome to another queue
  wharf submit fetch URL --forward-to send          submit the result to another queue
  wharf submit jobs hello --group tenant-7          in order with the tenant's other packages
  wharf submit index 7 --unique-key doc-7 --debounce 5s
  wharf submit merge x --after part-1 --after parts=part-2
  wharf submit carts {} --id cart-7 --message add=socks
  seq 100000 | wharf submit jobs --lines
  wharf submit jobs --lines --file rows.txt --id-prefix import-7

Submitting an id again with the same content reports a duplicate and enqueues nothing. It fails if the
content differs, or if that job was cancelled, expired or purged without completing. This holds only
while the queue remembers the id: until the package is removed (see --keep-finished of `wharf queue
create`), plus the queue's --dedup-window, 60s by default. Rerunning an import after that enqueues its
lines again.")]
#[command(override_usage = "wharf submit [OPTIONS] <QUEUE> <PAYLOAD|--payload <TEXT>|--file <FILE>|--lines>")]
#[command(group = ArgGroup::new("source").args(["argument", "payload", "file", "lines"]).required(true).multiple(true))]
pub struct Submit {
    /// Queue name, as `name` or `namespace/name`.
    #[arg(value_parser = args::queue)]
    queue: String,
    #[command(flatten)]
    payload: Payload,
    /// Submit one package per line of --file or standard input. Skips blank lines, and removes line endings (LF or
    /// CRLF) and a byte order mark.
    #[arg(long, conflicts_with_all = ["argument", "payload"])]
    lines: bool,
    /// With --lines: split at LF only and keep all other bytes, including blank lines.
    #[arg(long)]
    raw: bool,
    /// Package id, unique within the queue [default: a new UUID]
    #[arg(long, conflicts_with = "lines", value_parser = args::id)]
    id: Option<String>,
    /// With --lines: give line N the id PREFIX-N.
    #[arg(long, requires = "lines", value_name = "PREFIX", value_parser = args::id)]
    id_prefix: Option<String>,
    #[command(flatten)]
    content: Content,
    /// Send this text message to the package that has the id or the unique key. If there is none, submit the package
    /// with the message, atomically.
    #[arg(long, value_name = "NAME[=VALUE]", conflicts_with_all = ["lines", "debounce"], value_parser = message)]
    message: Option<NewMessage>,
    /// With --message: a repeat with the same key adds no message [default: a new UUID]
    #[arg(long, requires = "message", value_name = "KEY", value_parser = args::key)]
    message_key: Option<String>,
    /// Wait for the package to finish and print its result.
    #[arg(long, conflicts_with = "lines")]
    wait: bool,
    /// With --wait: stop waiting after this long. `none` waits without a limit, and 0 not at all.
    #[arg(long, requires = "wait", default_value = "1h", value_name = "DURATION", value_parser = limit::duration_or_longest)]
    within: Duration,
    #[command(flatten)]
    output: Output,
}

fn message(text: &str) -> Result<NewMessage, String> {
    let (name, value) = text.split_once('=').unwrap_or((text, ""));
    Ok(NewMessage::new(args::key(name)?, value.to_owned()).with_content_type("text/plain"))
}

impl Submit {
    pub async fn run(self, client: &Client) -> anyhow::Result<Exit> {
        if self.lines {
            return self.lines(client).await;
        }
        let payload = self.payload.read(&self.content)?;
        // Generating the id here makes retries idempotent, and lets the error name the package if the outcome is unknown.
        let id = self.id.clone().unwrap_or_else(|| client.mint_id());
        let package = self.content.package(&self.queue, id.clone(), payload);
        if let Some(message) = self.message.clone() {
            return self.send(client, package, message).await;
        }
        let payload = package.payload.clone();
        let accepted = client.submit(package).await;
        let mut accepted =
            accepted.map_err(|error| content::blame_mark(submits::explain(error, &self.queue, &id), &payload))?;
        // Only a retry of this command can have used the generated id.
        accepted.duplicate &= self.id.is_some() || accepted.id != id;
        if let Some(message) = self.never_runs(&accepted) {
            return Err(Failure::new(Exit::Failed, message).next(submits::USE_ANOTHER_ID).into());
        }
        let state = if accepted.duplicate {
            submits::report_duplicate(client, &accepted.queue, &accepted.id).await
        } else {
            None
        };
        if self.wait {
            return self.await_result(client, &accepted.id).await;
        }
        match self.output.output {
            Format::Table => output::line(&accepted.id)?,
            format => output::one(format, &rows::Submitted { state, ..accepted.into() })?,
        }
        Ok(Exit::Ok)
    }

    async fn send(&self, client: &Client, package: NewPackage, message: NewMessage) -> anyhow::Result<Exit> {
        let key = self.message_key.clone().unwrap_or_else(|| client.mint_id());
        let id = package.id.clone();
        let flags = format!("--id {} --message-key {}", output::quoted(&id), output::quoted(&key));
        let sent = client.submit_with_message(package, message.with_key(&key)).await;
        let sent = sent.map_err(|error| submits::explain_send(error, &self.queue, &id, &flags))?;
        let (queue, id, duplicate) = (&self.queue, &sent.id, sent.duplicate && self.message_key.is_some());
        if duplicate {
            output::note(format_args!("duplicate: {queue}/{id} already has a message with the key {key}"));
        }
        match self.output.output {
            _ if self.wait => return self.await_result(client, id).await,
            Format::Table => output::line(id)?,
            _ => output::object(&serde_json::json!({
                "queue": queue, "id": id, "duplicate": duplicate, "started": sent.started,
            }))?,
        }
        Ok(Exit::Ok)
    }

    async fn await_result(&self, client: &Client, id: &str) -> anyhow::Result<Exit> {
        output::note(format_args!("submitted {id}"));
        let failure = match packages::wait(client, &self.queue, id, self.within).await {
            Ok(Some(package)) => return packages::print_result(package, self.output),
            Ok(None) => packages::not_finished(),
            Err(error) => Failure::new(exit::of_client(&error), error.to_string()),
        };
        // Suggest `wharf wait`, because repeating this command would submit another package.
        Err(failure.next(output::package_command("wait", &self.queue, id, &["--result"])).into())
    }

    /// Submits one package per line. A retryable failure also fails the later lines of its group or unique key.
    async fn lines(&self, client: &Client) -> anyhow::Result<Exit> {
        let mut lines = read_lines(self.payload.file.as_deref(), self.raw)?;
        let mut waiting = VecDeque::new();
        let bar = output::bar(None, "submitted");
        let submitter = client.submitter().stop_failed_groups().build();
        let mut more = true;
        let mut open = FuturesOrdered::new();
        let mut tally = Tally { format: self.output.output, ..Tally::default() };
        let (stop, signal) = (CancellationToken::new(), drain_signal()?);
        let on_signal = stop.clone();
        tokio::spawn(async move {
            signal.await;
            on_signal.cancel();
        });
        while more || !open.is_empty() {
            tokio::select! {
                Some((number, id, result)) = open.next() => tally.count(self, number, id, result, &bar),
                line = next_line(&mut lines, &mut waiting), if more && open.len() < limits::CLIENT_SUBMIT_WINDOW => match line {
                    Some(Ok(Line { number, bytes })) => {
                        let id = self.line_id(client, number);
                        let ticket = match self.content.checked(bytes) {
                            Ok(payload) => Ok(submitter.submit(self.content.package(&self.queue, id.clone(), payload)).await?),
                            Err(why) => Err(why),
                        };
                        open.push_back(await_outcome(number, id, ticket));
                    }
                    Some(Err(input::Error { line: Some(number), message, .. })) => {
                        open.push_back(await_outcome(number, self.line_id(client, number), Err(message)));
                    }
                    Some(Err(error)) => return Err(error.into()),
                    None => more = false,
                },
                () = stop.cancelled(), if !tally.interrupted => (more, tally.interrupted) = (false, true),
            }
        }
        submitter.close().await;
        bar.finish_and_clear();
        tally.end(self)
    }

    /// A debounced package is meant to be replaced by a later one, which also cancels it.
    fn never_runs(&self, accepted: &client::Submitted) -> Option<String> {
        submits::never_runs(accepted).filter(|_| !self.content.is_debounced())
    }

    fn line_id(&self, client: &Client, number: usize) -> String {
        self.id_prefix.as_ref().map_or_else(|| client.mint_id(), |prefix| format!("{prefix}-{number}"))
    }
}

/// Why a line was not confirmed.
enum Problem {
    /// The line could not be used, so nothing was sent.
    Input(String),
    /// Its id names a job that will never run.
    Ended(String),
    Cluster(client::Error),
}

type Outcome = Result<client::Submitted, Problem>;

async fn await_outcome(number: usize, id: String, ticket: Result<Ticket, String>) -> (usize, String, Outcome) {
    let outcome = match ticket {
        Ok(ticket) => ticket.await.map_err(Problem::Cluster),
        Err(message) => Err(Problem::Input(message)),
    };
    (number, id, outcome)
}

type ReadLine = Result<Line, input::Error>;

/// Reads lines on a separate thread, so that a blocked read delays neither confirmations nor signals.
fn read_lines(file: Option<&Path>, raw: bool) -> anyhow::Result<mpsc::Receiver<ReadLine>> {
    let (name, source): (_, Box<dyn Read + Send>) = match file.filter(|file| *file != Path::new("-")) {
        Some(path) => {
            let file = std::fs::File::open(path).with_context(|| format!("cannot open {}", path.display()))?;
            (path.display().to_string(), Box::new(file))
        }
        None => ("standard input".to_owned(), Box::new(std::io::stdin())),
    };
    let (sender, receiver) = mpsc::channel(READ_AHEAD_LINES);
    std::thread::spawn(move || {
        for line in Lines::new(&name, BufReader::new(source), limits::MAX_PAYLOAD_CEILING_BYTES).raw(raw) {
            let is_fatal = line.as_ref().is_err_and(|error| error.line.is_none());
            if sender.blocking_send(line).is_err() || is_fatal {
                return;
            }
        }
    });
    Ok(receiver)
}

/// Takes lines in batches, so that the reading thread is not woken for each one. Cancel safe.
async fn next_line(lines: &mut mpsc::Receiver<ReadLine>, waiting: &mut VecDeque<ReadLine>) -> Option<ReadLine> {
    if waiting.is_empty() {
        let mut batch = Vec::new();
        lines.recv_many(&mut batch, READ_AHEAD_LINES).await;
        waiting.extend(batch);
    }
    waiting.pop_front()
}

/// The outcomes of the lines so far.
#[derive(Default)]
struct Tally {
    format: Format,
    /// The number of the last line that has an outcome.
    last_line: usize,
    submitted: u64,
    duplicates: u64,
    refused: u64,
    unknown: u64,
    /// The first error's exit code.
    exit: Option<Exit>,
    /// The next command for the first rejection that has one.
    remedy: Option<String>,
    /// Some ids name jobs that will never run.
    has_ended_ids: bool,
    /// A signal arrived, so the remaining lines are not submitted.
    interrupted: bool,
    /// The error that stopped the output, such as a closed pipe or a full disk. The remaining lines are still submitted.
    output_error: Option<std::io::Error>,
}

impl Tally {
    fn count(&mut self, submit: &Submit, number: usize, id: String, result: Outcome, bar: &ProgressBar) {
        self.last_line = number;
        let result = result.and_then(|accepted| match submit.never_runs(&accepted) {
            Some(why) => Err(Problem::Ended(why)),
            None => Ok(accepted),
        });
        let row = match result {
            Ok(accepted) => {
                self.submitted += 1;
                self.duplicates += u64::from(accepted.duplicate);
                bar.inc(1);
                rows::Submitted::from(accepted)
            }
            Err(problem) => {
                if let (None, Problem::Cluster(error)) = (&self.remedy, &problem) {
                    self.remedy = submits::remedy(error, &submit.queue, &id);
                }
                self.has_ended_ids |= matches!(problem, Problem::Ended(_));
                let (is_unknown, exit, message) = match problem {
                    Problem::Input(message) | Problem::Ended(message) => (false, Exit::Failed, message),
                    Problem::Cluster(error) => (error.is_unknown(), exit::of_client(&error), describe_line(&error)),
                };
                *(if is_unknown { &mut self.unknown } else { &mut self.refused }) += 1;
                // An invalid line is not a usage error.
                self.exit.get_or_insert(if exit == Exit::Usage { Exit::Failed } else { exit });
                if self.refused + self.unknown <= MAX_ERRORS_SHOWN {
                    bar.suspend(|| output::note(format_args!("line {number}: {message}")));
                }
                let queue = submit.queue.clone();
                rows::Submitted { queue, id, duplicate: false, state: None, line: Some(number), error: Some(message) }
            }
        };
        if self.output_error.is_none() {
            let printed = match self.format {
                Format::Jsonl => output::object(&row),
                Format::Table if row.error.is_none() => output::line(&row.id),
                Format::Table | Format::Json => Ok(()),
            };
            self.output_error = printed.err();
        }
    }

    fn end(self, submit: &Submit) -> anyhow::Result<Exit> {
        let Self { submitted, duplicates, refused, unknown, interrupted, output_error, last_line, .. } = self;
        if self.format == Format::Json {
            output::object(&serde_json::json!({
                "submitted": submitted, "duplicates": duplicates, "refused": refused, "unknown": unknown,
            }))?;
        } else {
            output::note(format_args!(
                "{submitted} submitted ({duplicates} duplicates), {refused} rejected, {unknown} unknown"
            ));
        }
        let lines = submitted + refused + unknown;
        let (exit, message) = match self.exit {
            _ if interrupted => (Exit::Failed, format!("interrupted after line {last_line}")),
            Some(exit) => (exit, format!("{} of {lines} lines were not confirmed", refused + unknown)),
            None => return output_error.map_or(Ok(Exit::Ok), |error| Err(error.into())),
        };
        let repeat = "repeat the command; accepted lines are not enqueued again while the queue remembers their ids";
        let next = match (&submit.id_prefix, self.remedy) {
            (Some(_), None) if self.has_ended_ids => {
                "submit the rejected lines with another --id-prefix, or purge those jobs and wait for the queue's dedup \
                 window (60s by default)"
                    .to_owned()
            }
            (Some(_), Some(remedy)) => format!("{remedy}, then {repeat}"),
            (Some(_), None) => repeat.to_owned(),
            (None, _) if interrupted => format!("repeat the command with the input after line {last_line}"),
            (None, remedy) => remedy.unwrap_or_else(|| format!("wharf queue show {}", submit.queue)),
        };
        Err(Failure::new(exit, message).next(next).into())
    }
}

/// The error of one line. A problem with the payload needs no field name, because the line is the payload.
fn describe_line(error: &client::Error) -> String {
    static COMMAND: LazyLock<clap::Command> = LazyLock::new(|| Submit::augment_args(clap::Command::new("submit")));
    let message = fields::describe(error, |field| fields::flag(&COMMAND, field));
    message.strip_prefix("payload: ").map_or_else(|| message.clone(), str::to_owned)
}
