//! `wharf route` and `wharf publish`: manage routes, and publish packages through them.

use std::time::Duration;

use clap::{ArgGroup, Args, Subcommand};
use serde::Serialize;
use wharf_client::{self as client, Client, Pattern, ReferenceType};

use crate::exit::{self, Exit, Failure};
use crate::input::args::{self, Output};
use crate::input::content::{self, Content, Payload};
use crate::input::pattern::PatternArgs;
use crate::input::resource;
use crate::output::{self, Period, Row};
use crate::tools::owners::note_orphans;
use crate::tools::submits;
use crate::units;

/// Manage routes, which copy published packages into queues by subject.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  wharf route create orders --glob 'orders.>' --queue orders
  wharf route create audit --regex '\\.(created|deleted)$' --queue audit --ttl 30d
  wharf route create urgent --exact alarms.fire --queue calls --priority 9
  wharf route create rest --glob '>' --alternate --queue unrouted
  wharf publish orders.eu.created --payload '{}' --dry-run      show the matching queues")]
pub struct RouteCommand {
    #[command(subcommand)]
    command: Commands,
}

#[derive(Subcommand, Debug)]
enum Commands {
    Create(Create),
    Require(Require),
    /// List routes.
    List(resource::List),
    /// Show a route.
    Show(resource::Show),
    /// Delete a route. Packages that it already delivered stay in their queue.
    Delete(resource::Delete),
}

/// Create a route. Succeeds if it already exists with the same definition.
#[derive(Args, Debug)]
struct Create {
    /// Route name.
    #[arg(value_parser = args::queue)]
    name: String,
    #[command(flatten)]
    pattern: PatternArgs,
    /// Destination queue, which must exist.
    #[arg(long, value_name = "QUEUE", value_parser = args::queue)]
    queue: String,
    /// Only packages of this kind. Can be repeated.
    #[arg(long = "kind", value_name = "KIND")]
    kinds: Vec<String>,
    /// Only packages with this label. Can be repeated.
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = args::label)]
    labels: Vec<(String, String)>,
    /// Override the package's priority in the destination queue.
    #[arg(long, value_name = "0-9", value_parser = args::priority)]
    priority: Option<u32>,
    /// Override the package's time to live in the destination queue.
    #[arg(long, value_name = "DURATION", value_parser = args::duration)]
    ttl: Option<Duration>,
    /// Match only packages that no ordinary route matches.
    #[arg(long)]
    alternate: bool,
    #[command(flatten)]
    output: Output,
}

/// Let a route's queue refuse another team's publish, instead of missing its copy. Requires the permission `admin`.
#[derive(Args, Debug)]
struct Require {
    /// Route name.
    #[arg(value_parser = args::queue)]
    name: String,
    /// Make the route optional again.
    #[arg(long)]
    off: bool,
}

/// Publish a package under a subject, to all matching queues and listeners.
#[derive(Args, Debug)]
#[command(after_help = "\
The package goes atomically to the queue of every matching route and to every --to queue, and also to
listeners (`wharf subscribe`). Prints one line per queue. Exits with 4 if nothing matches.

Examples:
  wharf publish orders.eu.created '{\"id\": 7}' --kind order
  wharf publish orders.eu.created --file order.json --to audit --to billing
  wharf publish fetch.eu --payload URL --reply-to answers --forward-to data.eu
  wharf publish orders.eu.created --payload '{}' --dry-run")]
#[command(override_usage = "wharf publish [OPTIONS] <SUBJECT> <PAYLOAD|--payload <TEXT>|--file <FILE>>")]
#[command(group = ArgGroup::new("source").args(["argument", "payload", "file"]).required(true))]
pub struct Publish {
    /// Dot-separated words, such as orders.eu.created.
    subject: String,
    #[command(flatten)]
    payload: Payload,
    /// Package id, the same in every queue [default: a new UUID]
    #[arg(long, value_parser = args::id)]
    id: Option<String>,
    #[command(flatten)]
    content: Content,
    /// Also send the package to this queue. Can be repeated.
    #[arg(long = "to", value_name = "QUEUE", value_parser = args::queue)]
    queues: Vec<String>,
    /// Succeed even if no queue or listener matches.
    #[arg(long, conflicts_with = "dry_run")]
    unrouted_ok: bool,
    /// Show the destination queues without publishing.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    output: Output,
}

#[derive(Serialize)]
struct Route {
    name: String,
    #[serde(flatten)]
    pattern: PatternRow,
    queue: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    kinds: Vec<String>,
    #[serde(skip_serializing_if = "std::collections::BTreeMap::is_empty")]
    labels: std::collections::BTreeMap<String, String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    priority: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ttl: Option<Period>,
    alternate: bool,
    revision: u64,
    /// Absent if the caller or the cluster cannot read policies.
    #[serde(flatten)]
    policy: Option<Policy>,
}

#[derive(Clone, Copy, Default, Serialize)]
struct Policy {
    required: bool,
    missed: u64,
}

#[derive(Serialize)]
#[serde(rename_all = "lowercase")]
enum PatternRow {
    Exact(String),
    Glob(String),
    Regex(String),
}

impl From<client::Route> for Route {
    fn from(route: client::Route) -> Self {
        Self {
            name: route.name,
            pattern: match route.pattern {
                Some(Pattern::Glob(text)) => PatternRow::Glob(text),
                Some(Pattern::Regex(text)) => PatternRow::Regex(text),
                Some(Pattern::Exact(text)) => PatternRow::Exact(text),
                None => PatternRow::Exact(String::new()),
            },
            queue: route.queue,
            kinds: route.kinds,
            labels: route.labels,
            priority: route.priority,
            ttl: route.ttl.map(Period::of),
            alternate: route.alternate,
            revision: route.revision,
            policy: None,
        }
    }
}

impl Row for Route {
    const HEAD: &'static [&'static str] = &["NAME", "PATTERN", "QUEUE", "FILTER", "OVERRIDES", "REQUIRED", "MISSED"];

    fn cells(&self) -> Vec<String> {
        let pattern = match &self.pattern {
            PatternRow::Exact(text) => text.clone(),
            PatternRow::Glob(text) => format!("glob {text}"),
            PatternRow::Regex(text) => format!("regex {text}"),
        };
        let kinds = self.kinds.iter().map(|kind| format!("kind {kind}"));
        let labels = self.labels.iter().map(|(key, value)| format!("{key}={value}"));
        let rest = self.alternate.then(|| "alternate".to_owned());
        let only: Vec<String> = kinds.chain(labels).chain(rest).collect();
        let priority = self.priority.map(|priority| format!("priority {priority}"));
        let ttl = self.ttl.as_ref().map(|ttl| format!("ttl {ttl}"));
        let sets: Vec<String> = priority.into_iter().chain(ttl).collect();
        let (required, missed) =
            self.policy.map(|policy| (policy.required.to_string(), policy.missed.to_string())).unwrap_or_default();
        vec![self.name.clone(), pattern, self.queue.clone(), only.join(", "), sets.join(", "), required, missed]
    }
}

/// The outcome of a publish for one queue.
#[derive(Serialize)]
struct Published {
    queue: String,
    id: String,
    duplicate: bool,
}

impl Row for Published {
    const HEAD: &'static [&'static str] = &["QUEUE", "ID", "DUPLICATE"];

    fn cells(&self) -> Vec<String> {
        vec![self.queue.clone(), self.id.clone(), self.duplicate.to_string()]
    }
}

/// Adds the policies to routes whose names start with `prefix`.
async fn with_policies(client: &Client, prefix: &str, routes: Vec<client::Route>) -> Vec<Route> {
    let policies = client.list_route_policies(prefix).await.ok();
    let policy_of = |name: &str| {
        let policies = policies.as_ref()?;
        let found = policies.binary_search_by(|policy| policy.name.as_str().cmp(name)).map(|at| &policies[at]);
        Some(found.map(|policy| Policy { required: policy.required, missed: policy.missed }).unwrap_or_default())
    };
    routes.into_iter().map(|route| Route { policy: policy_of(&route.name), ..route.into() }).collect()
}

impl RouteCommand {
    pub async fn run(self, client: &Client) -> anyhow::Result<Exit> {
        match &self.command {
            Commands::List(list) => {
                note_orphans(client, ReferenceType::Route, |name| name.starts_with(&list.prefix)).await
            }
            Commands::Show(show) => note_orphans(client, ReferenceType::Route, |name| name == show.name).await,
            _ => {}
        }
        match self.command {
            Commands::Create(command) => {
                let format = command.output.output;
                let route = client.create_route(command.route()).await?;
                output::one(format, &with_policies(client, &route.name.clone(), vec![route]).await[0])?;
            }
            Commands::Require(Require { name, off }) => {
                client.set_route_required(&name, !off).await?;
                output::note(format_args!("route {name} is {}", if off { "optional" } else { "required" }));
            }
            Commands::List(command) => {
                let routes = client.list_routes(&command.prefix).await?;
                command.print::<Route>(with_policies(client, &command.prefix, routes).await)?
            }
            Commands::Show(command) => {
                let route = client.get_route(&command.name).await?;
                output::one(command.output.output, &with_policies(client, &route.name.clone(), vec![route]).await[0])?;
            }
            Commands::Delete(command) => {
                client.delete_route(&command.name, command.if_revision).await?;
                output::note(format_args!("route {} deleted", command.name));
            }
        }
        Ok(Exit::Ok)
    }
}

impl Create {
    fn route(self) -> client::Route {
        client::Route {
            name: self.name,
            pattern: self.pattern.pattern(),
            queue: self.queue,
            kinds: self.kinds,
            labels: self.labels.into_iter().collect(),
            priority: self.priority,
            ttl: self.ttl.map(units::proto_duration),
            alternate: self.alternate,
            revision: 0,
        }
    }
}

impl Publish {
    pub async fn run(self, client: &Client) -> anyhow::Result<Exit> {
        let payload = self.payload.read(&self.content)?;
        let id = self.id.clone().unwrap_or_else(|| client.mint_id());
        let package = self.content.package("", id.clone(), payload);
        let payload = package.payload.clone();
        let results = if self.dry_run {
            let queues = client.destinations(&self.subject, package, self.queues).await?;
            queues.into_iter().map(|queue| Published { queue, id: id.clone(), duplicate: false }).collect()
        } else {
            let published = match self.unrouted_ok {
                true => client.announce_to(&self.subject, package, self.queues).await,
                false => client.publish_to(&self.subject, package, self.queues).await,
            };
            let mut published = published.map_err(|error| content::blame_mark(explain(error, &id), &payload))?;
            // Only a retry of this command can have used the generated id.
            published.iter_mut().for_each(|copy| copy.duplicate &= self.id.is_some() || copy.id != id);
            // One example is enough when a package went to many queues.
            if let Some(duplicate) = published.iter().find(|copy| copy.duplicate) {
                submits::report_duplicate(client, &duplicate.queue, &duplicate.id).await;
            }
            let row = |got: client::Published| Published { queue: got.queue, id: got.id, duplicate: got.duplicate };
            published.into_iter().map(row).collect::<Vec<_>>()
        };
        output::list(self.output.output, &results)?;
        if results.is_empty() && !self.unrouted_ok {
            output::note("no route matches, or its subscribers cannot accept it; only listeners receive this package");
        }
        if self.dry_run {
            output::note("dry run: nothing was published");
        }
        Ok(Exit::Ok)
    }
}

fn explain(error: client::Error, id: &str) -> anyhow::Error {
    if !error.is_unknown() {
        return error.into();
    }
    let failure = Failure::new(exit::of_client(&error), error.to_string());
    failure.next(submits::retry_with_id(id)).into()
}
