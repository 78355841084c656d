//! `wharf queue`: creates, inspects, changes and deletes queues.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use wharf_base::input::TextFile;
use wharf_client::{self as client, BackoffSettings, Client, Names, QueueSettings, ReferenceQuery, ReferenceType};

use crate::exit::{Exit, Failure};
use crate::input::args::{self, Output};
use crate::input::consent::{self, Consent};
use crate::input::limit::{self, Removable};
use crate::input::{flow, resource};
use crate::output::{self, rows};
use crate::tools::dead_jobs;
use crate::tools::selection::{Purge, await_sweep, note_dead_letters, note_skipped_undos, note_stranded, of_queue};
use crate::tools::{owners, packages};
use crate::units::{self, Rate};

/// Create, inspect and manage queues.
#[derive(Args, Debug)]
pub struct QueueCommand {
    #[command(subcommand)]
    command: Commands,
}

#[derive(Subcommand, Debug)]
enum Commands {
    Create(Create),
    /// List queues with their package counts.
    #[command(after_help = "\
Examples:
  wharf queue list
  wharf queue list team-a/ -o jsonl | jq -r 'select(.stats.dead > 0).name'")]
    List(resource::List),
    /// Show a queue with its settings.
    #[command(after_help = "\
Examples:
  wharf queue show jobs
  wharf queue show jobs -o json | jq .stats.ready")]
    Show(resource::Show),
    Update(Update),
    /// Reject new submits while workers finish the queue. See also `wharf queue wait`.
    Seal(Named),
    /// Accept submits again.
    Unseal(Named),
    /// Stop delivering packages to workers. Submits are still accepted.
    Pause(Named),
    /// Resume delivering packages.
    Resume(Named),
    Wait(Wait),
    Delete(Delete),
    Redrive(Redrive),
    References(References),
    Purge(Purge),
}

#[derive(Args, Debug)]
struct Named {
    /// Queue name, as `name` or `namespace/name`.
    #[arg(value_parser = args::queue)]
    name: String,
    /// Fail unless the queue is at this revision.
    #[arg(long, value_name = "REVISION")]
    if_revision: Option<u64>,
    #[command(flatten)]
    output: Output,
}

/// Create a queue. Succeeds if it already exists with the same settings.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  wharf queue create jobs
  wharf queue create mail --lease 30s --max-attempts 3 --dead-letter-queue mail-dead
  wharf queue create team-a/jobs --max-packages 1000000
  wharf queue create --private -o json | jq -r .name      a temporary reply queue
  wharf queue create orders --payload-schema order.json --allow-kind order --require-label user")]
struct Create {
    /// Queue name, as `name` or `namespace/name`.
    #[arg(value_parser = args::queue, required_unless_present = "private")]
    name: Option<String>,
    /// Generate a unique name, and delete the queue after 5 minutes (or --expire-after-idle) without workers.
    #[arg(long, conflicts_with = "name")]
    private: bool,
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    settings: Settings,
}

/// Change a queue's settings. Settings that you omit keep their values.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  wharf queue update jobs --lease 2m --max-attempts 3
  wharf queue update jobs --max-in-flight none        remove the limit
  wharf queue update jobs --kind-concurrency export=2
  wharf queue update jobs --keep-finished 7d --if-revision 42
  wharf queue update jobs --payload-schema v2.json --any-kind")]
struct Update {
    /// Queue name, as `name` or `namespace/name`.
    #[arg(value_parser = args::queue)]
    name: String,
    /// Fail unless the queue is at this revision.
    #[arg(long, value_name = "REVISION")]
    if_revision: Option<u64>,
    #[command(flatten)]
    consent: consent::Yes,
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    settings: Settings,
}

/// Wait until a sealed queue has no scheduled, ready or leased packages, then show it.
#[derive(Args, Debug)]
#[command(after_help = "\
Example:
  wharf queue seal jobs && wharf queue wait jobs --within 10m")]
struct Wait {
    /// Queue name, as `name` or `namespace/name`.
    #[arg(value_parser = args::queue)]
    name: String,
    /// Stop waiting after this long and exit with 75. `none` waits without a limit, and 0 not at all.
    #[arg(long, default_value = "1h", value_name = "DURATION", value_parser = limit::duration_or_longest)]
    within: Duration,
    #[command(flatten)]
    output: Output,
}

/// Delete a queue. Requires --force if it has scheduled, ready, leased or dead packages.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  wharf queue delete jobs --dry-run
  wharf queue delete jobs
  wharf queue delete jobs --force --yes")]
struct Delete {
    /// Queue name, as `name` or `namespace/name`.
    #[arg(value_parser = args::queue)]
    name: String,
    /// Delete the queue even if it has unfinished or dead packages.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    consent: Consent,
}

/// Retry DEAD packages, or return dead letters to their original queues.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  wharf queue redrive jobs                     retry its DEAD packages
  wharf queue redrive mail-dead                return dead letters to their queues
  wharf queue redrive mail-dead --to inspect --max 10")]
struct Redrive {
    /// Queue with DEAD packages, or a dead-letter queue.
    #[arg(value_parser = args::queue)]
    from: String,
    /// Destination queue [default: each package's original queue]
    #[arg(long, value_parser = args::queue)]
    to: Option<String>,
    /// Maximum number of packages. 0 or `none` means all.
    #[arg(long, default_value_t = 0, value_name = "N", value_parser = limit::count_or_zero::<u64>)]
    max: u64,
}

/// The settings of a queue. An omitted flag means the default in `create`, and the current value in `update`.
#[derive(Args, Debug)]
struct Settings {
    /// How long a worker can hold a package without extending its lease [default: 60s]
    #[arg(long, value_name = "DURATION", value_parser = args::duration)]
    lease: Option<Duration>,
    /// Maximum duration of one attempt, including lease extensions. `none` removes the limit, and 0 is refused.
    #[arg(long, value_name = "DURATION", value_parser = limit::duration)]
    max_run: Option<Removable<Duration>>,
    /// Maximum number of attempts before a package becomes DEAD. `none` allows 1000000, and 0 is refused [default: 20]
    #[arg(long, value_name = "N", value_parser = limit::attempts)]
    max_attempts: Option<u32>,
    /// Delay before the first retry [default: 1s]
    #[arg(long, value_name = "DURATION", value_parser = args::duration)]
    backoff_initial: Option<Duration>,
    /// Maximum delay before a retry. `none` allows 3650d, and 0 needs a --backoff-initial of 0 [default: 5m]
    #[arg(long, value_name = "DURATION", value_parser = limit::duration_or_longest)]
    backoff_max: Option<Duration>,
    /// Factor by which the retry delay grows, 1 to 16 [default: 2]
    #[arg(long, value_name = "N")]
    backoff_multiplier: Option<f64>,
    /// Queue that receives a copy of each package that becomes DEAD.
    #[arg(long, value_name = "QUEUE", value_parser = args::queue)]
    dead_letter_queue: Option<String>,
    /// Clear the dead-letter queue setting. Existing dead letters stay in their queue.
    #[arg(long, conflicts_with = "dead_letter_queue")]
    no_dead_letter_queue: bool,
    /// Maximum number of unfinished and dead packages. `none` removes the limit, and 0 refuses every submit.
    #[arg(long, value_name = "N", value_parser = limit::count::<u64>)]
    max_packages: Option<Removable<u64>>,
    /// Maximum total size of unfinished and dead packages. `none` removes the limit, and 0 refuses every submit.
    #[arg(long, value_name = "SIZE", value_parser = limit::size)]
    max_bytes: Option<Removable<u64>>,
    /// Maximum size of a payload. `none` allows 8MiB, and 0 only empty ones [default: 1MiB]
    #[arg(long, value_name = "SIZE", value_parser = limit::payload_size)]
    max_payload: Option<u64>,
    /// Maximum size of a result. `none` allows 8MiB, and 0 only empty ones [default: 1MiB]
    #[arg(long, value_name = "SIZE", value_parser = limit::payload_size)]
    max_result: Option<u64>,
    /// Maximum number of leased packages across all workers. 0 or `none` removes the limit.
    #[arg(long, value_name = "N", value_parser = limit::count_or_zero::<u32>)]
    max_in_flight: Option<u32>,
    /// Maximum number of leased packages of one kind across all workers. Can be repeated. 0 or `none` removes that kind's limit.
    #[arg(long, value_name = "KIND=N", value_parser = flow::kind_limit)]
    kind_concurrency: Vec<(String, u32)>,
    /// Maximum time to retain finished packages. `none` allows 3650d, and 0 retains nothing [default: 1h]
    #[arg(long, value_name = "DURATION", value_parser = limit::duration_or_longest)]
    keep_finished: Option<Duration>,
    /// Maximum number of finished packages to retain. `none` removes the limit, and 0 retains nothing [default: none]
    #[arg(long, value_name = "N", value_parser = limit::count_or_highest)]
    keep_finished_count: Option<u64>,
    /// Maximum total size of retained finished packages. `none` removes the limit, and 0 retains nothing [default:
    /// 64MiB]
    #[arg(long, value_name = "SIZE", value_parser = limit::size_or_highest)]
    keep_finished_bytes: Option<u64>,
    /// Purge dead jobs and dead letters this long after they died. `none` keeps them [default: none]
    #[arg(long, value_name = "DURATION", value_parser = limit::duration)]
    keep_dead: Option<Removable<Duration>>,
    /// Declare that jobs of one kind need the same space, so that a full quota parks them before they start [default:
    /// false]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[arg(value_parser = wharf_base::input::boolean)]
    park_backlog: Option<bool>,
    /// How long to remember an id after its package is removed [default: 60s]
    #[arg(long, value_name = "DURATION", value_parser = args::duration)]
    dedup_window: Option<Duration>,
    /// Which finished packages to record for `wharf history` [default: failures]
    #[arg(long, value_enum)]
    history: Option<History>,
    /// Record every package with its payload and logs. They remain until the history expires, even after a purge [default: false]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[arg(value_parser = wharf_base::input::boolean)]
    history_details: Option<bool>,
    /// Priority of packages that do not set one [default: 4]
    #[arg(long, value_name = "0-9", value_parser = args::priority)]
    default_priority: Option<u32>,
    /// Delete the queue and its packages after this long without workers. `none` means never, and 0 is refused.
    #[arg(long, value_name = "DURATION", value_parser = limit::duration)]
    expire_after_idle: Option<Removable<Duration>>,
    /// Maximum number of leased packages per group. 1 gives strict order, and 0 or `none` removes the limit [default:
    /// 1]
    #[arg(long, value_name = "N", value_parser = limit::count_or_zero::<u32>)]
    group_concurrency: Option<u32>,
    /// Whether a DEAD package blocks the later packages of its group [default: false]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[arg(value_parser = wharf_base::input::boolean)]
    dead_blocks_group: Option<bool>,
    /// Maximum rate at which packages start, over all workers, such as 100/s or 500/1h. `none` removes the limit, and 0
    /// is refused.
    #[arg(long, value_name = "RATE")]
    rate_limit: Option<Rate>,
    /// How many packages can start at once after a pause. 0 restores the default [default: 1, plus what the rate allows
    /// in 25ms]
    #[arg(long, value_name = "N")]
    rate_burst: Option<u32>,
    /// The same as --rate-limit, for each group separately.
    #[arg(long, value_name = "RATE")]
    group_rate_limit: Option<Rate>,
    /// The same as --rate-burst, for each group separately.
    #[arg(long, value_name = "N")]
    group_rate_burst: Option<u32>,
    #[command(flatten)]
    rules: Rules,
}

/// The rules that new packages must satisfy. A list replaces the previous one.
#[derive(Args, Debug)]
#[command(next_help_heading = "Validation rules")]
struct Rules {
    /// File with a JSON Schema that payloads must match.
    #[arg(long, value_name = "FILE")]
    payload_schema: Option<PathBuf>,
    /// Remove the payload schema.
    #[arg(long, conflicts_with = "payload_schema")]
    any_payload: bool,
    /// Accept only this kind. Can be repeated. An empty value accepts packages without a kind.
    #[arg(long = "allow-kind", value_name = "KIND")]
    allow_kinds: Vec<String>,
    /// Clear the allowed kinds.
    #[arg(long, conflicts_with = "allow_kinds")]
    any_kind: bool,
    /// Accept only this content type, such as application/json. Can be repeated.
    #[arg(long = "allow-content-type", value_name = "TYPE")]
    allow_content_types: Vec<String>,
    /// Clear the allowed content types.
    #[arg(long, conflicts_with = "allow_content_types")]
    any_content_type: bool,
    /// Require this label on every package. Can be repeated.
    #[arg(long = "require-label", value_name = "KEY")]
    require_labels: Vec<String>,
    /// Clear the required labels.
    #[arg(long, conflicts_with = "require_labels")]
    no_required_labels: bool,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum History {
    None,
    Failures,
    All,
}

impl QueueCommand {
    pub async fn run(self, client: &Client) -> anyhow::Result<Exit> {
        match self.command {
            Commands::Create(command) => {
                let settings = command.settings.build()?;
                let queue = match &command.name {
                    Some(name) => client.create_queue(name, settings).await?,
                    None => client.create_private_queue(settings).await?,
                };
                show(command.output, queue)?;
            }
            Commands::Update(command) => return command.run(client).await,
            Commands::List(command) => command.print::<rows::Queue>(client.list_queues(&command.prefix).await?)?,
            Commands::Show(command) => show_named(client, command).await?,
            Commands::Seal(command) => {
                show(command.output, client.seal_queue(&command.name, command.if_revision).await?)?
            }
            Commands::Unseal(command) => {
                show(command.output, client.unseal_queue(&command.name, command.if_revision).await?)?
            }
            Commands::Pause(command) => {
                show(command.output, client.pause_queue(&command.name, command.if_revision).await?)?
            }
            Commands::Resume(command) => {
                show(command.output, client.resume_queue(&command.name, command.if_revision).await?)?
            }
            Commands::Wait(command) => return command.run(client).await,
            Commands::Purge(command) => return command.run(client).await,
            Commands::References(command) => command.run(client).await?,
            Commands::Delete(command) => command.run(client).await?,
            Commands::Redrive(command) => {
                let to = command.to.unwrap_or_default();
                let stats =
                    client.get_queue(&command.from).await.ok().and_then(|queue| queue.stats).unwrap_or_default();
                let patient = args::for_sweep(client, stats.dead + stats.ready);
                let redrive = patient.redrive_queue(&command.from, &to, command.max);
                output::line(await_sweep("redrive", &command.from, redrive).await?)?;
                output::note("packages redriven");
                note_dead_letters(client, &of_queue(&command.from)).await;
                let failures = client.list_failures(&command.from).await.unwrap_or_default();
                let left: u64 = failures.groups.iter().map(|group| group.count).sum();
                let at_least = if failures.partial { "at least " } else { "" };
                if command.max == 0 && left > 0 {
                    output::note(format_args!(
                        "{at_least}{left} DEAD packages remain; one is skipped, with the rest of its ordered group, if its id or \
                         unique key is in use at the destination, or it does not fit the quota there"
                    ));
                }
            }
        }
        Ok(Exit::Ok)
    }
}

impl Update {
    async fn run(self, client: &Client) -> anyhow::Result<Exit> {
        let paths = self.settings.paths();
        if paths.is_empty() {
            let failure = Failure::new(Exit::Usage, "no settings given; nothing to change");
            return Err(failure.next("wharf queue update --help").into());
        }
        // The API replaces the backoff as a whole, so fill in the omitted parts from the current one.
        let mut settings = self.settings.build()?;
        if let Some(backoff) = &mut settings.backoff {
            let current = client.get_queue(&self.name).await?.settings.and_then(|s| s.backoff).unwrap_or_default();
            backoff.initial = backoff.initial.or(current.initial);
            backoff.max = backoff.max.or(current.max);
            backoff.multiplier = backoff.multiplier.or(current.multiplier);
        }
        if settings.rate_limit.or(settings.group_rate_limit).is_some() {
            let current = client.get_queue(&self.name).await?.settings.unwrap_or_default();
            for (limit, burst, current) in [
                (&mut settings.rate_limit, self.settings.rate_burst, current.rate_limit),
                (&mut settings.group_rate_limit, self.settings.group_rate_burst, current.group_rate_limit),
            ] {
                *limit = limit.map(|limit| Rate::updated(current, limit, burst));
            }
        }
        // The limits of kinds are replaced together, so a concurrent change must not be overwritten.
        let mut if_revision = self.if_revision;
        if let Some(kinds) = &mut settings.kind_concurrency {
            let current = client.get_queue(&self.name).await?;
            if_revision.get_or_insert(current.revision);
            *kinds = flow::kind_limits(
                current.settings.unwrap_or_default().kind_concurrency,
                self.settings.kind_concurrency,
            );
        }
        if let Some(keep_dead) = settings.keep_dead.and_then(|keep| keep.try_into().ok()) {
            dead_jobs::confirm_keep_dead(client, &self.name, keep_dead, self.consent).await?;
        }
        let queue = client.update_queue(&self.name, settings, &paths, if_revision).await?;
        show(self.output, queue)?;
        Ok(Exit::Ok)
    }
}

impl Delete {
    async fn run(self, client: &Client) -> anyhow::Result<()> {
        let stats = client.get_queue(&self.name).await?.stats.unwrap_or_default();
        let open = stats.scheduled + stats.ready + stats.leased + stats.dead + stats.dead_letters + stats.stranded;
        let what = format!(
            "delete queue {} with its {} (unfinished, dead or stranded) and all finished ones",
            self.name,
            consent::packages(open)
        );
        if open > 0 {
            note_stranded(client, &of_queue(&self.name)).await;
            note_skipped_undos(client, &of_queue(&self.name), &client::selection::Action::PurgeByForce).await;
        }
        if stats.dead_letters > 0 {
            output::note(format_args!(
                "{} in dead-letter queues would stay there, without a queue to return to; see `wharf list --origin {} --dead`",
                consent::packages(stats.dead_letters),
                self.name
            ));
        }
        if self.consent.dry_run {
            output::note(format_args!("this would {what}"));
            if open > 0 && !self.force {
                output::note("this requires --force");
            }
            return Ok(());
        }
        if open > 0 && !self.force {
            let message = format!("queue {} still has {}", self.name, consent::packages(open));
            let origin = if stats.dead_letters > 0 { "--origin " } else { "" };
            let next = format!("wharf queue delete {} --force, or wharf list {origin}{}", self.name, self.name);
            return Err(Failure::new(Exit::Failed, message).next(next).into());
        }
        self.consent.ask(&what)?;
        await_sweep("deletion", &self.name, client.delete_queue(&self.name, self.force)).await?;
        output::note(format_args!("queue {} deleted", self.name));
        Ok(())
    }
}

impl Wait {
    async fn run(self, client: &Client) -> anyhow::Result<Exit> {
        let queue = client.get_queue(&self.name).await?;
        if !queue.sealed && !self.within.is_zero() {
            output::note(format_args!(
                "queue {} is not sealed, so this waits until it is; to seal it: wharf queue seal {}",
                self.name, self.name
            ));
        }
        let ended = match self.within {
            Duration::ZERO if queue.ended => queue,
            Duration::ZERO => return Err(packages::not_finished().into()),
            within => client.wait_queue(&self.name, within).await.map_err(packages::explain_timeout)?,
        };
        show(self.output, ended)?;
        Ok(Exit::Ok)
    }
}

impl Settings {
    fn build(&self) -> anyhow::Result<QueueSettings> {
        let duration = |duration: Option<Duration>| duration.map(units::proto_duration);
        let backoff = self.has_backoff().then(|| BackoffSettings {
            initial: duration(self.backoff_initial),
            max: duration(self.backoff_max),
            multiplier: self.backoff_multiplier,
        });
        let history = self.history.map_or(client::History::Unspecified, |history| match history {
            History::None => client::History::None,
            History::Failures => client::History::Failures,
            History::All => client::History::All,
        });
        Ok(QueueSettings {
            lease: duration(self.lease),
            max_run: duration(self.max_run.flatten()),
            max_attempts: self.max_attempts,
            backoff,
            dead_letter_queue: self.dead_letter_queue.clone().unwrap_or_default(),
            max_packages: self.max_packages.flatten(),
            max_bytes: self.max_bytes.flatten(),
            max_payload: self.max_payload,
            max_result: self.max_result,
            max_in_flight: self.max_in_flight,
            keep_finished: duration(self.keep_finished),
            keep_finished_count: self.keep_finished_count,
            keep_finished_bytes: self.keep_finished_bytes,
            dedup_window: duration(self.dedup_window),
            history: history.into(),
            default_priority: self.default_priority,
            expire_after_idle: duration(self.expire_after_idle.flatten()),
            group_concurrency: self.group_concurrency,
            dead_blocks_group: self.dead_blocks_group,
            rate_limit: Rate::limit(self.rate_limit, self.rate_burst),
            group_rate_limit: Rate::limit(self.group_rate_limit, self.group_rate_burst),
            kind_concurrency: (!self.kind_concurrency.is_empty())
                .then(|| flow::kind_limits(None, self.kind_concurrency.clone())),
            groups: None,
            park_backlog: self.park_backlog,
            history_details: self.history_details,
            keep_dead: duration(self.keep_dead.flatten()),
            payload_schema: self.rules.schema()?,
            allowed_kinds: listed(&self.rules.allow_kinds, self.rules.any_kind),
            allowed_content_types: listed(&self.rules.allow_content_types, self.rules.any_content_type),
            required_labels: listed(&self.rules.require_labels, self.rules.no_required_labels),
        })
    }

    /// The update mask: the names of the settings that were given.
    fn paths(&self) -> Vec<&'static str> {
        let given = [
            ("lease", self.lease.is_some()),
            ("max_run", self.max_run.is_some()),
            ("max_attempts", self.max_attempts.is_some()),
            ("backoff", self.has_backoff()),
            ("dead_letter_queue", self.dead_letter_queue.is_some() || self.no_dead_letter_queue),
            ("max_packages", self.max_packages.is_some()),
            ("max_bytes", self.max_bytes.is_some()),
            ("max_payload", self.max_payload.is_some()),
            ("max_result", self.max_result.is_some()),
            ("max_in_flight", self.max_in_flight.is_some()),
            ("kind_concurrency", !self.kind_concurrency.is_empty()),
            ("keep_finished", self.keep_finished.is_some()),
            ("keep_finished_count", self.keep_finished_count.is_some()),
            ("keep_finished_bytes", self.keep_finished_bytes.is_some()),
            ("keep_dead", self.keep_dead.is_some()),
            ("park_backlog", self.park_backlog.is_some()),
            ("dedup_window", self.dedup_window.is_some()),
            ("history", self.history.is_some()),
            ("history_details", self.history_details.is_some()),
            ("default_priority", self.default_priority.is_some()),
            ("expire_after_idle", self.expire_after_idle.is_some()),
            ("group_concurrency", self.group_concurrency.is_some()),
            ("dead_blocks_group", self.dead_blocks_group.is_some()),
            ("rate_limit", self.rate_limit.is_some() || self.rate_burst.is_some()),
            ("group_rate_limit", self.group_rate_limit.is_some() || self.group_rate_burst.is_some()),
            ("payload_schema", self.rules.payload_schema.is_some() || self.rules.any_payload),
            ("allowed_kinds", !self.rules.allow_kinds.is_empty() || self.rules.any_kind),
            ("allowed_content_types", !self.rules.allow_content_types.is_empty() || self.rules.any_content_type),
            ("required_labels", !self.rules.require_labels.is_empty() || self.rules.no_required_labels),
        ];
        given.into_iter().filter_map(|(path, given)| given.then_some(path)).collect()
    }

    fn has_backoff(&self) -> bool {
        self.backoff_initial.is_some() || self.backoff_max.is_some() || self.backoff_multiplier.is_some()
    }
}

impl Rules {
    fn schema(&self) -> anyhow::Result<Option<String>> {
        let Some(path) = &self.payload_schema else { return Ok(self.any_payload.then(String::new)) };
        Ok(Some(args::schema(&TextFile::read_or_stdin(path)?, "use --any-payload to remove the schema")?))
    }
}

/// The list to set: `given`, or an empty list if `clear` is set. `None` leaves the setting unchanged.
fn listed(given: &[String], clear: bool) -> Option<Names> {
    (clear || !given.is_empty()).then(|| Names { names: given.to_vec() })
}

fn show(output: Output, queue: client::Queue) -> std::io::Result<()> {
    output::one(output.output, &rows::Queue::from(queue))
}

/// Also reports a dead-letter setting that is suspended.
async fn show_named(client: &Client, resource::Show { name, output }: resource::Show) -> anyhow::Result<()> {
    let queue = client.get_queue(&name).await?;
    let target = queue.settings.as_ref().map(|settings| settings.dead_letter_queue.clone()).unwrap_or_default();
    let query = ReferenceQuery { queue: target, orphaned: true, ..Default::default() };
    let found =
        if query.queue.is_empty() { Vec::new() } else { client.list_references(&query).await.unwrap_or_default() };
    let suspended =
        found.iter().find(|found| found.suspended && found.r#type() == ReferenceType::Queue && found.name == name);
    let mut row = rows::Queue::from(queue);
    row.dead_letter_suspended = suspended.is_some();
    output::one(output.output, &row)?;
    if let Some(found) = suspended {
        output::note(format_args!("{}; to resume it: wharf token adopt {}", owners::describe(found), found.owner));
    }
    Ok(())
}

/// List or remove the routes, alerts, schedules, batches and queues that send packages to a queue.
#[derive(Args, Debug)]
#[command(after_help = "\
The queue's manager can do both, whoever owns the object.

Examples:
  wharf queue references billing/inbox
  wharf queue references billing/inbox --remove route:shop/invoices")]
struct References {
    /// The receiving queue.
    #[arg(value_parser = args::queue)]
    queue: String,
    /// Delete this object. For the type `queue`, only clear its dead-letter queue.
    #[arg(long, value_name = "TYPE:NAME", value_parser = typed_name)]
    remove: Option<(ReferenceType, String)>,
    #[command(flatten)]
    output: Output,
}

fn typed_name(text: &str) -> Result<(ReferenceType, String), &'static str> {
    let parsed = text
        .split_once(':')
        .and_then(|(kind, name)| Some((ReferenceType::from_str_name(&kind.to_ascii_uppercase())?, name.to_owned())));
    parsed.ok_or("expected route:NAME, alert:NAME, schedule:NAME, batch:NAME or queue:NAME")
}

impl References {
    async fn run(self, client: &Client) -> anyhow::Result<()> {
        let Self { queue, remove, output } = self;
        let Some((kind, name)) = remove else {
            return owners::print(
                output,
                client.list_references(&ReferenceQuery { queue, ..Default::default() }).await?,
            );
        };
        if !client.remove_reference(&queue, kind, &name).await? {
            return Err(Failure::new(Exit::NotFound, format!("no such object sends to queue `{queue}`"))
                .next(format!("wharf queue references {queue}"))
                .into());
        }
        output::note(format_args!("{name} no longer sends to {queue}"));
        Ok(())
    }
}
