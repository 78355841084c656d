//! `wharf submit`: one package from a flag or a file, or one for each line, in a pipeline.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context;
use clap::Args;
use futures::StreamExt;
use futures::stream::FuturesOrdered;
use indicatif::ProgressBar;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, BufReader};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use wharf_base::types::limits;
use wharf_client::{self as client, Client, Ticket};

use super::args::{self, Output};
use super::content::{self, Content};
use super::exit::{self, Exit, Failure};
use super::output::Format;
use super::{output, packages, rows, work};

/// How many refusals of a pipeline are told one by one.
const REFUSALS_TOLD: u64 = 5;
/// Lines that were read and not submitted.
const LINES_WAITING: usize = 64;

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
  seq 100000 | wharf submit jobs --lines
  wharf submit jobs --lines --file rows.txt --id-prefix import-7

Submitting an id again with the same content reports a duplicate and enqueues nothing; with different
content it fails. This holds only while the queue remembers the id: until the package is removed (see
--keep-finished and --keep-finished-count of `wharf queue create`), plus the queue's --dedup-window,
60s by default. Rerunning an import after that enqueues its lines again.")]
pub struct Submit {
    /// Queue name, as `name` or `namespace/name`.
    #[arg(value_parser = args::queue)]
    queue: String,
    #[command(flatten)]
    source: Source,
    /// Package id, unique within the queue [default: a new UUID]
    #[arg(long, conflicts_with = "lines", value_parser = args::id)]
    id: Option<String>,
    /// With --lines: give line N the id PREFIX-N.
    #[arg(long, requires = "lines", value_name = "PREFIX", value_parser = args::id)]
    id_prefix: Option<String>,
    #[command(flatten)]
    content: Content,
    /// Wait for the package to finish and print its result.
    #[arg(long, conflicts_with = "lines")]
    wait: bool,
    /// With --wait: stop waiting after this long.
    #[arg(long, requires = "wait", default_value = "1h", value_name = "DURATION", value_parser = args::duration)]
    within: Duration,
    #[command(flatten)]
    output: Output,
}

#[derive(Args, Debug)]
#[group(required = true, multiple = false)]
struct Source {
    /// The payload as text.
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true)]
    payload: Option<String>,
    /// A file with the payload; - is standard input.
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// One package for each line of standard input.
    #[arg(long)]
    lines: bool,
}

impl Submit {
    pub async fn run(self, client: &Client) -> anyhow::Result<Exit> {
        if self.source.lines {
            return self.lines(client, tokio::io::stdin()).await;
        }
        let payload = content::payload(self.source.payload.as_ref(), self.source.file.as_ref())?;
        // An id from here makes the call safe to repeat, and names the package if nobody answers.
        let id = self.id.clone().unwrap_or_else(|| client.mint_id());
        let package = self.content.package(&self.queue, id.clone(), payload);
        let taken = client.submit(package).await.map_err(|error| explain(error, &self.queue, &id))?;
        if self.wait {
            return self.await_result(client, &taken.id).await;
        }
        match self.output.output {
            Format::Table => output::line(&taken.id)?,
            format => output::one(format, &rows::Submitted::from(taken))?,
        }
        Ok(Exit::Ok)
    }

    async fn await_result(&self, client: &Client, id: &str) -> anyhow::Result<Exit> {
        output::note(format_args!("submitted {id}"));
        let package = client.wait_package(&self.queue, id, self.within).await.map_err(|error| {
            // The same command again would submit another package.
            let failure = Failure::new(exit::of_client(&error), error.to_string());
            failure.next(format!("wharf wait {} {id} --result", self.queue))
        })?;
        packages::answer(package, self.output)
    }

    /// One package a line. What was refused does not stop the rest.
    async fn lines(&self, client: &Client, input: impl AsyncRead + Send + Unpin + 'static) -> anyhow::Result<Exit> {
        let bar = output::bar(None, "submitted");
        let submitter = client.submitter().build();
        let mut lines = read_lines(input);
        let mut more = true;
        let mut open = FuturesOrdered::new();
        let mut tally = Tally { format: self.output.output, ..Tally::default() };
        let mut number = 0_u64;
        let (stop, signal) = (CancellationToken::new(), work::drain_signal()?);
        let told = stop.clone();
        tokio::spawn(async move {
            signal.await;
            told.cancel();
        });
        while more || !open.is_empty() {
            tokio::select! {
                Some((id, result)) = open.next() => tally.count(self, id, result, &bar),
                line = lines.recv(), if more && open.len() < limits::CLIENT_SUBMIT_WINDOW => match line {
                    Some(line) => {
                        number += 1;
                        let id = match &self.id_prefix {
                            Some(prefix) => format!("{prefix}-{number}"),
                            None => client.mint_id(),
                        };
                        let ticket = submitter.submit(self.content.package(&self.queue, id.clone(), line?)).await?;
                        open.push_back(answer(id, ticket));
                    }
                    None => more = false,
                },
                () = stop.cancelled(), if !tally.interrupted => (more, tally.interrupted) = (false, true),
            }
        }
        submitter.close().await;
        bar.finish_and_clear();
        tally.end(self)
    }
}

/// Names the next command for what often goes wrong with a new package.
pub fn explain(error: client::Error, queue: &str, id: &str) -> anyhow::Error {
    // Perhaps that of its reply.
    let queue = error.metadata().get("queue").map_or(queue, String::as_str);
    let next = match error.reason() {
        "QUEUE_NOT_FOUND" => format!("wharf queue create {queue}"),
        "QUEUE_SEALED" => format!("wharf queue unseal {queue}"),
        "QUEUE_FULL" => format!("wharf queue show {queue}"),
        "ID_CONFLICT" => format!("wharf get {queue} {id}"),
        _ if error.is_unknown() => format!("the same command with --id {id}: it makes one package at most"),
        _ => return error.into(),
    };
    let failure = Failure::new(exit::of_client(&error), error.to_string());
    failure.next(next).into()
}

async fn answer(id: String, ticket: Ticket) -> (String, Result<client::Submitted, client::Error>) {
    (id, ticket.await)
}

/// Lines as they come. A task reads them, so that a line half read is never lost to a `select`.
fn read_lines(input: impl AsyncRead + Send + Unpin + 'static) -> mpsc::Receiver<anyhow::Result<Vec<u8>>> {
    let (sender, receiver) = mpsc::channel(LINES_WAITING);
    tokio::spawn(async move {
        let mut input = BufReader::new(input);
        while let Some(line) = read_line(&mut input).await.context("cannot read standard input").transpose() {
            let failed = line.is_err();
            if sender.send(line).await.is_err() || failed {
                return;
            }
        }
    });
    receiver
}

/// A line without its end. None: no more. One that is larger than any payload is cut where it is still refused.
async fn read_line(input: &mut BufReader<impl AsyncRead + Unpin>) -> std::io::Result<Option<Vec<u8>>> {
    let most = limits::MAX_PAYLOAD_CEILING_BYTES + 1;
    let mut line = Vec::new();
    let mut begin = input.take(most);
    if begin.read_until(b'\n', &mut line).await? == 0 {
        return Ok(None);
    }
    if line.last() == Some(&b'\n') {
        line.pop();
    } else if line.len() as u64 == most {
        skip_line(begin.into_inner()).await?;
    }
    Ok(Some(line))
}

/// Leaves out what is left of a line.
async fn skip_line(input: &mut BufReader<impl AsyncRead + Unpin>) -> std::io::Result<()> {
    loop {
        let some = input.fill_buf().await?;
        let (length, end) = (some.len(), some.iter().position(|byte| *byte == b'\n'));
        input.consume(end.map_or(length, |end| end + 1));
        if end.is_some() || length == 0 {
            return Ok(());
        }
    }
}

/// What became of the lines so far.
#[derive(Default)]
struct Tally {
    format: Format,
    submitted: u64,
    duplicates: u64,
    refused: u64,
    unknown: u64,
    /// The first error's exit code.
    exit: Option<Exit>,
    /// By a signal: the rest of the lines is left out.
    interrupted: bool,
    /// Why nothing more is printed: who reads the ids may leave, as `head` does, and a disk may be full. The other lines
    /// are submitted all the same.
    unprinted: Option<std::io::Error>,
}

impl Tally {
    fn count(
        &mut self,
        submit: &Submit,
        id: String,
        result: Result<client::Submitted, client::Error>,
        bar: &ProgressBar,
    ) {
        let row = match result {
            Ok(taken) => {
                self.submitted += 1;
                self.duplicates += u64::from(taken.duplicate);
                bar.inc(1);
                rows::Submitted::from(taken)
            }
            Err(error) => {
                let count = if error.is_unknown() { &mut self.unknown } else { &mut self.refused };
                *count += 1;
                // The command was good, a line was not.
                let exit = Some(exit::of_client(&error)).filter(|exit| *exit != Exit::Usage).unwrap_or(Exit::Failed);
                self.exit.get_or_insert(exit);
                if self.refused + self.unknown <= REFUSALS_TOLD {
                    bar.suspend(|| output::note(format_args!("{id}: {error}")));
                }
                rows::Submitted { queue: submit.queue.clone(), id, duplicate: false, error: Some(error.to_string()) }
            }
        };
        if self.unprinted.is_none() {
            let printed = match self.format {
                Format::Jsonl => output::object(&row),
                Format::Table if row.error.is_none() => output::line(&row.id),
                Format::Table | Format::Json => Ok(()),
            };
            self.unprinted = printed.err();
        }
    }

    fn end(self, submit: &Submit) -> anyhow::Result<Exit> {
        let Self { submitted, duplicates, refused, unknown, interrupted, unprinted, .. } = self;
        if self.format == Format::Json {
            output::object(&serde_json::json!({
                "submitted": submitted, "duplicates": duplicates, "refused": refused, "unknown": unknown,
            }))?;
        } else {
            output::note(format_args!(
                "{submitted} submitted ({duplicates} of them were there before), {refused} refused, {unknown} unknown"
            ));
        }
        let lines = submitted + refused + unknown;
        let (exit, message) = match self.exit {
            _ if interrupted => (Exit::Failed, format!("interrupted after line {lines}")),
            Some(exit) => (exit, format!("{} of {lines} lines were not confirmed", refused + unknown)),
            None => return unprinted.map_or(Ok(Exit::Ok), |error| Err(error.into())),
        };
        let next = match &submit.id_prefix {
            Some(_) => "the same command: what was taken is not taken twice".to_owned(),
            None if interrupted => format!("the same command with what follows line {lines}"),
            None => format!("wharf queue show {}", submit.queue),
        };
        Err(Failure::new(exit, message).next(next).into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn lines_are_payloads_without_their_ends() {
        let mut input = read_lines(&b"one\n\nthree"[..]);
        let mut lines = Vec::new();
        while let Some(line) = input.recv().await {
            lines.push(String::from_utf8(line.unwrap()).unwrap());
        }
        assert_eq!(lines, ["one", "", "three"]);
    }

    #[tokio::test]
    async fn a_line_that_is_too_large_costs_none_behind_it() {
        let most = limits::MAX_PAYLOAD_CEILING_BYTES as usize;
        let [largest, larger, endless] = [most, most + 1, 2 * most].map(|size| vec![b'x'; size]);
        let text = [&*largest, &*larger, b"next", &*endless].join(&b'\n');
        let mut input = read_lines(std::io::Cursor::new(text));
        let mut sizes = Vec::new();
        while let Some(line) = input.recv().await {
            sizes.push(line.unwrap().len());
        }
        assert_eq!(sizes, [most, most + 1, 4, most + 1]);
    }
}
