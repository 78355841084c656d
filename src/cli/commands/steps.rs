//! `wharf signal` and `wharf steps`: send a signal to a package, and list its durable steps.

use std::path::PathBuf;

use clap::Args;
use serde::Serialize;
use wharf_base::proto::v1;
use wharf_client::Client;

use crate::exit::{Exit, Failure};
use crate::input::args::{self, Output};
use crate::input::resource::PackageId;
use crate::output::{self, Format, Row, rows};

/// Send a signal to a package, which wakes a handler that waits for it.
#[derive(Args, Debug)]
#[command(after_help = "\
The signal is stored, so it can arrive before the handler waits. Each name is written once: a repeat
with the same value succeeds, and one with another value fails.

Examples:
  wharf signal orders order-7 approved yes
  wharf signal orders order-7 paid --json '{\"amount\": 12}'")]
pub struct Signal {
    #[command(flatten)]
    named: PackageId,
    /// Name of the signal.
    #[arg(value_parser = args::key)]
    name: String,
    /// Value for the handler [default: empty]
    #[arg(allow_negative_numbers = true)]
    value: Option<String>,
    /// Read the value from this file, or - for standard input.
    #[arg(long, value_name = "FILE", conflicts_with = "value")]
    file: Option<PathBuf>,
    /// Send the value as JSON, which the handler receives decoded.
    #[arg(long)]
    json: bool,
    /// Content type of the value [default: text/plain, or application/octet-stream if it is not UTF-8]
    #[arg(long, value_name = "TYPE", conflicts_with = "json", value_parser = args::key)]
    content_type: Option<String>,
    #[command(flatten)]
    output: Output,
}

impl Signal {
    pub async fn run(self, client: &Client) -> anyhow::Result<Exit> {
        const JSON: &str = "application/json";
        let (PackageId { queue, id }, name) = (self.named, self.name);
        let value = match self.file {
            Some(file) => args::read_payload(&file)?,
            None => self.value.unwrap_or_default().into_bytes(),
        };
        let default = if str::from_utf8(&value).is_ok() { "text/plain" } else { "application/octet-stream" };
        let content_type = if self.json { JSON } else { self.content_type.as_deref().unwrap_or(default) };
        if content_type == JSON
            && let Err(error) = serde_json::from_slice::<serde::de::IgnoredAny>(&value)
        {
            return Err(Failure::new(Exit::Usage, format!("the value is not valid JSON: {error}")).into());
        }
        let duplicate = client.signal(&queue, &id, &name, value, content_type).await?;
        match self.output.output {
            Format::Table if duplicate => {
                output::note(format_args!("duplicate: {queue}/{id} already has the signal {name}"))
            }
            Format::Table => output::note(format_args!("signal {name} sent to {queue}/{id}")),
            _ => output::object(&serde_json::json!({"queue": queue, "id": id, "name": name, "duplicate": duplicate}))?,
        }
        Ok(Exit::Ok)
    }
}

/// List the durable steps and signals of a package, oldest first.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  wharf steps orders order-7
  wharf steps orders order-7 -o jsonl | jq -r 'select(.name == \"charge\").value'")]
pub struct Steps {
    #[command(flatten)]
    named: PackageId,
    #[command(flatten)]
    output: Output,
}

impl Steps {
    pub async fn run(self, client: &Client) -> anyhow::Result<Exit> {
        let listed = client.steps(&self.named.queue, &self.named.id).await?;
        output::list(self.output.output, &listed.steps.into_iter().map(Step::from).collect::<Vec<_>>())?;
        if listed.redacted {
            output::note(format_args!("the values need the permission `read-payload:{}`", self.named.queue));
        }
        Ok(Exit::Ok)
    }
}

#[derive(Serialize)]
struct Step {
    name: String,
    r#type: &'static str,
    status: &'static str,
    #[serde(skip_serializing_if = "String::is_empty")]
    value: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    value_base64: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    content_type: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    error: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    error_code: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    create_time: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    finish_time: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    due_time: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    signal: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    child_queue: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    child_id: String,
}

impl From<v1::Step> for Step {
    fn from(step: v1::Step) -> Self {
        let (r#type, status) = (step.r#type().as_str_name(), step.status().as_str_name());
        let v1::Step {
            name,
            r#type: _,
            status: _,
            value,
            content_type,
            error,
            error_code,
            create_time,
            finish_time,
            due_time,
            signal,
            child,
        } = step;
        let (value, value_base64) = match rows::text_or_base64(&value).transpose() {
            Ok(text) => (text.unwrap_or_default(), String::new()),
            Err(base64) => (String::new(), base64),
        };
        let [create_time, finish_time, due_time] =
            [create_time, finish_time, due_time].map(|time| time.and_then(output::time).unwrap_or_default());
        let v1::PackageRef { queue: child_queue, id: child_id } = child.unwrap_or_default();
        Self {
            name,
            r#type,
            status,
            value,
            value_base64,
            content_type,
            error,
            error_code,
            create_time,
            finish_time,
            due_time,
            signal,
            child_queue,
            child_id,
        }
    }
}

impl Row for Step {
    const HEAD: &'static [&'static str] = &["STEP", "TYPE", "STATUS", "FINISHED", "WAITS FOR", "VALUE OR ERROR"];

    fn cells(&self) -> Vec<String> {
        let join = |parts: &[(&str, &String)]| {
            let parts = parts.iter().copied().filter(|(_, text)| !text.is_empty());
            parts.flat_map(|(prefix, text)| [prefix, text]).collect::<String>().trim_start().to_owned()
        };
        let target = join(&[
            ("signal ", &self.signal),
            ("", &self.child_queue),
            ("/", &self.child_id),
            (" until ", &self.due_time),
        ]);
        // The value of a failed step is what its SDK needs to raise the error again.
        let outcome = match self.status == v1::step::Status::Completed.as_str_name() {
            true => join(&[("", &self.value), ("base64:", &self.value_base64)]),
            false => join(&[("", &self.error_code), (" ", &self.error)]),
        };
        vec![
            self.name.clone(),
            self.r#type.into(),
            self.status.into(),
            self.finish_time.clone(),
            target,
            rows::one_line(&outcome),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_step_shows_its_error_and_a_completed_one_its_value() {
        let step =
            v1::Step { value: "{}".into(), error: "down".into(), error_code: "503".into(), ..Default::default() };
        for (status, shown) in [(v1::step::Status::Failed, "503 down"), (v1::step::Status::Completed, "{}")] {
            assert_eq!(Step::from(v1::Step { status: status.into(), ..step.clone() }).cells()[5], shown);
        }
    }
}
