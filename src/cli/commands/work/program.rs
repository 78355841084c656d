//! Runs the `--exec` command for one package, and turns its exit status and output into a completion or a failure.

use std::io::ErrorKind;
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;
use wharf_base::types::limits;
use wharf_client::worker::RunLog;
use wharf_client::{Completion, Delivery, Failure};

use super::children::{self, Children};
use super::log_sink::{LogSink, Stream};
use super::reports::Reports;
use super::service::status_text;
use super::shell::Shell;
use super::{NOT_RUN, RESULT_TOO_LARGE, Stop, endpoint, environment, watchdog};
use crate::input::security;
use crate::output;

/// The maximum size of a result. Longer output fails the package permanently.
const MAX_OUTPUT: u64 = limits::MAX_PAYLOAD_CEILING_BYTES;
/// How long to wait, after a program exits, for its output to close or for the worker's own SIGTERM.
const AFTER_EXIT: Duration = Duration::from_millis(limits::MONITOR_OUTPUT_DRAIN_MS);
const RETRY_START_AFTER: Duration = Duration::from_secs(1);

/// The `--exec` command. It is killed when this process exits, so that it cannot overlap with the package's next attempt.
pub struct Program {
    /// A command line for sh.
    pub command: String,
    pub run_timeout: Option<Duration>,
    /// Exit statuses that make the package DEAD without a retry.
    pub no_retry_exit_codes: Vec<u8>,
    /// The working directory. The default is this process's.
    pub dir: Option<PathBuf>,
    /// Extra environment variables.
    pub env: Vec<(String, String)>,
    /// Where its standard error goes.
    pub log_sink: LogSink,
}

/// The exit status and output of a command.
struct Finished {
    status: ExitStatus,
    output: Vec<u8>,
    /// The end of its standard error.
    stderr_tail: String,
}

impl Program {
    pub async fn run(&self, delivery: Delivery, stop: &Stop) -> Result<Completion, Failure> {
        if stop.cannot_run.get().is_some() {
            return Err(Failure::release());
        }
        let (children, mut reports) = (Children::new(), Reports::new());
        let inputs = environment::inputs(&delivery.package);
        let inputs =
            inputs.map_err(|error| postpone(&delivery, format!("cannot write the package's inputs: {error}")))?;
        let child = self.spawn(&delivery, &children, &reports, inputs.as_ref().map(|file| file.path()));
        let child = child.map_err(|error| self.not_spawned(&error, &delivery, stop))?;
        let limit = self.run_timeout.unwrap_or(Duration::MAX);
        let cancelled = delivery.cancelled().clone();
        let mut tail = Vec::new();
        // Dropping the future kills the program.
        let finished = tokio::select! {
            finished = finish(child, delivery.package.payload.clone(), &self.log_sink, &mut tail, delivery.log()) => Some(finished?),
            () = cancelled.cancelled() => return Err(Failure::new("the lease was lost")),
            () = tokio::time::sleep(limit), if self.run_timeout.is_some() => None,
            never = reports.follow_progress(&delivery) => never,
        };
        let Some(finished) = finished else {
            let cause = format!("killed after {}", output::duration_text(limit));
            return Err(Failure::new(message(&cause, &String::from_utf8_lossy(&tail))).with_code("timeout"));
        };
        // systemd signals the worker and its programs together, in either order. That is not the package's fault.
        if finished.was_terminated() && timeout(AFTER_EXIT, stop.draining.cancelled()).await.is_ok() {
            return Err(Failure::release());
        }
        if let Some(why) = finished.not_started(&self.command) {
            return Err(stop.give_up(why));
        }
        let completion = finished.into_outcome(&self.no_retry_exit_codes)?;
        let children = children.read().await?;
        if let Some(suspension) = reports.suspension(!children.is_empty())? {
            reports.forward_progress(&delivery);
            return Err(suspension);
        }
        Ok(Completion { children, ..completion })
    }

    /// Only an environment that is too large is the package's fault.
    fn not_spawned(&self, error: &std::io::Error, delivery: &Delivery, stop: &Stop) -> Failure {
        let place = self.dir.as_ref().map(|dir| format!(" in {}", dir.display())).unwrap_or_default();
        let why = format!("cannot start sh{place}: {error}");
        match error.kind() {
            ErrorKind::ArgumentListTooLong => Failure::new(why),
            ErrorKind::NotFound | ErrorKind::PermissionDenied | ErrorKind::InvalidInput => stop.give_up(&why),
            _ => postpone(delivery, why),
        }
    }

    /// An error message if the shell cannot find the command's program. [`Finished::not_started`] covers complex commands.
    pub async fn missing(&self) -> Option<String> {
        let program = self.command.split_whitespace().next()?;
        let is_plain = program.chars().all(|c| c.is_alphanumeric() || "_-./".contains(c));
        if !is_plain || self.command.trim().contains(['(', ';', '\n']) || self.command.contains("||") {
            return None;
        }
        let mut shell = tokio::process::Command::new("sh");
        shell.args(["-c", r#"command -v -- "$1""#, "sh", program]).envs(self.env.iter().cloned()).stdin(Stdio::null());
        if let Some(dir) = &self.dir {
            shell.current_dir(dir);
        }
        let is_missing = matches!(shell.output().await.ok()?.status.code(), Some(1 | 127));
        is_missing.then(|| format!("{program}: command not found"))
    }

    fn spawn(
        &self,
        delivery: &Delivery,
        children: &Children,
        reports: &Reports,
        inputs: Option<&std::path::Path>,
    ) -> std::io::Result<(Shell, Group)> {
        let mut command = std::process::Command::new("sh");
        command.args(["-c", &self.command]);
        if let Some(dir) = &self.dir {
            command.current_dir(dir);
        }
        for name in security::CREDENTIALS.into_iter().chain([endpoint::SECRET_VARIABLE]) {
            command.env_remove(name);
        }
        command.envs(self.env.iter().map(|(key, value)| (key, value)));
        for (name, value) in environment::of(&delivery.package) {
            match value {
                Some(value) => command.env(name, value),
                None => command.env_remove(name),
            };
        }
        command
            .env("WHARF_FENCE", delivery.fence.to_string())
            .env("WHARF_ATTEMPT", delivery.attempt.to_string())
            .env("WHARF_REDELIVERIES", delivery.redeliveries.to_string())
            .envs(reports.variables())
            .envs(inputs.map(|path| (environment::INPUTS, path)))
            .envs(children.path().map(|path| (children::VARIABLE, path)));
        start(command)
    }
}

/// For a package that has not run because the worker lacks memory, processes, file descriptors or disk space.
fn postpone(delivery: &Delivery, why: String) -> Failure {
    let (lease, wait) = (delivery.lease_name(), output::duration_text(RETRY_START_AFTER));
    output::note(format_args!("{lease}: {why}; retrying in {wait}, no attempt counted"));
    Failure::snooze_because(RETRY_START_AFTER, why)
}

/// The command gets its own process group, so that Ctrl-C only drains this process, and running commands can finish.
/// Dropping the group kills it. Killing only sh would leave its children running.
fn start(command: std::process::Command) -> std::io::Result<(Shell, Group)> {
    let shell = Shell::start(command)?;
    let group = Group::new(Some(shell.id));
    Ok((shell, group))
}

impl Finished {
    /// Whether SIGTERM or SIGINT ended it. A shell reports a signal as 128 plus its number.
    fn was_terminated(&self) -> bool {
        let signal = self.status.signal().or(self.status.code().map(|code| code - 128));
        [rustix::process::Signal::TERM, rustix::process::Signal::INT].iter().any(|one| Some(one.as_raw()) == signal)
    }

    /// The shell's error if it could not start a program that `command` names. The same status from inside a script,
    /// or for a name that came from the payload, is only a failure of that package.
    fn not_started(&self, command: &str) -> Option<&str> {
        self.status.code().filter(|code| NOT_RUN.contains(code))?;
        // `sh: 1: ./resize: not found` in dash, `sh: line 1: ./resize: No such file or directory` in bash.
        let error = self.stderr_tail.lines().last()?.strip_prefix("sh: ")?;
        let is_position = |part: &str| part == "exec" || part.trim_start_matches("line ").parse::<u32>().is_ok();
        let program = error.split(": ").find(|part| !is_position(part))?;
        let name = program.rsplit('/').next().filter(|name| !name.is_empty())?;
        let is_named = |word: &str| word == name;
        let is_named = command.split(|c: char| c.is_whitespace() || "/;&|()`'\"".contains(c)).any(is_named);
        error.find(program).filter(|_| is_named).map(|start| &error[start..])
    }

    fn into_outcome(self, no_retry_exit_codes: &[u8]) -> Result<Completion, Failure> {
        if self.output.len() as u64 > MAX_OUTPUT {
            let limit = output::size_text(MAX_OUTPUT);
            let cause =
                format!("the output exceeds the result limit of {limit}; not retrying, because the work may be done");
            return Err(Failure::permanent(message(&cause, &self.stderr_tail)).with_code(RESULT_TOO_LARGE));
        }
        if self.status.success() {
            return Ok(Completion::new(self.output));
        }
        let code = match (self.status.code(), self.status.signal()) {
            (Some(code), _) => format!("exit:{code}"),
            (None, signal) => format!("signal:{}", signal.unwrap_or_default()),
        };
        let cause = if self.stderr_tail.is_empty() {
            format!("the command ended with {}", status_text(self.status))
        } else {
            String::new()
        };
        let message = message(&cause, &self.stderr_tail);
        let is_permanent = no_retry_exit_codes.iter().any(|code| Some(i32::from(*code)) == self.status.code());
        Err(if is_permanent { Failure::permanent(message) } else { Failure::new(message) }.with_code(code))
    }
}

/// A failure message: the cause, if any, and as much of the end of standard error as fits. The SDK would cut off the end.
/// If a long stack trace follows the line that names the error, that line is put first.
fn message(cause: &str, stderr: &str) -> String {
    let stderr = stderr.trim();
    let separator = if cause.is_empty() || stderr.is_empty() { "" } else { ": " };
    let with_end = |start: String| {
        let excess = (start.len() + stderr.len()).saturating_sub(limits::MAX_MESSAGE_BYTES);
        start + (excess..=stderr.len()).find_map(|start| stderr.get(start..)).unwrap_or_default()
    };
    let (message, summary) = (with_end(format!("{cause}{separator}")), wharf_server::api::error_summary(stderr));
    let line = summary.chars().take(limits::MAX_FAILURE_SUMMARY_BYTES).collect::<String>();
    // At least every other line of a stack trace is indented.
    let is_trace =
        |rest: &str| rest.lines().filter(|line| line.starts_with([' ', '\t'])).count() * 3 > rest.lines().count();
    let is_cut_off = !message.contains(&line) && stderr.split_once(&line).is_some_and(|(_, rest)| is_trace(rest));
    if is_cut_off { with_end(format!("{cause}{separator}{line}\n\t…")) } else { message }
}

/// Writes the payload to the command and collects its output, until it exits.
async fn finish(
    (shell, group): (Shell, Group),
    payload: bytes::Bytes,
    log_sink: &LogSink,
    tail: &mut Vec<u8>,
    log: RunLog,
) -> Result<Finished, Failure> {
    let Shell { id: _, mut stdin, stdout, stderr, exit } = shell;
    let feed = async move {
        // A program need not read its payload.
        let _ = stdin.write_all(&payload).await;
    };
    let mut output = Vec::new();
    let problem = |error: std::io::Error| Failure::new(format!("cannot read from the command: {error}"));
    let status = {
        let pipes =
            async { tokio::join!(read_all(stdout, &mut output), forward_stderr(stderr, log_sink, tail, log)).0 };
        let mut pipes = std::pin::pin!(futures::future::maybe_done(pipes));
        let status = tokio::select! {
            status = exit => status?.map_err(problem)?,
            never = async { tokio::join!(feed, pipes.as_mut(), std::future::pending()).2 } => never,
        };
        if timeout(AFTER_EXIT, pipes.as_mut()).await.is_ok() {
            group.release();
        } else {
            output::note("the command exited but its output is still open; killing its background processes");
            drop(group);
            // A process that left the group can keep the pipes open.
            let _ = timeout(AFTER_EXIT, pipes.as_mut()).await;
        }
        pipes.take_output().transpose().map_err(problem)?;
        status
    };
    Ok(Finished { status, output, stderr_tail: String::from_utf8_lossy(tail).trim().to_owned() })
}

/// Reads at most one byte more than the limit, which is enough to detect an oversized result.
async fn read_all(from: impl AsyncRead + Unpin, output: &mut Vec<u8>) -> std::io::Result<()> {
    let mut from = from.take(MAX_OUTPUT + 1);
    // Unlike `read_to_end`, this is cancel safe.
    while from.read_buf(output).await? > 0 {}
    Ok(())
}

/// How much of standard error is searched for the line that names the error.
const STDERR_TAIL_BYTES: usize = 32 << 10;

/// Forwards standard error, and keeps its end for the failure message and the run's log.
async fn forward_stderr(from: impl AsyncRead + Unpin, log_sink: &LogSink, tail: &mut Vec<u8>, mut log: RunLog) {
    let keep = |bytes: &[u8]| {
        // Writing to it cannot fail.
        let _ = std::io::Write::write_all(&mut log, bytes);
        tail.extend_from_slice(bytes);
        if tail.len() > limits::MAX_MESSAGE_BYTES {
            *tail = shorten_lines(tail);
        }
        let excess = tail.len().saturating_sub(STDERR_TAIL_BYTES);
        tail.drain(..excess);
    };
    log_sink.forward(Stream::Error, from, keep).await;
}

/// Cuts the middle out of long lines, because the start of a line names the error.
fn shorten_lines(text: &[u8]) -> Vec<u8> {
    const KEPT: usize = limits::MAX_MESSAGE_BYTES / 4;
    let mut short = Vec::new();
    for line in text.split_inclusive(|byte| *byte == b'\n') {
        if line.len() <= 2 * KEPT {
            short.extend_from_slice(line);
            continue;
        }
        let char_start = |at: usize| (at - 3..=at).rfind(|at| line[*at] & 0xc0 != 0x80).unwrap_or(at);
        short.extend([&line[..char_start(KEPT)], "…".as_bytes(), &line[char_start(line.len() - KEPT)..]].concat());
    }
    short
}

/// How often a process group is polled while waiting for it to exit.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A process group that is killed when this is dropped, or when this process exits.
pub struct Group(Option<u32>);

impl Group {
    pub fn new(leader: Option<u32>) -> Self {
        if let Some(leader) = leader {
            watchdog::watch(leader);
        }
        Self(leader)
    }

    pub fn release(mut self) {
        if let Some(leader) = self.0.take() {
            watchdog::forget(leader);
        }
    }

    /// Ignores errors, because the group may already have exited.
    pub fn signal(&self, signal: rustix::process::Signal) {
        if let Some(pid) = self.0.and_then(|pid| rustix::process::Pid::from_raw(pid as i32)) {
            let _ = rustix::process::kill_process_group(pid, signal);
        }
    }

    /// Waits until all processes in the group have exited.
    pub async fn ended(&self) {
        while self.runs() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Zombies do not count, because in a container without an init process they may never be reaped.
    fn runs(&self) -> bool {
        let pid = self.0.and_then(|pid| rustix::process::Pid::from_raw(pid as i32));
        let Some(pid) = pid.filter(|pid| rustix::process::test_kill_process_group(*pid).is_ok()) else { return false };
        // Without /proc, a zombie counts as running until it is reaped.
        if wharf_base::platform::is_portable() {
            return true;
        }
        let processes = std::fs::read_dir("/proc").into_iter().flatten().flatten();
        let mut stats = processes.filter_map(|process| std::fs::read(process.path().join("stat")).ok());
        stats.any(|stat| runs_in(&String::from_utf8_lossy(&stat), pid.as_raw_pid()))
    }
}

/// Whether this `/proc/PID/stat` describes a live process in the group.
fn runs_in(stat: &str, group: i32) -> bool {
    // The command name, in parentheses, can contain anything.
    let Some((_, fields)) = stat.rsplit_once(") ") else { return false };
    let mut fields = fields.split(' ');
    let (state, of) = (fields.next(), fields.nth(1));
    !matches!(state, Some("Z" | "X")) && of.and_then(|of| of.parse::<i32>().ok()) == Some(group)
}

impl Drop for Group {
    fn drop(&mut self) {
        self.signal(rustix::process::Signal::KILL);
        if let Some(leader) = self.0 {
            watchdog::forget(leader);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn a_message_keeps_the_error_above_a_long_stack_trace() {
        let (error, frames) = ("java.io.IOException: HTTP 503", "\tat a.B.call(B.java:1)\n".repeat(400));
        let kept = message("", &format!("starting\n{error}\n{frames}"));
        assert!(kept.len() <= limits::MAX_MESSAGE_BYTES && kept.ends_with("(B.java:1)"));
        assert_eq!(wharf_server::api::error_summary(&kept), error);
    }

    async fn run(command: &str, payload: &'static [u8]) -> Result<Completion, Failure> {
        finished(command, payload).await.into_outcome(&[])
    }

    async fn finished(command: &str, payload: &'static [u8]) -> Finished {
        let mut shell = Command::new("sh");
        shell.args(["-c", command]);
        let child = start(shell).unwrap();
        finish(child, bytes::Bytes::from_static(payload), &LogSink::Inherit, &mut Vec::new(), RunLog::default())
            .await
            .unwrap()
    }

    #[tokio::test]
    async fn only_a_program_of_the_command_itself_stops_the_worker() {
        for (command, stops) in [
            ("no-such-program", true),
            ("cat | A=1 ./no-such-program x", true),
            ("exec $HOME/no-such-program", true),
            ("/dev/null", true),
            ("exit 127", false),
            ("sh", false),
        ] {
            let finished = finished(command, b"from-the-payload").await;
            assert_eq!(finished.not_started(command).is_some(), stops, "{command}: {}", finished.stderr_tail);
        }
    }

    #[test]
    fn a_long_message_keeps_its_cause_and_its_end() {
        let stderr =
            String::from_utf8_lossy(&[&[0xff; limits::MAX_MESSAGE_BYTES][..], b"the end"].concat()).into_owned();
        let message = message("killed", &stderr);
        assert!(message.starts_with("killed: ") && message.ends_with("the end"));
        assert!(message.len() <= limits::MAX_MESSAGE_BYTES);
    }

    #[tokio::test]
    async fn a_long_line_keeps_its_start_and_its_end() {
        let stderr_tail = finished("echo PartnerError: $(yes é | head -n 5000) end >&2", b"").await.stderr_tail;
        assert!(stderr_tail.starts_with("PartnerError: é") && stderr_tail.ends_with("é end"), "{stderr_tail}");
        assert!(!stderr_tail.contains(char::REPLACEMENT_CHARACTER));
    }

    #[tokio::test]
    async fn standard_output_is_the_result() {
        assert_eq!(run("tr a-z A-Z", b"hello").await.unwrap().result, "HELLO");
        // A program that reads nothing is fine, however large the payload.
        assert_eq!(run("echo ok", &[0; 1 << 20]).await.unwrap().result, "ok\n");
    }

    #[tokio::test]
    async fn any_other_exit_fails_with_the_end_of_standard_error() {
        let failure = run("echo partial; echo sorry >&2; exit 3", b"").await.unwrap_err();
        let error = format!("{failure:?}");
        assert!(error.contains("sorry") && error.contains("exit:3"), "{error}");
        let error = format!("{:?}", run("kill -9 $$", b"").await.unwrap_err());
        assert!(error.contains("signal:9"), "{error}");
    }

    #[tokio::test]
    async fn a_background_process_does_not_hold_the_result() {
        for command in ["sleep 600 & echo done", "sleep 600 >/dev/null & echo done"] {
            let finished = timeout(Duration::from_secs(60), run(command, b"")).await;
            assert_eq!(finished.expect(command).unwrap().result, "done\n");
        }
    }

    /// A payload has no trailing newline, which some programs require.
    #[tokio::test]
    async fn the_worker_in_the_request_reply_guide_computes_sums() {
        let guide = include_str!("../../../../docs/guides/request-reply.md");
        let typed = guide.lines().filter_map(|line| line.strip_prefix("wharf work --queue sums --exec '"));
        let programs: Vec<&str> = typed.filter_map(|rest| Some(rest.split_once('\'')?.0)).collect();
        assert!(!programs.is_empty(), "the guide has changed");
        for program in programs {
            assert_eq!(run(program, b"1+1").await.unwrap().result, "2\n", "{program}");
        }
    }

    #[test]
    fn a_zombie_does_not_count_as_running() {
        assert!(runs_in("8 (a) Z 1 (b) S 1 7 7 0 -1", 7));
        assert!(!runs_in("8 (sh) S 7 8 8 0 -1", 7));
        assert!(!runs_in("8 (sh) Z 1 7 7 0 -1", 7));
    }

    #[tokio::test]
    async fn a_program_that_writes_too_much_fails() {
        let error = format!("{:?}", run("head -c 9000000 /dev/zero", b"").await.unwrap_err());
        assert!(error.contains("exceeds the result limit"), "{error}");
    }
}
