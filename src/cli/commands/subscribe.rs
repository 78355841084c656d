//! `wharf subscribe`: prints published packages whose subjects match a pattern.

use std::collections::BTreeMap;

use clap::Args;
use serde::Serialize;
use tokio::signal::unix::{SignalKind, signal};
use wharf_client::{Client, Package, Pattern, SubscriptionEvent};

use crate::exit::Exit;
use crate::input::args::{self, Output};
use crate::output::{self, Format, rows};

/// Print published packages until Ctrl-C. Reconnects if a node fails.
#[derive(Args, Debug)]
#[command(after_help = "\
Packages published while the listener is disconnected are missed. For durable delivery, use a route:
  wharf queue create mine && wharf route create mine --glob 'orders.>' --queue mine

Examples:
  wharf subscribe 'orders.>'
  wharf subscribe --regex '^orders\\.(eu|us)\\.' --label tenant=acme -o jsonl | jq .payload")]
pub struct Subscribe {
    /// Subject pattern: `*` matches one dot-separated word, and a final `>` matches one or more.
    #[arg(value_name = "PATTERN", required_unless_present_any = ["exact", "regex"])]
    glob: Option<String>,
    /// Match exactly this subject.
    #[arg(long, value_name = "SUBJECT", conflicts_with_all = ["glob", "regex"])]
    exact: Option<String>,
    /// Regular expression. It matches anywhere in the subject unless anchored with ^ and $.
    #[arg(long, value_name = "EXPRESSION", conflicts_with = "glob")]
    regex: Option<String>,
    /// Only packages of this kind. Can be repeated.
    #[arg(long = "kind", value_name = "KIND")]
    kinds: Vec<String>,
    /// Only packages with this label. Can be repeated.
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = args::label)]
    labels: Vec<(String, String)>,
    /// Exit after this many packages.
    #[arg(long, value_name = "N")]
    count: Option<u64>,
    #[command(flatten)]
    output: Output,
}

impl Subscribe {
    pub async fn run(self, client: &Client) -> anyhow::Result<Exit> {
        let pattern = self.exact.map(Pattern::Exact).or(self.regex.map(Pattern::Regex));
        let pattern = pattern.unwrap_or_else(|| Pattern::Glob(self.glob.unwrap_or_default()));
        let subscription = client.subscribe(pattern);
        let subscription = self.kinds.into_iter().fold(subscription, |s, kind| s.with_kind(kind));
        let mut subscription = self.labels.into_iter().fold(subscription, |s, (key, value)| s.with_label(key, value));
        let mut began = false;
        // Created outside the loop, so that a signal is not lost while a package is printed.
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut left = self.count;
        while left != Some(0) {
            let heard = tokio::select! {
                heard = subscription.next() => heard?,
                _ = interrupt.recv() => return Ok(Exit::Ok),
            };
            let (subject, package) = match heard {
                SubscriptionEvent::Package { subject, package, .. } => (subject, package),
                SubscriptionEvent::Listening { .. } if began => {
                    output::note(format_args!(
                        "listening again after a disconnect; some packages may have been missed"
                    ));
                    continue;
                }
                SubscriptionEvent::Listening { .. } => {
                    began = true;
                    output::note(format_args!("listening"));
                    continue;
                }
            };
            let package = Published::of(subject, *package);
            match self.output.output {
                Format::Table => output::line(package.line())?,
                Format::Json | Format::Jsonl => output::object(&package)?,
            }
            left = left.map(|left| left - 1);
        }
        Ok(Exit::Ok)
    }
}

#[derive(Serialize)]
struct Published {
    subject: String,
    id: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    kind: String,
    #[serde(flatten)]
    payload: Option<rows::Payload>,
    #[serde(skip_serializing_if = "String::is_empty")]
    content_type: String,
    labels: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    create_time: Option<String>,
}

impl Published {
    fn of(subject: String, package: Package) -> Self {
        Self {
            subject,
            id: package.id,
            kind: package.kind,
            payload: rows::Payload::of(&package.payload),
            content_type: package.content_type,
            labels: package.labels,
            create_time: package.create_time.and_then(output::time),
        }
    }

    fn line(&self) -> String {
        let payload = self.payload.as_ref().map(rows::Payload::line).unwrap_or_default();
        format!("{}  {}  {payload}", self.subject, self.id)
    }
}
