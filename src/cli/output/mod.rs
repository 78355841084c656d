//! Prints tables and JSON on standard output, and messages and progress bars on standard error.
//!
//! Commands print only through this module, which returns an error if data cannot be written. The format does not change
//! when standard output is a pipe.

pub mod fields;
pub mod rows;

use std::collections::BTreeSet;
use std::io::{self, IsTerminal, Write};
use std::sync::Mutex;
use std::time::Duration;

use clap::ValueEnum;
use comfy_table::{CellAlignment, ContentArrangement, Table, presets};
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use rustix::fs::{FileType, Mode};
use serde::Serialize;
use wharf_base::input::escape;
use wharf_base::proto::text::escape_json;

use crate::units;

/// A warning for the commands whose speed matters, if this binary was built with the development profile.
pub(crate) const UNOPTIMIZED: Option<&str> = match cfg!(debug_assertions) {
    true => {
        Some("this build is not optimized and runs many times slower; use `cargo install` or `cargo build --release`")
    }
    false => None,
};

/// The format of standard output.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// Human-readable text.
    #[default]
    Table,
    /// One JSON value.
    Json,
    /// One JSON object per line.
    Jsonl,
}

/// Something that prints as one row of a table or one JSON object.
pub trait Row: Serialize {
    const HEAD: &'static [&'static str];

    fn cells(&self) -> Vec<String>;

    /// The names and values to print when the item is shown alone. Empty values are omitted.
    fn details(&self) -> Vec<(&'static str, String)> {
        Self::HEAD.iter().copied().zip(self.cells()).collect()
    }
}

/// Prints a list.
pub fn list<R: Row>(format: Format, rows: &[R]) -> io::Result<()> {
    if format != Format::Table {
        return values(format, rows);
    }
    let mut table = table();
    table.set_header(R::HEAD);
    for row in rows {
        table.add_row(row.cells().iter().map(|cell| escape(cell)));
    }
    align_numbers(&mut table, R::HEAD.len());
    printed(print_table(&mut anstream::stdout().lock(), &table))
}

/// Prints a list whose items may differ in type. The table format also prints JSON.
pub fn values<V: Serialize>(format: Format, values: &[V]) -> io::Result<()> {
    let mut out = anstream::stdout().lock();
    printed(match format {
        Format::Jsonl => values.iter().try_for_each(|value| json_line(&mut out, value, false)),
        Format::Json | Format::Table => json_line(&mut out, values, true),
    })
}

/// Prints one item, as a table of names and values or as a JSON object.
pub fn one<R: Row>(format: Format, row: &R) -> io::Result<()> {
    let mut out = anstream::stdout().lock();
    printed(match format {
        Format::Table => print_pairs(&mut out, &row.details()),
        Format::Json => json_line(&mut out, row, true),
        Format::Jsonl => json_line(&mut out, row, false),
    })
}

/// Prints names and values.
pub fn pairs(pairs: &[(&'static str, String)]) -> io::Result<()> {
    printed(print_pairs(&mut anstream::stdout().lock(), pairs))
}

/// Prints any JSON object, on one line.
pub fn object(value: &impl Serialize) -> io::Result<()> {
    printed(json_line(&mut anstream::stdout().lock(), value, false))
}

/// Prints one line of data. Line breaks and terminal controls in it are escaped.
pub fn line(text: impl std::fmt::Display) -> io::Result<()> {
    printed(writeln!(anstream::stdout().lock(), "{}", escape(&text.to_string())))
}

/// Prints a token, after [`make_private`].
pub fn secret(token: &str) -> io::Result<()> {
    make_private()?;
    line(token)
}

/// If the shell has redirected standard output to a file, removes the permissions of everyone but its owner.
pub fn make_private() -> io::Result<()> {
    let file = rustix::fs::fstat(io::stdout())?;
    let (mode, shared) = (Mode::from_raw_mode(file.st_mode), Mode::RWXG | Mode::RWXO);
    if FileType::from_raw_mode(file.st_mode) != FileType::RegularFile || !mode.intersects(shared) {
        return Ok(());
    }
    rustix::fs::fchmod(io::stdout(), mode - shared).map_err(|error| {
        io::Error::other(format!("other users can read the output file, and that cannot be changed: {error}"))
    })
}

/// Prints bytes unmodified.
pub fn raw(bytes: &[u8]) -> io::Result<()> {
    printed(io::stdout().write_all(bytes))
}

/// Flushes after a write, because the error of a flush at exit would go unreported.
fn printed(written: io::Result<()>) -> io::Result<()> {
    let written = written.and_then(|()| io::stdout().flush());
    written.map_err(|error| io::Error::new(error.kind(), format!("cannot write to standard output: {error}")))
}

/// Prints a one-line message on standard error. Line breaks and terminal controls in it are escaped.
pub fn note(text: impl std::fmt::Display) {
    // If standard error is closed, the failure cannot be reported anywhere.
    let _ = writeln!(anstream::stderr().lock(), "{}", escape(&text.to_string()));
}

/// Prints a warning once, even if a command validates a request before it sends it.
pub fn warning(text: &str) {
    static SHOWN: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    if SHOWN.lock().is_ok_and(|mut shown| shown.insert(text.to_owned())) {
        note(format_args!("warning: {text}"));
    }
}

/// Prints a multi-line message. Its line breaks must not come from user input.
pub fn note_lines(text: impl std::fmt::Display) {
    text.to_string().lines().for_each(note);
}

/// Quotes a word of a suggested command for the shell. Control characters are written as `$'\n'`, because they are not printed.
pub fn quoted(word: &str) -> String {
    match shlex::try_quote(word) {
        Ok(quoted) if !word.chars().any(wharf_base::input::is_unprintable) => quoted.into(),
        _ => format!("$'{}'", word.as_bytes().escape_ascii()),
    }
}

/// A suggested command for one package, such as `wharf get jobs 'order 7'`.
pub fn package_command(subcommand: &str, queue: &str, id: &str, flags: &[&str]) -> String {
    let (queue, id) = (quoted(queue), quoted(id));
    match id.trim_start_matches(['\'', '"']).starts_with('-') {
        true => [&["wharf", subcommand], flags, &["--", &queue, &id]].concat().join(" "),
        false => [&["wharf", subcommand, &queue, &id], flags].concat().join(" "),
    }
}

/// A progress bar on standard error, drawn only on a terminal.
pub fn bar(total: Option<u64>, what: &'static str) -> ProgressBar {
    if !io::stderr().is_terminal() {
        return ProgressBar::hidden();
    }
    let (bar, template) = match total {
        Some(total) => (ProgressBar::new(total), "{msg:<28} [{bar:40}] {human_pos}/{human_len} {per_sec} {eta}"),
        None => (ProgressBar::new_spinner(), "{spinner} {msg} {human_pos} ({per_sec})"),
    };
    bar.set_draw_target(ProgressDrawTarget::stderr_with_hz(8));
    bar.set_style(ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar()));
    bar.set_message(what);
    bar
}

/// Prints timestamped messages above a progress bar, on standard error.
pub struct ProgressLog {
    bar: ProgressBar,
    started: tokio::time::Instant,
}

impl ProgressLog {
    pub fn new(total: u64, what: &'static str) -> Self {
        Self { bar: bar(Some(total), what), started: tokio::time::Instant::now() }
    }

    /// Prints a message with the time since the start.
    pub fn note(&self, what: impl std::fmt::Display) {
        let at = self.started.elapsed().as_secs_f64();
        self.bar.suspend(|| note(format_args!("{at:5.1}s  {what}")));
    }

    pub fn bar(&self) -> ProgressBar {
        self.bar.clone()
    }

    /// Restarts the bar with a new total and label.
    pub fn phase(&self, total: u64, what: &'static str) {
        self.bar.set_length(total);
        self.bar.set_message(what);
        self.bar.reset();
    }

    /// Removes the bar.
    pub fn end(&self) {
        self.bar.finish_and_clear();
    }
}

/// Formats a duration as ProtoJSON does: `60s`, `1.500s`.
pub fn duration_json(duration: Duration) -> String {
    match duration.subsec_millis() {
        0 => format!("{}s", duration.as_secs()),
        ms => format!("{}.{ms:03}s", duration.as_secs()),
    }
}

/// Formats a duration as `30d`, `1m 30s` or `250ms`.
pub fn duration_text(duration: Duration) -> String {
    const DAY_SECONDS: u64 = 86_400;
    let rest = Duration::new(duration.as_secs() % DAY_SECONDS, duration.subsec_nanos());
    match (duration.as_secs() / DAY_SECONDS, rest.as_millis()) {
        (0, _) => units::duration_in_hours(rest),
        (days, 0) => format!("{days}d"),
        (days, _) => format!("{days}d {}", units::duration_in_hours(rest)),
    }
}

/// A duration that is `2592000s` in JSON and `30d` in a table.
#[derive(Clone, Copy, Debug, Default)]
pub struct Period(Duration);

impl Period {
    /// An absent duration is zero.
    pub fn of(duration: impl Into<Option<prost_types::Duration>>) -> Self {
        Self(duration.into().map_or(Duration::ZERO, units::from_proto))
    }
}

impl Serialize for Period {
    fn serialize<S: serde::Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&duration_json(self.0))
    }
}

impl std::fmt::Display for Period {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&duration_text(self.0))
    }
}

/// Formats a limit that may have been set to `none`.
pub fn limit_text(limit: u64, text: impl FnOnce(u64) -> String) -> String {
    if limit >= wharf_base::types::limits::HIGHEST { "unlimited".to_owned() } else { text(limit) }
}

/// Formats a size as `512 B`, `64 MiB` or `1.5 GiB`.
pub fn size_text(bytes: u64) -> String {
    bytesize::ByteSize::b(bytes).display().iec().to_string().replace(".0 ", " ")
}

/// Formats a time as RFC 3339, in UTC with milliseconds.
pub fn time(at: prost_types::Timestamp) -> Option<String> {
    let at = jiff::Timestamp::new(at.seconds, at.nanos).ok()?;
    Some(format!("{at:.3}"))
}

/// Formats milliseconds since the Unix epoch as RFC 3339.
pub fn time_from_millis(ms: u64) -> String {
    jiff::Timestamp::from_millisecond(ms as i64).map(|time| time.to_string()).unwrap_or_default()
}

fn table() -> Table {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_content_arrangement(ContentArrangement::Disabled);
    table
}

/// Right-aligns the columns that contain only numbers.
fn align_numbers(table: &mut Table, columns: usize) {
    for index in 0..columns {
        let cells: Vec<String> =
            table.row_iter().filter_map(|row| Some(row.cell_iter().nth(index)?.content())).collect();
        let numeric =
            !cells.is_empty() && cells.iter().all(|cell| cell.bytes().all(|b| b.is_ascii_digit() || b == b'.'));
        if let (true, Some(column)) = (numeric, table.column_mut(index)) {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }
}

fn print_table(out: &mut impl Write, table: &Table) -> io::Result<()> {
    table.lines().try_for_each(|line| writeln!(out, "{}", line.trim_end()))
}

/// The only field whose line breaks are kept.
const LAST_FAILURE: &str = "last failure";

fn print_pairs(out: &mut impl Write, pairs: &[(&'static str, String)]) -> io::Result<()> {
    let mut table = table();
    for (name, value) in pairs.iter().filter(|(_, value)| !value.is_empty()) {
        // A failure is often a stack trace. Its lines stay in the second column, so none can pass for another field.
        let lines: Vec<_> =
            if *name == LAST_FAILURE { value.lines().map(escape).collect() } else { vec![escape(value)] };
        table.add_row([*name, &lines.join("\n")]);
    }
    print_table(out, &table)
}

fn json_line(out: &mut impl Write, value: &(impl Serialize + ?Sized), pretty: bool) -> io::Result<()> {
    let json = if pretty { serde_json::to_string_pretty(value) } else { serde_json::to_string(value) };
    writeln!(out, "{}", escape_json(json?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Serialize)]
    struct Sample {
        name: &'static str,
        ready: u64,
    }

    impl Row for Sample {
        const HEAD: &'static [&'static str] = &["QUEUE", "READY"];

        fn cells(&self) -> Vec<String> {
            vec![self.name.into(), self.ready.to_string()]
        }
    }

    #[test]
    fn empty_values_are_omitted() {
        let mut out = Vec::new();
        print_pairs(&mut out, &[("queue", "jobs".into()), ("worker", String::new())]).unwrap();
        assert_eq!(String::from_utf8(out).unwrap(), " queue  jobs\n");
    }

    #[test]
    fn terminal_controls_are_escaped() {
        let mut out = Vec::new();
        print_pairs(&mut out, &[("worker", "a\x1b[2Jb\n\u{202e}".into())]).unwrap();
        assert_eq!(String::from_utf8(out).unwrap(), " worker  a\\u{1b}[2Jb\\n\\u{202e}\n");
    }

    #[test]
    fn a_stack_trace_keeps_its_lines_in_its_column() {
        let mut out = Vec::new();
        print_pairs(&mut out, &[(LAST_FAILURE, "KeyError\r\n state  \x1b[2J\n".into())]).unwrap();
        assert_eq!(String::from_utf8(out).unwrap(), " last failure  KeyError\n                state  \\u{1b}[2J\n");
    }

    #[test]
    fn suggested_commands_can_be_pasted() {
        assert_eq!(package_command("get", "team/q", "order 7; echo", &[]), "wharf get team/q 'order 7; echo'");
        assert_eq!(package_command("wait", "q", "-7", &["--result"]), "wharf wait --result -- q -7");
    }

    #[test]
    fn numbers_align_to_the_right() {
        let mut table = table();
        table.set_header(Sample::HEAD);
        table.add_row(Sample { name: "a", ready: 7 }.cells());
        table.add_row(Sample { name: "b", ready: 1234 }.cells());
        align_numbers(&mut table, 2);
        let mut out = Vec::new();
        print_table(&mut out, &table).unwrap();
        assert_eq!(String::from_utf8(out).unwrap(), " QUEUE  READY\n a          7\n b       1234\n");
    }

    #[test]
    fn durations_and_sizes_are_formatted() {
        assert_eq!(duration_json(Duration::from_millis(1500)), "1.500s");
        assert_eq!(duration_json(Duration::from_secs(60)), "60s");
        assert_eq!(duration_text(Duration::from_secs(90)), "1m 30s");
        assert_eq!([720, 36].map(|hours| duration_text(Duration::from_secs(hours * 3600))), ["30d", "1d 12h"]);
        assert_eq!([512, 64 << 20, 3 << 29].map(size_text), ["512 B", "64 MiB", "1.5 GiB"]);
    }

    #[test]
    fn times_are_rfc_3339() {
        let at = prost_types::Timestamp { seconds: 0, nanos: 5_000_000 };
        assert_eq!(time(at).as_deref(), Some("1970-01-01T00:00:00.005Z"));
    }
}
