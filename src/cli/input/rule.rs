//! The definition of an alert, from flags or from a topology file.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use clap::{Args, ValueEnum};
use serde::{Deserialize, Serialize};
use wharf_base::input::{self, TextFile, de};
use wharf_client::Alert;
use wharf_client::alert::{NodeAlarm, PackageDied, QueueAge, QueueDepth, SubmitRefused, When, WorkerLost};

use crate::input::args;
use crate::units::Span;

/// The event that triggers an alert, and where its notifications go.
#[derive(Args, Clone, Debug, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Rule {
    /// Event that triggers the alert.
    // `None` stands for an event that this release does not know.
    #[arg(long, value_name = "EVENT", required = true)]
    #[serde(default, deserialize_with = "de::some_any_case", skip_serializing_if = "Option::is_none")]
    pub on: Option<On>,
    /// Queue to monitor. Required for queue-depth and queue-age [default: all queues]
    #[arg(long, value_name = "QUEUE", value_parser = args::queue)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub of: Option<String>,
    /// Threshold: a number of ready packages for queue-depth, or a duration for queue-age.
    #[arg(long, value_name = "COUNT|DURATION", value_parser = above)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub above: Option<Above>,
    /// With package-died: only packages of this kind. Can be repeated.
    #[arg(long = "kind", value_name = "KIND")]
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub kinds: Vec<String>,
    /// With node-alarm: only this alarm, such as DISK_FULL. Can be repeated.
    #[arg(long = "alarm", value_name = "NAME")]
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub alarms: Vec<String>,
    /// Send notifications to this queue, which must exist.
    #[arg(long, value_name = "QUEUE", value_parser = args::queue, required_unless_present = "webhook")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub to: Option<String>,
    /// POST notifications to this http:// or https:// URL, retrying until it returns 2xx.
    #[arg(long, value_name = "URL")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub webhook: Option<String>,
    #[arg(skip)]
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub webhook_headers: BTreeMap<String, String>,
    #[arg(skip)]
    #[serde(default, skip_serializing)]
    pub webhook_header_files: BTreeMap<String, PathBuf>,
    #[arg(skip)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub webhook_secret: Option<String>,
    /// Sign each webhook call with the key in this file (16 to 256 bytes), in the header wharf-signature.
    #[arg(long, value_name = "FILE", requires = "webhook")]
    #[serde(skip_serializing)]
    pub webhook_secret_file: Option<PathBuf>,
}

/// The files that hold a webhook's secrets.
#[derive(Clone, Debug, Default)]
pub struct SecretFiles {
    secret: Option<PathBuf>,
    headers: BTreeMap<String, PathBuf>,
}

impl SecretFiles {
    pub fn of(rule: &Rule) -> Self {
        Self { secret: rule.webhook_secret_file.clone(), headers: rule.webhook_header_files.clone() }
    }

    /// Reads them into an alert. Paths are relative to `dir`.
    pub fn read(&self, dir: &Path, alert: &mut Alert) -> Result<(), input::Error> {
        let read = |path: &Path| {
            let file = TextFile::read(&dir.join(path))?;
            match file.text().trim() {
                // An empty key would silently turn signing off.
                "" => Err(input::Error::new(file.name(), None, "the file is empty")),
                text => Ok(text.to_owned()),
            }
        };
        if let Some(path) = &self.secret {
            alert.webhook_secret = read(path)?;
        }
        for (name, path) in &self.headers {
            alert.webhook_headers.insert(name.clone(), read(path)?);
        }
        Ok(())
    }
}

#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum On {
    /// A package became DEAD.
    #[value(alias = "package_died")]
    PackageDied,
    /// The number of ready packages exceeds --above.
    #[value(alias = "queue_depth")]
    QueueDepth,
    /// The oldest ready package has waited longer than --above.
    #[value(alias = "queue_age")]
    QueueAge,
    /// A worker disconnected and did not reconnect in time.
    #[value(alias = "worker_lost")]
    WorkerLost,
    /// A submit was rejected as invalid.
    #[value(alias = "submit_refused")]
    SubmitRefused,
    /// A node raised or cleared an alarm.
    #[value(alias = "node_alarm")]
    NodeAlarm,
}

#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Serialize)]
#[serde(untagged, expecting = "expected a number of packages, or a duration such as \"5m\"")]
pub enum Above {
    Packages(u64),
    Age(Span),
}

fn above(text: &str) -> Result<Above, String> {
    text.parse().map(Above::Packages).or_else(|_| args::duration(text).map(|age| Above::Age(Span(age))))
}

pub const REPEATED_HEADER: &str = "a webhook header is given more than once";

/// Leaves out the [`SecretFiles`].
impl TryFrom<Rule> for Alert {
    type Error = &'static str;

    fn try_from(rule: Rule) -> Result<Self, Self::Error> {
        let Rule {
            on,
            of,
            above,
            kinds,
            alarms,
            to,
            webhook,
            webhook_headers,
            webhook_header_files,
            webhook_secret,
            webhook_secret_file,
        } = rule;
        if webhook_secret.is_some() && webhook_secret_file.is_some() {
            return Err("set `webhook_secret` or `webhook_secret_file`, not both");
        }
        let names: Vec<_> = webhook_headers.keys().chain(webhook_header_files.keys()).collect();
        if (1..names.len()).any(|at| names[..at].iter().any(|name| name.eq_ignore_ascii_case(names[at]))) {
            return Err(REPEATED_HEADER);
        }
        let on = on.ok_or("an alert needs an event in `on`")?;
        if !matches!(on, On::QueueDepth | On::QueueAge) && above.is_some() {
            return Err("`above` applies only to queue-depth and queue-age");
        }
        if on != On::PackageDied && !kinds.is_empty() {
            return Err("`kinds` applies only to package-died");
        }
        if on != On::NodeAlarm && !alarms.is_empty() {
            return Err("`alarms` applies only to node-alarm");
        }
        if on == On::NodeAlarm && of.is_some() {
            return Err("`of` does not apply to node-alarm");
        }
        let alarms = alarms.iter().map(|name| name.trim().to_ascii_uppercase().replace('-', "_")).collect();
        let queue = of.unwrap_or_default();
        let when = match (on, above) {
            (On::PackageDied, _) => When::PackageDied(PackageDied { queue, kinds }),
            (On::QueueDepth | On::QueueAge, _) if queue.is_empty() => {
                return Err("a threshold alert needs the queue to monitor in `of`");
            }
            (On::QueueDepth, Some(Above::Packages(above))) => When::QueueDepth(QueueDepth { queue, above }),
            (On::QueueDepth, _) => return Err("queue-depth needs a number of packages in `above`"),
            (On::QueueAge, Some(Above::Age(above))) => When::QueueAge(QueueAge { queue, above: Some(above.into()) }),
            (On::QueueAge, _) => return Err("queue-age needs a duration, such as 5m, in `above`"),
            (On::WorkerLost, _) => When::WorkerLost(WorkerLost { queue }),
            (On::SubmitRefused, _) => When::SubmitRefused(SubmitRefused { queue }),
            (On::NodeAlarm, _) => When::NodeAlarm(NodeAlarm { names: alarms }),
        };
        let (queue, webhook) = (to.unwrap_or_default(), webhook.unwrap_or_default());
        let webhook_secret = webhook_secret.unwrap_or_default();
        Ok(Self { when: Some(when), queue, webhook, webhook_headers, webhook_secret, ..Self::default() })
    }
}

impl From<Alert> for Rule {
    fn from(alert: Alert) -> Self {
        let some = |text: String| Some(text).filter(|text| !text.is_empty());
        let rule = Self {
            to: some(alert.queue),
            webhook: some(alert.webhook),
            webhook_headers: alert.webhook_headers,
            webhook_secret: some(alert.webhook_secret),
            ..Self::default()
        };
        let on = |on, queue| Self { on: Some(on), of: some(queue), ..rule.clone() };
        match alert.when {
            None => rule,
            Some(When::PackageDied(when)) => Self { kinds: when.kinds, ..on(On::PackageDied, when.queue) },
            Some(When::QueueDepth(when)) => {
                Self { above: Some(Above::Packages(when.above)), ..on(On::QueueDepth, when.queue) }
            }
            Some(When::QueueAge(when)) => {
                Self { above: when.above.map(|above| Above::Age(above.into())), ..on(On::QueueAge, when.queue) }
            }
            Some(When::WorkerLost(when)) => on(On::WorkerLost, when.queue),
            Some(When::SubmitRefused(when)) => on(On::SubmitRefused, when.queue),
            Some(When::NodeAlarm(when)) => Self { alarms: when.names, ..on(On::NodeAlarm, String::new()) },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_rule_round_trips() {
        for text in [
            "on = \"package-died\"\nof = \"jobs\"\nkinds = [\"a\"]\nto = \"ops\"\n",
            "on = \"queue-depth\"\nof = \"jobs\"\nabove = 10000\nwebhook = \"http://host\"\n",
            "on = \"queue-age\"\nof = \"jobs\"\nabove = \"5m\"\nto = \"ops\"\n",
            "on = \"worker-lost\"\nto = \"ops\"\n",
            "on = \"submit-refused\"\nto = \"ops\"\n",
            "on = \"node-alarm\"\nalarms = [\"DISK_FULL\"]\nto = \"ops\"\n",
        ] {
            let rule: Rule = toml::from_str(text).unwrap();
            assert_eq!(toml::to_string(&Rule::from(Alert::try_from(rule).unwrap())).unwrap(), text);
        }
    }

    #[test]
    fn incompatible_keys_are_rejected() {
        for (text, expected) in [
            ("to = \"ops\"", "`on`"),
            ("webhook_secret = \"a\"\nwebhook_secret_file = \"b\"", "not both"),
            ("webhook_headers.a = \"1\"\nwebhook_header_files.A = \"b\"", "more than once"),
            ("on = \"queue-depth\"\nabove = 1", "`of`"),
            ("on = \"queue-depth\"\nof = \"jobs\"\nabove = \"5m\"", "number"),
            ("on = \"queue-age\"\nof = \"jobs\"\nabove = 5", "duration"),
            ("on = \"worker-lost\"\nabove = 5", "`above`"),
            ("on = \"worker-lost\"\nkinds = [\"a\"]", "package-died"),
            ("on = \"package-died\"\nalarms = [\"A\"]", "node-alarm"),
            ("on = \"node-alarm\"\nof = \"jobs\"", "`of`"),
        ] {
            let problem = Alert::try_from(toml::from_str::<Rule>(text).unwrap()).unwrap_err();
            assert!(problem.contains(expected), "{text}: {problem}");
        }
    }
}
