//! `wharf alert`: creates, lists, tests and deletes alerts.

use std::collections::BTreeMap;
use std::path::Path;

use clap::{Args, Subcommand, ValueEnum};
use serde::Serialize;
use wharf_base::types::Webhook;
use wharf_client::{self as client, Client, ReferenceType};

use crate::exit::{Exit, Failure};
use crate::input::args::{self, Output};
use crate::input::resource;
use crate::input::rule::{Above, On, REPEATED_HEADER, Rule, SecretFiles};
use crate::output::{self, Period, Row};
use crate::tools::owners::note_orphans;

/// Manage alerts, which send notifications to a queue or a webhook.
#[derive(Args, Debug)]
#[command(after_help = "\
A notification is a package of kind wharf.alert with a JSON payload. It is delivered at least once,
even if a node fails. An alert fires at most once per second, and the payload counts the events it
covers. A threshold alert fires when the value exceeds the threshold (raised), and again when it
falls 10% below it (cleared).

Examples:
  wharf queue create ops
  wharf queue create orders
  wharf alert create dead --on package-died --to ops
  wharf alert create dead-orders --on package-died --of orders --kind invoice --to ops
  wharf alert create backlog --on queue-depth --of orders --above 10000 --webhook http://ops.example:9000/hook
  wharf alert create late --on queue-age --of orders --above 5m --to ops
  wharf alert create lost --on worker-lost --to ops
  wharf alert create refused --on submit-refused --of orders --to ops
  wharf alert create disks --on node-alarm --alarm DISK_FULL --webhook http://ops.example:9000/hook
  wharf alert create signed --on package-died --webhook https://ops.example/hook \\
    --webhook-secret-file hook.secret --webhook-header-file Authorization=hook.auth
  wharf alert test backlog
  wharf work ops --exec 'mail -s wharf ops@example.org'")]
pub struct AlertCommand {
    #[command(subcommand)]
    command: Commands,
}

#[derive(Subcommand, Debug)]
enum Commands {
    Create(Box<Create>),
    /// List alerts.
    List(resource::List),
    /// Show an alert.
    Show(resource::Show),
    /// Delete an alert. Notifications already in its queue stay there; pending webhook calls are dropped.
    Delete(resource::Delete),
    /// Fire an alert once, with the event `test`.
    Test(resource::Show),
}

/// Create an alert. Succeeds if it already exists with the same definition.
#[derive(Args, Debug)]
struct Create {
    /// Alert name.
    #[arg(value_parser = args::queue)]
    name: String,
    #[command(flatten)]
    rule: Rule,
    /// Add a header to each webhook call. Can be repeated.
    #[arg(long, value_name = "NAME: VALUE", requires = "webhook")]
    webhook_header: Vec<String>,
    /// Add a header whose value is in a file, which keeps it off the command line. Can be repeated.
    #[arg(long, value_name = "NAME=FILE", requires = "webhook", value_parser = args::label)]
    webhook_header_file: Vec<(String, String)>,
    #[command(flatten)]
    output: Output,
}

impl Create {
    fn alert(&self) -> anyhow::Result<client::Alert> {
        let usage = |problem: &str| Failure::new(Exit::Usage, as_flags(problem));
        let mut rule = self.rule.clone();
        // Not parsed by clap, whose errors quote the value.
        for header in &self.webhook_header {
            let (name, value) =
                header.split_once(':').ok_or_else(|| usage("--webhook-header: expected 'NAME: VALUE'"))?;
            rule.webhook_headers.insert(name.trim().to_owned(), value.trim().to_owned());
        }
        let files = self.webhook_header_file.iter().map(|(name, file)| (name.trim().to_owned(), file.into()));
        rule.webhook_header_files = files.collect();
        let given = self.webhook_header.len() + self.webhook_header_file.len();
        if rule.webhook_headers.len() + rule.webhook_header_files.len() < given {
            return Err(usage(REPEATED_HEADER).into());
        }
        let files = SecretFiles::of(&rule);
        let mut alert = client::Alert { name: self.name.clone(), ..client::Alert::try_from(rule).map_err(usage)? };
        files.read(Path::new(""), &mut alert)?;
        Ok(alert)
    }
}

#[derive(Serialize)]
struct Alert {
    name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    on: Option<On>,
    #[serde(skip_serializing_if = "Option::is_none")]
    of: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    above: Option<Threshold>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    kinds: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    alarms: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    to: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    webhook: Option<String>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    webhook_headers: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    webhook_secret: Option<String>,
    raised: bool,
    fired: u64,
    waiting: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    last_fire_time: Option<String>,
    revision: u64,
}

/// Both variants are strings in JSON.
#[derive(Serialize)]
#[serde(untagged)]
enum Threshold {
    Packages(String),
    Age(Period),
}

impl From<client::Alert> for Alert {
    fn from(alert: client::Alert) -> Self {
        let (name, revision) = (alert.name.clone(), alert.revision);
        let (raised, fired, waiting, last) = (alert.raised, alert.fired, alert.waiting, alert.last_fire_time);
        let Rule { on, of, above, kinds, alarms, to, webhook, webhook_headers, webhook_secret, .. } = alert.into();
        let above = above.map(|above| match above {
            Above::Packages(packages) => Threshold::Packages(packages.to_string()),
            Above::Age(age) => Threshold::Age(Period::of(prost_types::Duration::from(age))),
        });
        let last_fire_time = last.and_then(output::time);
        Self {
            name,
            on,
            of,
            above,
            kinds,
            alarms,
            to,
            webhook,
            webhook_headers,
            webhook_secret,
            raised,
            fired,
            waiting,
            last_fire_time,
            revision,
        }
    }
}

impl Row for Alert {
    const HEAD: &'static [&'static str] = &["NAME", "ON", "FILTER", "TO", "RAISED", "FIRED", "LAST FIRED"];

    fn cells(&self) -> Vec<String> {
        let above = self.above.as_ref().map(|above| match above {
            Threshold::Packages(packages) => format!("above {packages}"),
            Threshold::Age(age) => format!("above {age}"),
        });
        let kinds = self.kinds.iter().map(|kind| format!("kind {kind}"));
        let only: Vec<String> =
            self.of.clone().into_iter().chain(above).chain(kinds).chain(self.alarms.iter().cloned()).collect();
        let to: Vec<String> = self.to.clone().into_iter().chain(self.webhook.as_deref().map(Webhook::redact)).collect();
        let on = self.on.and_then(|on| on.to_possible_value());
        vec![
            self.name.clone(),
            on.map_or_else(String::new, |on| on.get_name().to_owned()),
            only.join(", "),
            to.join(", "),
            if self.raised { "raised" } else { "" }.to_owned(),
            self.fired.to_string(),
            self.last_fire_time.clone().unwrap_or_default(),
        ]
    }
}

/// Rewrites the topology file keys in a rule's error as flags.
fn as_flags(problem: &str) -> String {
    let keys = [("on", "on"), ("of", "of"), ("above", "above"), ("kinds", "kind"), ("alarms", "alarm")];
    keys.iter().fold(problem.to_owned(), |text, (key, flag)| text.replace(&format!("`{key}`"), &format!("--{flag}")))
}

impl AlertCommand {
    pub async fn run(self, client: &Client) -> anyhow::Result<Exit> {
        match &self.command {
            Commands::List(list) => {
                note_orphans(client, ReferenceType::Alert, |name| name.starts_with(&list.prefix)).await
            }
            Commands::Show(show) => note_orphans(client, ReferenceType::Alert, |name| name == show.name).await,
            _ => {}
        }
        match self.command {
            Commands::Create(command) => {
                let alert = client.create_alert(command.alert()?).await?;
                output::one(command.output.output, &Alert::from(alert))?;
            }
            Commands::List(command) => command.print::<Alert>(client.list_alerts(&command.prefix).await?)?,
            Commands::Show(command) => {
                let alert = client.get_alert(&command.name).await?;
                output::one(command.output.output, &Alert::from(alert))?;
            }
            Commands::Delete(command) => {
                client.delete_alert(&command.name, command.if_revision).await?;
                output::note(format_args!("alert {} deleted", command.name));
            }
            Commands::Test(command) => {
                let alert = client.test_alert(&command.name).await?;
                output::one(command.output.output, &Alert::from(alert))?;
            }
        }
        Ok(Exit::Ok)
    }
}
