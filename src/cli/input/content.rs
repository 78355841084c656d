//! Builds a new package from flags, or from a line of JSON.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::LazyLock;
use std::time::Duration;

use base64::Engine as _;
use clap::Args;
use serde::Deserialize;
use serde_json::value::RawValue;
use wharf_base::input;
use wharf_base::proto::v1::new_package::{Expiry, Schedule};
use wharf_client::{Debounce, NewPackage, PackageRef, TraceContext};

use crate::input::{args, limit, value};
use crate::{exit, units};

/// The flags that describe a new package, apart from its payload.
#[derive(Args, Debug)]
pub struct Content {
    /// Job type. Workers and routes can filter by kind.
    #[arg(long, default_value = "", hide_default_value = true)]
    kind: String,
    /// Priority; 9 is delivered first [default: the queue's default priority]
    #[arg(long, value_name = "0-9", value_parser = args::priority)]
    priority: Option<u32>,
    /// Delay delivery by this long, such as 30s, 10m or 7d.
    #[arg(long, value_name = "DURATION", value_parser = args::duration)]
    delay: Option<Duration>,
    /// Delay delivery until this time, such as 2030-01-31T08:00:00Z.
    #[arg(long, value_name = "TIME", value_parser = args::timestamp, conflicts_with = "delay")]
    not_before: Option<prost_types::Timestamp>,
    /// Expire the package if it is still waiting after this long.
    #[arg(long, value_name = "DURATION", value_parser = args::duration)]
    ttl: Option<Duration>,
    /// Maximum number of attempts before the package becomes DEAD. `none` allows 1000000, and 0 is refused [default:
    /// the queue's max attempts]
    #[arg(long, value_name = "N", value_parser = limit::attempts)]
    max_attempts: Option<u32>,
    /// Queue that receives the package's final state and result.
    #[arg(long, value_name = "QUEUE", value_parser = args::queue)]
    reply_to: Option<String>,
    /// Submit the result to this queue, or publish it under this subject if there is no such queue.
    #[arg(long, value_name = "QUEUE|SUBJECT")]
    forward_to: Option<String>,
    /// Add a label. Can be repeated. TRACEPARENT and TRACESTATE in the environment add the trace labels.
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = args::label)]
    labels: Vec<(String, String)>,
    /// Media type of the payload, such as application/json.
    #[arg(long, default_value = "", hide_default_value = true, value_name = "TYPE")]
    content_type: String,
    /// Group, such as a tenant. A group's packages start in order, and groups take turns.
    #[arg(long, visible_alias = "group-key", value_name = "KEY", value_parser = args::key)]
    group: Option<String>,
    /// While an unfinished package has this key, return that package instead of creating one.
    #[arg(long, value_name = "KEY", value_parser = args::key)]
    unique_key: Option<String>,
    /// Apply the unique key only among packages of this kind, as tasks do.
    #[arg(long, requires = "unique_key")]
    unique_per_kind: bool,
    /// Replace the waiting package with the same unique key, and start after this long without another.
    #[arg(long, value_name = "DURATION", value_parser = args::duration, requires = "unique_key")]
    debounce: Option<Duration>,
    /// Start a debounced package at the latest this long after the first submit [default: 10 times --debounce]
    #[arg(long, value_name = "DURATION", value_parser = args::duration, requires = "debounce")]
    debounce_max_wait: Option<Duration>,
    /// Add the package to this open batch.
    #[arg(long, value_name = "NAME", value_parser = args::key)]
    batch: Option<String>,
    /// Wait until this earlier package is completed, and get its result. Can be repeated.
    #[arg(long, value_name = "[QUEUE=]ID", value_parser = args::key)]
    after: Vec<String>,
}

/// `ID` or `QUEUE=ID`. An id that contains `=` needs its queue.
fn package_ref(text: &str) -> PackageRef {
    let is_queue = |(queue, id): &(&str, &str)| args::queue(queue).is_ok() && !id.trim_matches('=').is_empty();
    let (queue, id) = text.split_once('=').filter(is_queue).unwrap_or(("", text));
    PackageRef { queue: queue.to_owned(), id: id.to_owned() }
}

impl Content {
    /// Checks a payload against the content type.
    pub fn checked(&self, payload: Vec<u8>) -> Result<Vec<u8>, String> {
        value::checked(payload, &self.content_type).map_err(|why| format!("the payload {why}"))
    }

    pub fn is_debounced(&self) -> bool {
        self.debounce.is_some()
    }

    pub fn package(&self, queue: &str, id: String, payload: Vec<u8>) -> NewPackage {
        let mut package = self.untraced(queue, id, payload);
        if let Some(context) = &*TRACE_CONTEXT {
            context.pass_on(std::slice::from_mut(&mut package));
        }
        package
    }

    /// Omits this process's trace context, for a package that a schedule submits repeatedly.
    pub fn untraced(&self, queue: &str, id: String, payload: Vec<u8>) -> NewPackage {
        let max_wait = self.debounce_max_wait.map(units::proto_duration);
        NewPackage {
            queue: queue.to_owned(),
            id,
            kind: self.kind.clone(),
            payload: payload.into(),
            content_type: self.content_type.clone(),
            labels: self.labels.iter().cloned().collect(),
            priority: self.priority,
            schedule: match (self.delay, self.not_before) {
                (Some(delay), _) => Some(Schedule::Delay(units::proto_duration(delay))),
                (None, at) => at.map(Schedule::NotBefore),
            },
            expiry: self.ttl.map(|ttl| Expiry::Ttl(units::proto_duration(ttl))),
            max_attempts: self.max_attempts,
            reply_to: self.reply_to.clone().unwrap_or_default(),
            forward_to: self.forward_to.clone().unwrap_or_default(),
            group_key: self.group.clone().unwrap_or_default(),
            unique_key: self.unique_key.clone().unwrap_or_default(),
            debounce: self
                .debounce
                .map(|delay| Box::new(Debounce { delay: Some(units::proto_duration(delay)), max_wait })),
            batch: self.batch.clone().unwrap_or_default(),
            detached: false,
            continuation: false,
            depth: 0,
            unique_per_kind: self.unique_per_kind,
            after: self.after.iter().map(|text| package_ref(text)).collect(),
        }
    }
}

/// From `TRACEPARENT` and `TRACESTATE`, which `wharf work --exec` and OpenTelemetry tools set. Malformed values are ignored.
static TRACE_CONTEXT: LazyLock<Option<TraceContext>> = LazyLock::new(|| {
    let is_valid = |text: &String| {
        text.split('-').map(str::len).eq([2, 32, 16, 2]) && text.chars().all(|c| c == '-' || c.is_ascii_hexdigit())
    };
    let traceparent = std::env::var("TRACEPARENT").ok().filter(is_valid)?;
    Some(TraceContext {
        traceparent,
        tracestate: std::env::var("TRACESTATE").ok().filter(|state| (1..=512).contains(&state.len())),
    })
});

/// The source of a package's payload.
#[derive(Args, Debug)]
pub struct Payload {
    /// Payload, as text, or - for standard input.
    #[arg(id = "argument", value_name = "PAYLOAD", allow_negative_numbers = true, conflicts_with_all = ["payload", "file"])]
    argument: Option<String>,
    /// Payload, as text. Unlike in the PAYLOAD argument, - has no special meaning.
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true, conflicts_with = "file")]
    payload: Option<String>,
    /// Read the payload from this file, or - for standard input.
    #[arg(long, value_name = "FILE")]
    pub file: Option<PathBuf>,
}

impl Payload {
    /// The payload of a package with this content.
    pub fn read(&self, content: &Content) -> anyhow::Result<Vec<u8>> {
        Ok(content.checked(self.source().read()?).map_err(exit::usage)?)
    }

    pub fn source(&self) -> value::Source<'_> {
        value::Source { argument: self.argument.as_deref(), text: self.payload.as_deref(), file: self.file.as_deref() }
    }
}

/// Names a byte order mark if the payload has one and failed a schema. It is invisible in an editor.
pub fn blame_mark(error: anyhow::Error, payload: &[u8]) -> anyhow::Error {
    let rules = error.downcast_ref::<wharf_client::Error>().and_then(|error| error.metadata().get("rules"));
    if payload.starts_with(input::BYTE_ORDER_MARK) && rules.is_some_and(|rules| rules.contains("schema")) {
        return error.context("the payload starts with a byte order mark (BOM); save it as UTF-8 without one");
    }
    error
}

/// A package as a line of JSON: the names are those of the flags, with `_` for `-`.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Line {
    queue: String,
    id: String,
    kind: String,
    /// A string is the payload itself. Any other JSON is passed on as written, so that numbers keep their digits.
    payload: Option<Box<RawValue>>,
    payload_base64: Option<String>,
    content_type: String,
    labels: BTreeMap<String, String>,
    priority: Option<u32>,
    delay: Option<String>,
    not_before: Option<String>,
    ttl: Option<String>,
    max_attempts: Option<u32>,
    reply_to: Option<String>,
    forward_to: Option<String>,
    #[serde(alias = "group_key")]
    group: Option<String>,
    unique_key: Option<String>,
    #[serde(default)]
    unique_per_kind: bool,
    debounce: Option<String>,
    debounce_max_wait: Option<String>,
    batch: Option<String>,
    detached: bool,
    after: Vec<String>,
}

/// Parses a line of JSON into a package.
pub fn of_json(line: &str) -> Result<NewPackage, String> {
    if !line.trim_start().starts_with('{') {
        return Err("expected one JSON object per line".into());
    }
    let line: Line = serde_json::from_str(line).map_err(|error| args::json_problem(&error))?;
    if line.delay.is_some() && line.not_before.is_some() {
        return Err("set `delay` or `not_before`, not both".into());
    }
    let payload = match (line.payload, line.payload_base64) {
        (None, None) => Vec::new(),
        (None, Some(text)) => {
            let engine = base64::engine::general_purpose::STANDARD;
            engine.decode(text).map_err(|error| format!("payload_base64: {error}"))?
        }
        (Some(json), None) if json.get().starts_with('"') => {
            serde_json::from_str::<String>(json.get()).map_err(|error| format!("payload: {error}"))?.into_bytes()
        }
        (Some(json), None) => json.get().as_bytes().to_vec(),
        (_, Some(_)) => return Err("set `payload` or `payload_base64`, not both".into()),
    };
    let span = |field: &str, text: Option<String>| {
        text.map(|text| input::duration(&text)).transpose().map_err(|problem| format!("{field}: {problem}"))
    };
    let not_before = line.not_before.map(|text| args::timestamp(&text)).transpose();
    let content = Content {
        kind: line.kind,
        priority: line.priority,
        delay: span("delay", line.delay)?,
        not_before: not_before.map_err(|problem| format!("not_before: {problem}"))?,
        ttl: span("ttl", line.ttl)?,
        max_attempts: line.max_attempts,
        reply_to: line.reply_to,
        forward_to: line.forward_to,
        labels: line.labels.into_iter().collect(),
        content_type: line.content_type,
        group: line.group,
        unique_key: line.unique_key,
        unique_per_kind: line.unique_per_kind,
        debounce: span("debounce", line.debounce)?,
        debounce_max_wait: span("debounce_max_wait", line.debounce_max_wait)?,
        batch: line.batch,
        after: line.after,
    };
    let payload = content.checked(payload)?;
    Ok(NewPackage { detached: line.detached, ..content.package(&line.queue, line.id, payload) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_json_line_becomes_a_package() {
        let line =
            r#"{"queue": "pages", "payload": "a\nb", "labels": {"k": "v"}, "delay": "5s", "forward_to": "news.eu"}"#;
        let package = of_json(line).unwrap();
        let expected = NewPackage::new("pages", "a\nb").with_label("k", "v").with_delay(Duration::from_secs(5));
        assert_eq!(package, expected.with_forward_to("news.eu"));
        let payload = |line: &str| of_json(line).map(|package| package.payload);
        let json = r#"{"z": 123456789012345678901234,"a":[1.10, null]}"#;
        assert_eq!(payload(&format!(r#"{{"payload": {json}}}"#)).unwrap(), json);
        assert_eq!(payload(r#"{"payload_base64": "/wA="}"#).unwrap(), &[0xff, 0][..]);
        assert_eq!(payload("{}").unwrap(), "");
    }

    #[test]
    fn an_invalid_line_reports_its_problem() {
        for (line, why) in [
            ("pages", "expected"),
            (r#"{"queu": "pages"}"#, "queu"),
            (r#"{"delay": "soon"}"#, "delay: `soon` is not a valid duration"),
            (r#"{"not_before": "soon"}"#, "not_before: expected a date"),
            (r#"{"payload": "a", "payload_base64": "/wA="}"#, "not both"),
            (r#"{"payload_base64": "?"}"#, "payload_base64"),
        ] {
            let error = of_json(line).unwrap_err();
            assert!(error.contains(why), "{line}: {error}");
        }
    }
}
