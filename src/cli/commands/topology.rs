//! `wharf apply` makes a cluster match a topology file, and `wharf export` prints a cluster's topology as such a file.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use clap::Args;
use serde::Serialize;
use serde_json::{Map, Value};
use wharf_base::input;
use wharf_base::types::permission::{self, Permissions, matches_queue};
use wharf_base::types::{QueueName, Webhook};
use wharf_client::{ApplyOptions, Client, DeclaredQueue, Difference, DifferenceOf, QueueSettings, Topology};

use crate::exit::{Exit, Failure};
use crate::input::args::Output;
use crate::input::consent::Yes;
use crate::input::manifest::{self, Manifest};
use crate::input::quota::{self, Limits};
use crate::input::rule::Rule;
use crate::input::schedule::Declared;
use crate::output::{self, Format};
use crate::tools::dead_jobs;

/// Marks the schedules that workers maintain for their periodic tasks.
const TASK_LABEL: &str = "task.declaration";

/// Create or update the queues, routes, alerts and schedules in a topology file, atomically.
#[derive(Args, Debug)]
#[command(after_help = "\
Prints one line per change: + created, ~ changed, - deleted. Applying the same file again changes
nothing. Objects that are not in the file are kept unless you pass --prune. If the file sets
`prefix = \"team-a/\"`, all its names must start with that prefix, and only such names are pruned.
Quotas in the file are set first, one by one, and are never pruned.

Examples:
  wharf apply -f exchange.toml --dry-run
  wharf apply -f exchange.toml
  wharf export > exchange.toml

Example file:
  [queue]
  fetch = { lease = \"30s\", max_attempts = 3, dead_letter_queue = \"dead\" }
  dead = {}
  [route.news]
  glob = \"news.>\"
  queue = \"fetch\"
  [schedule]
  refresh = { cron = \"0 6 * * *\", tz = \"Europe/Berlin\", queue = \"fetch\", payload = \"all\" }
  [alert]
  late = { on = \"queue-age\", of = \"fetch\", above = \"5m\", to = \"dead\" }
  [alert.died]
  on = \"package-died\"
  webhook = \"https://ops.example/hook\"
  webhook_headers = { X-Team = \"shop\" }
  webhook_header_files = { Authorization = \"hook.auth\" }    # paths are relative to this file
  webhook_secret_file = \"hook.secret\"")]
pub struct Apply {
    /// Topology file, or - for standard input.
    #[arg(short = 'f', long = "file", value_name = "FILE")]
    file: PathBuf,
    /// Show the changes without applying them.
    #[arg(long)]
    dry_run: bool,
    /// Delete routes, alerts, schedules and queues that are not in the file. The queues must be empty and have no workers.
    #[arg(long)]
    prune: bool,
    #[command(flatten)]
    consent: Yes,
    #[command(flatten)]
    output: Output,
}

/// Print all queues, routes, alerts and schedules as a topology file for `wharf apply`.
#[derive(Args, Debug)]
#[command(after_help = "\
Private queues are omitted, along with the routes and alerts that refer to them. So are the schedules
of periodic tasks, which their workers maintain. Webhook secrets and header values appear as
<redacted>, and so do URL paths while authentication is enabled. Applying the file to the same
cluster keeps the stored values; for another cluster, fill them in.

Examples:
  wharf export > exchange.toml
  wharf export team-a/ | wharf --addr other:7411 apply -f -")]
pub struct Export {
    /// Only names with this prefix.
    #[arg(default_value = "", hide_default_value = true)]
    prefix: String,
}

/// One change that `wharf apply` reports.
#[derive(Serialize)]
struct Row {
    action: Action,
    kind: &'static str,
    name: String,
    /// The old and new values of the fields that differ.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    fields: BTreeMap<String, Changed>,
}

#[derive(Clone, Copy, PartialEq, Serialize)]
#[serde(rename_all = "lowercase")]
enum Action {
    Create,
    Update,
    Delete,
}

#[derive(Serialize)]
struct Changed {
    before: Value,
    after: Value,
}

impl Apply {
    pub async fn run(self, client: &Client) -> anyhow::Result<Exit> {
        let manifest = Manifest::read(&self.file)?;
        if self.prune && !self.dry_run && manifest.is_empty() {
            // Most likely the program that generates the file has failed.
            let message =
                format!("{} declares nothing, so --prune would delete everything; check the file", self.file.display());
            return Err(Failure::new(Exit::Usage, message).into());
        }
        let prefix = manifest.prefix.clone();
        let options = ApplyOptions { prune: self.prune, prefix, dry_run: self.dry_run, only_first: false };
        for (pattern, limit) in manifest.quotas.iter().filter_map(|(pattern, limits)| Some((pattern, limits.queues?))) {
            let declared = manifest.queues.keys().filter(|name| matches_queue(pattern, name)).count();
            anyhow::ensure!(
                declared as u64 <= limit,
                "the file declares {declared} queues for quota `{pattern}`, which allows {limit}"
            );
        }
        let quotas = manifest.changed_quotas(client).await?;
        let apply = async |dry_run| match client
            .apply_topology(manifest.topology(), ApplyOptions { dry_run, ..options.clone() })
            .await
        {
            Err(error) if !error.violations().is_empty() => Err(manifest.locate(&error).into()),
            Err(error) if dry_run && !quotas.is_empty() && error.reason() == "QUOTA_EXCEEDED" => {
                if self.dry_run {
                    output::note("the other changes cannot be shown, because they exceed the current quotas");
                }
                Ok(Vec::new())
            }
            applied => anyhow::Ok(applied?),
        };
        if !self.dry_run && !self.consent.yes && manifest.queues.values().any(|queue| queue.keep_dead.is_some()) {
            for (queue, keep_dead) in apply(true).await?.iter().filter_map(changed_keep_dead) {
                dead_jobs::confirm_keep_dead(client, queue, keep_dead, self.consent).await?;
            }
        }
        // The new queues may need the new quotas, so those are set first, once the rest is known to be valid.
        if !quotas.is_empty() && !self.dry_run {
            apply(true).await?;
            for (pattern, _, limits) in &quotas {
                limits.set(client, pattern).await?;
            }
        }
        let of_quotas = quotas.iter().map(|(pattern, before, after)| {
            Row::new("quota", (*pattern).to_owned(), before.as_ref().map(fields), Some(fields(after)))
        });
        let differences = apply(self.dry_run).await.inspect_err(|_| {
            if !quotas.is_empty() && !self.dry_run {
                output::note("the file's quotas were set before this error");
            }
        })?;
        let mut rows: Vec<Row> = of_quotas.chain(differences.into_iter().filter_map(Row::of)).collect();
        for (name, required) in manifest.changed_requirements(client).await? {
            if !self.dry_run {
                client.set_route_required(name, required).await.inspect_err(|_| {
                    output::note(format_args!("the file was applied, except `required` of route {name}"));
                })?;
            }
            let [before, after] =
                [!required, required].map(|value| Some(fields(&BTreeMap::from([("required", value)]))));
            rows.push(Row::new("route", name.to_owned(), before, after));
        }
        for row in &rows {
            match self.output.output {
                Format::Table => output::line(row.line())?,
                Format::Json | Format::Jsonl => output::object(row)?,
            }
        }
        let count = |action| rows.iter().filter(|row| row.action == action).count();
        let (new, changed, gone) = (count(Action::Create), count(Action::Update), count(Action::Delete));
        let would = if self.dry_run { "dry run: " } else { "" };
        match rows.is_empty() {
            true => output::note("no changes"),
            false => output::note(format_args!("{would}{new} created, {changed} changed, {gone} deleted")),
        }
        Ok(Exit::Ok)
    }
}

/// The queue and its new `keep_dead`, if that is changed for an existing queue.
fn changed_keep_dead(difference: &Difference) -> Option<(&str, std::time::Duration)> {
    let Some(DifferenceOf::Queue(queue)) = &difference.of else { return None };
    let (before, after) = (queue.before.as_ref()?.keep_dead, queue.after.as_ref()?.keep_dead?);
    (before != Some(after)).then_some((&*queue.name, after.try_into().ok()?))
}

impl Row {
    fn of(difference: Difference) -> Option<Self> {
        let (kind, name, before, after) = match difference.of? {
            DifferenceOf::Queue(queue) => {
                let fields = |settings: Option<QueueSettings>| settings.map(|s| fields(&manifest::Queue::from(s)));
                ("queue", queue.name, fields(queue.before), fields(queue.after))
            }
            DifferenceOf::Route(route) => {
                let fields = |route: Option<_>| route.map(|route| fields(&manifest::Route::from(route)));
                ("route", route.name, fields(route.before), fields(route.after))
            }
            DifferenceOf::Alert(alert) => {
                let fields = |alert: Option<_>| alert.map(|alert| fields(&Rule::from(alert)));
                ("alert", alert.name, fields(alert.before), fields(alert.after))
            }
            DifferenceOf::Schedule(schedule) => {
                let fields = |schedule: Option<_>| schedule.map(|schedule| fields(&Declared::from(schedule)));
                ("schedule", schedule.name, fields(schedule.before), fields(schedule.after))
            }
        };
        Some(Self::new(kind, name, before, after))
    }

    fn new(
        kind: &'static str,
        name: String,
        before: Option<Map<String, Value>>,
        after: Option<Map<String, Value>>,
    ) -> Self {
        let action = match (&before, &after) {
            (None, _) => Action::Create,
            (_, None) => Action::Delete,
            _ => Action::Update,
        };
        let changed = match (before, after) {
            (Some(before), Some(after)) => changed(before, after),
            _ => BTreeMap::new(),
        };
        Self { action, kind, name, fields: changed }
    }

    fn line(&self) -> String {
        let sign = match self.action {
            Action::Create => '+',
            Action::Update => '~',
            Action::Delete => '-',
        };
        const DURATIONS: [&str; 10] = [
            "lease",
            "max_run",
            "backoff_initial",
            "backoff_max",
            "keep_finished",
            "keep_dead",
            "dedup_window",
            "expire_after_idle",
            "ttl",
            "above",
        ];
        const SIZES: [&str; 6] = ["bytes", "ceiling", "max_bytes", "max_payload", "max_result", "keep_finished_bytes"];
        let shown = |field: &str, value: &Value| match (value, value.as_u64()) {
            (Value::Null, _) if field == "ceiling" => "default".to_owned(),
            (Value::Null, _) => "none".to_owned(),
            (_, Some(bytes)) if SIZES.contains(&field) => output::size_text(bytes),
            (Value::String(text), _) if DURATIONS.contains(&field) => {
                input::duration(text).map_or_else(|_| text.clone(), output::duration_text)
            }
            (Value::String(url), _) if field == "webhook" => Webhook::redact(url),
            (Value::String(text), _) => text.clone(),
            (other, _) => other.to_string(),
        };
        let one = |(field, changed): (&String, &Changed)| {
            format!("{field} {} -> {}", shown(field, &changed.before), shown(field, &changed.after))
        };
        let fields: Vec<String> = self.fields.iter().map(one).collect();
        let colon = if fields.is_empty() { "" } else { ": " };
        format!("{sign} {} {}{colon}{}", self.kind, self.name, fields.join(", "))
    }
}

fn fields(entry: &impl Serialize) -> Map<String, Value> {
    match serde_json::to_value(entry) {
        Ok(Value::Object(fields)) => fields,
        _ => Map::new(),
    }
}

fn changed(mut before: Map<String, Value>, after: Map<String, Value>) -> BTreeMap<String, Changed> {
    let mut all = BTreeMap::new();
    for (field, after) in after {
        let before = before.remove(&field).unwrap_or_default();
        if before != after {
            all.insert(field, Changed { before, after });
        }
    }
    all.extend(before.into_iter().map(|(field, before)| (field, Changed { before, after: Value::Null })));
    all
}

impl Export {
    pub async fn run(self, client: &Client) -> anyhow::Result<Exit> {
        let mut manifest = Manifest { prefix: self.prefix.clone(), ..Manifest::default() };
        let defaults = default_settings(client).await?;
        // `apply --prune` keeps private queues even though they are not declared.
        let mut private = BTreeSet::new();
        for queue in client.list_queues("").await? {
            let (name, settings) = (QueueName::parse(&queue.name)?, queue.settings.unwrap_or_default());
            if name.is_private() && settings.expire_after_idle.is_some() {
                private.insert(queue.name);
            } else if queue.name.starts_with(&self.prefix) && !name.is_own() {
                manifest.queues.insert(queue.name, without_defaults(settings.into(), &defaults)?);
            }
        }
        // Lists also have other teams' objects that send to the caller's queues.
        let permissions = Permissions::stored(&client.auth_status().await?.allow);
        let is_own = |name: &str| permissions.allows(permission::Action::Read, name);
        if permissions.allows_some(permission::Action::Admin) {
            let quotas =
                quota::list(client).await?.into_iter().filter(|(quota, _)| quota.pattern.starts_with(&self.prefix));
            manifest.quotas = quotas.map(|quota| (quota.0.pattern.clone(), Limits::of(&quota))).collect();
        }
        for route in client.list_routes(&self.prefix).await? {
            if !private.contains(&route.queue) && is_own(&route.name) {
                manifest.routes.insert(route.name.clone(), route.into());
            }
        }
        if permissions.allows_some(permission::Action::Admin) {
            for policy in client.list_route_policies(&self.prefix).await? {
                manifest.routes.entry(policy.name).and_modify(|route| route.required = policy.required.then_some(true));
            }
        }
        for alert in client.list_alerts(&self.prefix).await? {
            let rule = Rule::from(alert.clone());
            if ![rule.of, rule.to].iter().flatten().any(|queue| private.contains(queue)) && is_own(&alert.name) {
                manifest.alerts.insert(alert.name.clone(), alert.into());
            }
        }
        for schedule in client.list_schedules(&self.prefix).await? {
            // Applying the file after a deploy would bring back the periodic tasks of the previous release.
            let is_task = schedule.package.as_ref().is_some_and(|package| package.labels.contains_key(TASK_LABEL));
            if is_task || !is_own(&schedule.name) {
                continue;
            }
            if schedule.redacted {
                let message =
                    format!("exporting schedule {} needs the permission `read-payload` on its queue", schedule.name);
                return Err(Failure::new(Exit::Denied, message).into());
            }
            manifest.schedules.insert(schedule.name.clone(), schedule.into());
        }
        // Schedules have payloads.
        if !manifest.schedules.is_empty() {
            output::make_private()?;
        }
        output::raw(format!("{}\n", toml::to_string(&manifest)?.trim_end()).as_bytes())?;
        Ok(Exit::Ok)
    }
}

/// The cluster's default queue settings, from a dry run that creates a queue without any.
async fn default_settings(client: &Client) -> anyhow::Result<manifest::Queue> {
    let queue = DeclaredQueue { name: QueueName::private(&client.mint_id()), settings: None };
    let topology = Topology { queues: vec![queue], ..Topology::default() };
    let options = ApplyOptions { dry_run: true, ..ApplyOptions::default() };
    let differences = match client.apply_topology(topology, options).await {
        // A caller that may only read exports every setting.
        Err(error) if error.code() == tonic::Code::PermissionDenied => Vec::new(),
        differences => differences?,
    };
    let settings = differences.into_iter().find_map(|difference| match difference.of {
        Some(DifferenceOf::Queue(queue)) => queue.after,
        _ => None,
    });
    Ok(settings.unwrap_or_default().into())
}

/// Removes the settings that have their default values, except those whose default depends on when a queue was created.
fn without_defaults(queue: manifest::Queue, defaults: &manifest::Queue) -> anyhow::Result<manifest::Queue> {
    let defaults = fields(&manifest::Queue { max_attempts: None, keep_finished_count: None, ..defaults.clone() });
    let kept = fields(&queue).into_iter().filter(|(field, value)| defaults.get(field) != Some(value)).collect();
    Ok(serde_json::from_value(Value::Object(kept))?)
}
