//! Topology files, which declare queues, routes, alerts, schedules and quotas in TOML. `wharf apply` and `wharf serve
//! --bootstrap` read them, and `wharf export` writes them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use wharf_base::input::{self, TextFile, de};
use wharf_client::{
    Alert as ClientAlert, BackoffSettings, DeclaredQueue, History, LimitsByGroup, Names, Pattern, QueueSettings,
    Route as ClientRoute, Topology,
};

use crate::exit::{self, Exit, Failure};
use crate::input::args;
use crate::input::flow;
use crate::input::limit::in_file;
use crate::input::quota::{self, Limits};
use crate::input::rule::{Rule, SecretFiles};
use crate::input::schedule::Declared;
use crate::output::fields;
use crate::units::group::OwnLimits;
use crate::units::{Rate, Span};

/// A parsed topology file.
#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Manifest {
    /// Every name must start with this prefix, and only such names are pruned.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub prefix: String,
    #[serde(default, rename = "queue", skip_serializing_if = "BTreeMap::is_empty")]
    pub queues: BTreeMap<String, Queue>,
    #[serde(default, rename = "route", skip_serializing_if = "BTreeMap::is_empty")]
    pub routes: BTreeMap<String, Route>,
    #[serde(default, rename = "alert", skip_serializing_if = "BTreeMap::is_empty")]
    pub alerts: BTreeMap<String, Alert>,
    #[serde(default, rename = "schedule", skip_serializing_if = "BTreeMap::is_empty")]
    pub schedules: BTreeMap<String, Declared>,
    #[serde(default, rename = "quota", skip_serializing_if = "BTreeMap::is_empty")]
    pub quotas: BTreeMap<String, Limits>,
    /// The same file can list workers, which `wharf work --manifest` reads.
    #[serde(default, rename = "worker", skip_serializing)]
    pub _workers: IgnoredAny,
    /// The source text, for line numbers in errors.
    #[serde(skip)]
    pub file: Option<TextFile>,
}

/// The settings of a queue. Omitted settings have their defaults.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct Queue {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lease: Option<Span>,
    #[serde(deserialize_with = "in_file::absent", skip_serializing_if = "Option::is_none")]
    pub max_run: Option<Span>,
    #[serde(deserialize_with = "in_file::attempts", skip_serializing_if = "Option::is_none")]
    pub max_attempts: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backoff_initial: Option<Span>,
    #[serde(deserialize_with = "in_file::longest", skip_serializing_if = "Option::is_none")]
    pub backoff_max: Option<Span>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backoff_multiplier: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dead_letter_queue: Option<String>,
    #[serde(deserialize_with = "in_file::absent", skip_serializing_if = "Option::is_none")]
    pub max_packages: Option<u64>,
    #[serde(deserialize_with = "in_file::absent", skip_serializing_if = "Option::is_none")]
    pub max_bytes: Option<Size>,
    #[serde(deserialize_with = "in_file::payload_size", skip_serializing_if = "Option::is_none")]
    pub max_payload: Option<Size>,
    #[serde(deserialize_with = "in_file::payload_size", skip_serializing_if = "Option::is_none")]
    pub max_result: Option<Size>,
    #[serde(deserialize_with = "in_file::zero", skip_serializing_if = "Option::is_none")]
    pub max_in_flight: Option<u32>,
    #[serde(deserialize_with = "in_file::longest", skip_serializing_if = "Option::is_none")]
    pub keep_finished: Option<Span>,
    #[serde(deserialize_with = "in_file::highest", serialize_with = "in_file::highest_as_none")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keep_finished_count: Option<u64>,
    #[serde(deserialize_with = "in_file::highest", skip_serializing_if = "Option::is_none")]
    pub keep_finished_bytes: Option<Size>,
    #[serde(deserialize_with = "in_file::absent", skip_serializing_if = "Option::is_none")]
    pub keep_dead: Option<Span>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub park_backlog: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub history_details: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dedup_window: Option<Span>,
    #[serde(deserialize_with = "de::some_any_case", skip_serializing_if = "Option::is_none")]
    pub history: Option<HistoryMode>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub default_priority: Option<u32>,
    #[serde(deserialize_with = "in_file::absent", skip_serializing_if = "Option::is_none")]
    pub expire_after_idle: Option<Span>,
    /// An inline JSON Schema.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub payload_schema: Option<String>,
    /// A file with the JSON Schema, relative to the topology file.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub payload_schema_file: Option<PathBuf>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub allowed_kinds: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub allowed_content_types: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub required_labels: Option<Vec<String>>,
    #[serde(deserialize_with = "in_file::zero", skip_serializing_if = "Option::is_none")]
    pub group_concurrency: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dead_blocks_group: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rate_limit: Option<Rate>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rate_burst: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group_rate_limit: Option<Rate>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group_rate_burst: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kind_concurrency: Option<BTreeMap<String, u32>>,
    /// If omitted, the groups keep their limits.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub groups: Option<BTreeMap<String, OwnLimits>>,
}

/// A route, which copies packages with matching subjects to a queue.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Route {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub exact: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub glob: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub regex: Option<String>,
    pub queue: String,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub kinds: Vec<String>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub priority: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl: Option<Span>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub alternate: bool,
    /// Only an administrator can change it, so it is kept if omitted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub required: Option<bool>,
}

/// An alert, with the files that hold its webhook's secrets.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(try_from = "Rule", into = "Rule")]
pub struct Alert(ClientAlert, SecretFiles);

impl TryFrom<Rule> for Alert {
    type Error = <ClientAlert as TryFrom<Rule>>::Error;

    fn try_from(rule: Rule) -> Result<Self, Self::Error> {
        let files = SecretFiles::of(&rule);
        Ok(Self(rule.try_into()?, files))
    }
}

impl From<Alert> for Rule {
    fn from(Alert(alert, _): Alert) -> Self {
        alert.into()
    }
}

impl From<ClientAlert> for Alert {
    fn from(alert: ClientAlert) -> Self {
        Self(alert, SecretFiles::default())
    }
}

/// Bytes, as a number or as `64KiB`.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Size(pub u64);

impl<'de> Deserialize<'de> for Size {
    fn deserialize<D: serde::Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        de::size(from).map(|size| Self(size.as_u64()))
    }
}

/// Which finished packages the history records.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum HistoryMode {
    None,
    Failures,
    All,
}

impl Manifest {
    /// Reads and validates a topology file. Errors include the line number.
    pub fn read(path: &Path) -> anyhow::Result<Self> {
        let invalid = |error: input::Error| {
            Failure::new(if error.io.is_some() { Exit::Failed } else { Exit::BadConfig }, error.to_string())
        };
        let file = TextFile::read_or_stdin(path).map_err(invalid)?;
        let mut manifest: Self = file.toml().map_err(invalid)?;
        for (name, route) in &manifest.routes {
            if [&route.exact, &route.glob, &route.regex].into_iter().flatten().count() != 1 {
                let message = format!("route `{name}` needs exactly one of `exact`, `glob` and `regex`");
                return Err(invalid(file.error_in(&["route", name], message)).into());
            }
        }
        for (pattern, limits) in &manifest.quotas {
            wharf_base::types::permission::check_pattern(pattern).and(limits.check()).map_err(|problem| {
                invalid(file.error_in(&["quota", pattern], format!("quota `{pattern}`: {problem}")))
            })?;
        }
        for (name, schedule) in &manifest.schedules {
            schedule.check().map_err(|problem| {
                invalid(file.error_in(&["schedule", name], format!("schedule `{name}`: {problem}")))
            })?;
        }
        for (name, Alert(alert, files)) in &mut manifest.alerts {
            files.read(path.parent().unwrap_or(Path::new("")), alert).map_err(|error| input::Error {
                io: error.io,
                ..file.error_in(&["alert", name], format_args!("alert `{name}`: {error}"))
            })?;
            if alert.queue.is_empty() && alert.webhook.is_empty() {
                let error = file.error_in(&["alert", name], format_args!("alert `{name}` needs `to` or `webhook`"));
                return Err(error.into());
            }
        }
        for (name, queue) in &mut manifest.queues {
            let Some(schema) = queue.payload_schema_file.take() else { continue };
            let at_key =
                |message| file.error_in(&["queue", name, "payload_schema_file"], format!("queue `{name}`: {message}"));
            if queue.payload_schema.is_some() {
                return Err(invalid(at_key("set `payload_schema` or `payload_schema_file`, not both".into())).into());
            }
            let schema = TextFile::read(&path.parent().map_or(schema.clone(), |dir| dir.join(&schema)))
                .and_then(|schema| args::schema(&schema, "delete `payload_schema_file` to remove the schema"));
            queue.payload_schema =
                Some(schema.map_err(|error| input::Error { io: error.io, ..at_key(error.to_string()) })?);
        }
        Ok(Self { file: Some(file), ..manifest })
    }

    /// The cluster's error, with each invalid field named by its line and key in the file.
    pub fn locate(&self, error: &wharf_client::Error) -> Failure {
        let name = |field: &str| self.place(field).unwrap_or_else(|| field.to_owned());
        Failure::new(exit::of_client(error), fields::describe(error, name))
    }

    /// The place of a field such as `topology.routes[0].glob`. The lists are in the order of [`Manifest::topology`].
    fn place(&self, field: &str) -> Option<String> {
        let (list, rest) = field.trim_start_matches("topology.").split_once('[')?;
        let index = rest.split_once(']')?.0.parse().ok()?;
        let (table, name) = match list {
            "queues" => ("queue", self.queues.keys().nth(index)?),
            "routes" => ("route", self.routes.keys().nth(index)?),
            "alerts" => ("alert", self.alerts.keys().nth(index)?),
            "schedules" => ("schedule", self.schedules.keys().nth(index)?),
            _ => return None,
        };
        let key = fields::key(field);
        let message = format!("{table} {}: {key}", input::quote(name));
        Some(self.file.as_ref()?.error_in(&[table, name, &key], message).to_string())
    }

    /// Whether the file has no prefix, queue, route, alert or schedule.
    pub fn is_empty(&self) -> bool {
        self.prefix.is_empty()
            && self.queues.is_empty()
            && self.routes.is_empty()
            && self.alerts.is_empty()
            && self.schedules.is_empty()
    }

    /// The declared quotas that differ from the cluster's: the pattern, and the limits before and after.
    pub async fn changed_quotas(
        &self,
        client: &wharf_client::Client,
    ) -> Result<Vec<(&str, Option<Limits>, Limits)>, wharf_client::Error> {
        let current = if self.quotas.is_empty() { Vec::new() } else { quota::list(client).await? };
        let before = |pattern: &str| current.iter().find(|(quota, _)| quota.pattern == pattern).map(Limits::of);
        let all = self.quotas.iter().map(|(pattern, declared)| {
            let after = declared.replacing(&before(pattern).unwrap_or_default());
            (pattern.as_str(), before(pattern).map(|before| before.like(&after)), after)
        });
        Ok(all.filter(|(_, before, after)| *before != Some(*after)).collect())
    }

    /// The declared routes whose `required` differs from the cluster's, with its declared value.
    pub async fn changed_requirements(
        &self,
        client: &wharf_client::Client,
    ) -> Result<Vec<(&str, bool)>, wharf_client::Error> {
        let mut declared: Vec<_> =
            self.routes.iter().filter_map(|(name, route)| Some((name.as_str(), route.required?))).collect();
        if !declared.is_empty() {
            let policies = client.list_route_policies("").await?;
            declared.retain(|(name, required)| {
                *required != policies.iter().any(|policy| policy.required && policy.name == *name)
            });
        }
        Ok(declared)
    }

    /// Converts it to the API's message.
    pub fn topology(&self) -> Topology {
        let queues = self
            .queues
            .iter()
            .map(|(name, queue)| DeclaredQueue { name: name.clone(), settings: Some(queue.clone().into()) });
        let routes = self.routes.iter().map(|(name, route)| ClientRoute { name: name.clone(), ..route.clone().into() });
        let alerts =
            self.alerts.iter().map(|(name, Alert(alert, _))| ClientAlert { name: name.clone(), ..alert.clone() });
        let schedules = self.schedules.iter().map(|(name, schedule)| schedule.clone().named(name)).collect();
        Topology { queues: queues.collect(), routes: routes.collect(), alerts: alerts.collect(), schedules }
    }
}

impl From<Queue> for QueueSettings {
    fn from(queue: Queue) -> Self {
        let span = |span: Option<Span>| span.map(Into::into);
        let size = |size: Option<Size>| size.map(|Size(bytes)| bytes);
        let names = |names: Option<Vec<String>>| names.map(|names| Names { names });
        let (initial, max, multiplier) = (queue.backoff_initial, queue.backoff_max, queue.backoff_multiplier);
        let has_backoff = initial.is_some() || max.is_some() || multiplier.is_some();
        let history = match queue.history {
            None => History::Unspecified,
            Some(HistoryMode::None) => History::None,
            Some(HistoryMode::Failures) => History::Failures,
            Some(HistoryMode::All) => History::All,
        };
        Self {
            lease: span(queue.lease),
            max_run: span(queue.max_run),
            max_attempts: queue.max_attempts,
            backoff: has_backoff.then(|| BackoffSettings { initial: span(initial), max: span(max), multiplier }),
            dead_letter_queue: queue.dead_letter_queue.unwrap_or_default(),
            max_packages: queue.max_packages,
            max_bytes: size(queue.max_bytes),
            max_payload: size(queue.max_payload),
            max_result: size(queue.max_result),
            max_in_flight: queue.max_in_flight,
            keep_finished: span(queue.keep_finished),
            keep_finished_count: queue.keep_finished_count,
            keep_finished_bytes: size(queue.keep_finished_bytes),
            keep_dead: span(queue.keep_dead),
            park_backlog: queue.park_backlog,
            history_details: queue.history_details,
            dedup_window: span(queue.dedup_window),
            history: history.into(),
            default_priority: queue.default_priority,
            expire_after_idle: span(queue.expire_after_idle),
            payload_schema: queue.payload_schema,
            allowed_kinds: names(queue.allowed_kinds),
            allowed_content_types: names(queue.allowed_content_types),
            required_labels: names(queue.required_labels),
            group_concurrency: queue.group_concurrency,
            dead_blocks_group: queue.dead_blocks_group,
            rate_limit: Rate::limit(queue.rate_limit, queue.rate_burst),
            group_rate_limit: Rate::limit(queue.group_rate_limit, queue.group_rate_burst),
            kind_concurrency: queue.kind_concurrency.map(|limits| flow::kind_limits(None, limits)),
            groups: queue.groups.map(|groups| LimitsByGroup {
                limits: groups.into_iter().map(|(key, limits)| (key, limits.into())).collect(),
            }),
        }
    }
}

impl From<QueueSettings> for Queue {
    fn from(settings: QueueSettings) -> Self {
        let history = match settings.history() {
            History::Unspecified => None,
            History::None => Some(HistoryMode::None),
            History::Failures => Some(HistoryMode::Failures),
            History::All => Some(HistoryMode::All),
        };
        let span = |duration: Option<prost_types::Duration>| duration.map(Span::from);
        let size = |bytes: Option<u64>| bytes.map(Size);
        let list = |names: Option<Names>| names.map(|names| names.names);
        let backoff = settings.backoff.unwrap_or_default();
        let (rate_limit, rate_burst) = Rate::of(settings.rate_limit);
        let (group_rate_limit, group_rate_burst) = Rate::of(settings.group_rate_limit);
        Self {
            group_concurrency: settings.group_concurrency,
            dead_blocks_group: settings.dead_blocks_group,
            rate_limit,
            rate_burst,
            group_rate_limit,
            group_rate_burst,
            kind_concurrency: settings.kind_concurrency.map(|kinds| kinds.limits),
            groups: settings.groups.map(OwnLimits::by_key),
            lease: span(settings.lease),
            max_run: span(settings.max_run),
            max_attempts: settings.max_attempts,
            backoff_initial: span(backoff.initial),
            backoff_max: span(backoff.max),
            backoff_multiplier: backoff.multiplier,
            dead_letter_queue: Some(settings.dead_letter_queue).filter(|name| !name.is_empty()),
            max_packages: settings.max_packages,
            max_bytes: size(settings.max_bytes),
            max_payload: size(settings.max_payload),
            max_result: size(settings.max_result),
            max_in_flight: settings.max_in_flight,
            keep_finished: span(settings.keep_finished),
            keep_finished_count: settings.keep_finished_count,
            keep_finished_bytes: size(settings.keep_finished_bytes),
            keep_dead: span(settings.keep_dead),
            park_backlog: settings.park_backlog,
            history_details: settings.history_details,
            dedup_window: span(settings.dedup_window),
            history,
            default_priority: settings.default_priority,
            expire_after_idle: span(settings.expire_after_idle),
            payload_schema: settings.payload_schema,
            payload_schema_file: None,
            allowed_kinds: list(settings.allowed_kinds),
            allowed_content_types: list(settings.allowed_content_types),
            required_labels: list(settings.required_labels),
        }
    }
}

impl From<Route> for ClientRoute {
    fn from(route: Route) -> Self {
        let Route { exact, glob, regex, queue, kinds, labels, priority, ttl, alternate, required: _ } = route;
        let pattern = exact.map(Pattern::Exact).or(glob.map(Pattern::Glob)).or(regex.map(Pattern::Regex));
        Self { pattern, queue, kinds, labels, priority, ttl: ttl.map(Into::into), alternate, ..Self::default() }
    }
}

impl From<ClientRoute> for Route {
    fn from(route: ClientRoute) -> Self {
        let (mut exact, mut glob, mut regex) = (None, None, None);
        match route.pattern {
            Some(Pattern::Exact(text)) => exact = Some(text),
            Some(Pattern::Glob(text)) => glob = Some(text),
            Some(Pattern::Regex(text)) => regex = Some(text),
            None => {}
        }
        let ClientRoute { queue, kinds, labels, priority, ttl, alternate, .. } = route;
        Self { exact, glob, regex, queue, kinds, labels, priority, ttl: ttl.map(Into::into), alternate, required: None }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use wharf_client::alert::{QueueAge, When};

    use super::*;
    use crate::units;

    const EXCHANGE: &str = r#"
[queue]
cache = {}
fetch = { lease = "30s", max_attempts = 3, dead_letter_queue = "dead", max_payload = "64KiB", history = "all" }
dead = { max_bytes = 1048576 }

[route.news]
glob = "news.>"
queue = "cache"
kinds = ["article"]
labels = { zone = "eu" }
ttl = "1h 30m"

[alert.late]
on = "queue-age"
of = "fetch"
above = "5m"
to = "dead"

[[worker]]
name = "fetcher"
queue = "fetch"
exec = "cat"
"#;

    #[test]
    fn a_topology_round_trips() {
        let manifest: Manifest = toml::from_str(EXCHANGE).unwrap();
        let topology = manifest.topology();
        let names: Vec<_> = topology.queues.iter().map(|queue| queue.name.as_str()).collect();
        assert_eq!(names, ["cache", "dead", "fetch"]);
        let fetch = topology.queues[2].settings.clone().unwrap();
        assert_eq!(fetch.lease, Some(units::proto_duration(Duration::from_secs(30))));
        assert_eq!((fetch.max_payload, fetch.history()), (Some(65536), History::All));
        assert_eq!(topology.routes[0].pattern, Some(Pattern::Glob("news.>".into())));
        let late = When::QueueAge(QueueAge {
            queue: "fetch".into(),
            above: Some(units::proto_duration(Duration::from_secs(300))),
        });
        assert_eq!((&topology.alerts[0].name[..], &topology.alerts[0].when), ("late", &Some(late)));
        let again: Manifest = toml::from_str(&toml::to_string(&manifest).unwrap()).unwrap();
        assert_eq!(again.topology(), topology);
        // Converting from the API's types and back loses nothing.
        assert_eq!(QueueSettings::from(Queue::from(fetch.clone())), fetch);
        assert_eq!(ClientRoute::from(Route::from(topology.routes[0].clone())).ttl, topology.routes[0].ttl);
    }

    #[test]
    fn a_file_without_declarations_is_empty() {
        let is_empty = |text: &str| toml::from_str::<Manifest>(text).unwrap().is_empty();
        assert!(is_empty("") && is_empty("# later\n"));
        assert!(!is_empty("prefix = \"team-a/\"") && !is_empty("[queue.a]"));
    }

    #[test]
    fn a_route_has_one_pattern() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for (patterns, is_one) in [("glob = \"a.>\"", true), ("exact = \"a\"\nglob = \"a.>\"", false), ("", false)] {
            std::fs::write(file.path(), format!("[route.news]\nqueue = \"q\"\n{patterns}\n")).unwrap();
            let error = Manifest::read(file.path()).err().map(|error| error.to_string());
            assert_eq!(error.is_none(), is_one, "{patterns}: {error:?}");
            assert!(
                error.is_none_or(|error| error.contains("line 1: route `news` needs exactly one of")),
                "{patterns}"
            );
        }
    }

    #[test]
    fn errors_name_the_line_or_the_key() {
        for (text, expected) in [
            ("[queue.a]\nlaese = \"5s\"", "line 2"),
            ("[queue.a]\nlease = \"5\"", "the unit is missing"),
            ("[queue.a]\nmax_bytes = \"many\"", "many"),
            ("[route.a]\nglob = \"x\"", "queue"),
            ("[topic.a]", "topic"),
            ("[alert.a]\non = \"queue-depth\"", "`of`"),
            ("[alert.a]\non = \"queue-deep\"", "unknown variant"),
            ("[alert.a]\nabove = \"deep\"", "number of packages"),
        ] {
            let problem = toml::from_str::<Manifest>(text).unwrap_err().to_string();
            assert!(problem.contains(expected), "{text}: {problem}");
        }
    }

    #[test]
    fn none_means_what_it_does_as_a_flag() {
        let queue = |text: &str| toml::from_str::<Queue>(text).unwrap();
        for (key, same_as) in [
            ("max_run", None),
            ("max_packages", None),
            ("max_bytes", None),
            ("expire_after_idle", None),
            ("keep_dead", None),
            ("max_attempts", Some("1000000")),
            ("backoff_max", Some("'3650d'")),
            ("keep_finished", Some("'3650d'")),
            ("max_payload", Some("'8MiB'")),
            ("max_result", Some("'8MiB'")),
            ("max_in_flight", Some("0")),
            ("group_concurrency", Some("0")),
            ("keep_finished_count", Some("\"none\"")),
            ("keep_finished_bytes", Some(&wharf_base::types::limits::HIGHEST.to_string())),
        ] {
            let expected = same_as.map_or_else(Queue::default, |value| queue(&format!("{key} = {value}")));
            assert_eq!(queue(&format!("{key} = 'None'")), expected, "{key}");
        }
    }
}
