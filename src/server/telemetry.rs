//! Logging setup, and the names of log fields and metrics.
//!
//! Use `error` when an operator must act, `warn` for degraded service, `info` for lifecycle events and `debug` for single
//! packages. Never log payloads or secrets.

use std::io::IsTerminal;

use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::FormatFields;
use tracing_subscriber::fmt::format::{DefaultFields, FmtSpan, Writer};
use tracing_subscriber::{EnvFilter, reload};
use wharf_base::proto::text::escape;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("log.level: {0}")]
    Filter(#[from] tracing_subscriber::filter::ParseError),
    #[error("logging is already initialized")]
    Twice,
    #[error("logging has shut down")]
    Gone,
}

/// The default filter for openraft. It logs every attempt to reach a dead peer, its whole state at startup, and an error for each
/// caller that has gone away. `wharf::raft` logs what matters of that. `info,openraft=info` overrides this.
const QUIET: &str = "openraft=error,openraft::raft=off";

/// Sends the process's logs to standard error, as text or JSON lines. `level` is a filter such as `info` or
/// `info,wharf::raft=debug`. It can be called once per process, and returns a handle for changing the level.
pub fn init(level: &str, json: bool) -> Result<Level, Error> {
    let filter = filter(level)?;
    let stderr = std::io::stderr;
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(stderr)
        .with_span_events(FmtSpan::NONE)
        .with_ansi(stderr().is_terminal());
    if json {
        let builder = builder.json().flatten_event(true).with_current_span(false).with_filter_reloading();
        let handle = builder.reload_handle();
        builder.try_init().map_err(|_| Error::Twice)?;
        Ok(Level(Box::new(move |filter| handle.reload(filter))))
    } else {
        let builder = builder.fmt_fields(EscapedFields).with_filter_reloading();
        let handle = builder.reload_handle();
        builder.try_init().map_err(|_| Error::Twice)?;
        Ok(Level(Box::new(move |filter| handle.reload(filter))))
    }
}

/// Escapes control characters in text logs, so that a user's text cannot forge a log line.
struct EscapedFields;

impl<'writer> FormatFields<'writer> for EscapedFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'writer>, fields: R) -> std::fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        writer.write_str(&escape(&text))
    }
}

/// Changes the log level at runtime.
pub struct Level(Box<dyn Fn(EnvFilter) -> Result<(), reload::Error> + Send + Sync>);

impl Level {
    /// Replaces the filter. After an error, the previous one stays.
    pub fn set(&self, level: &str) -> Result<(), Error> {
        (self.0)(filter(level)?).map_err(|_| Error::Gone)
    }
}

fn filter(level: &str) -> Result<EnvFilter, Error> {
    let directives: Vec<String> = level.split(',').map(resolve).collect();
    Ok(EnvFilter::try_new(format!("{QUIET},{}", directives.join(",")))?)
}

/// Log targets start with the name of their crate, as in `wharf_server::raft`. A level may say `wharf::raft`.
fn resolve(directive: &str) -> String {
    match directive.trim().strip_prefix("wharf::") {
        // `cli` also matches `client`.
        Some(path) if path.starts_with("storage") || path.starts_with("cli") => format!("wharf_{path}"),
        Some(path) => format!("wharf_server::{path}"),
        None => directive.to_owned(),
    }
}

/// Names of log fields: `info!({ field::NODE } = id, "ready")`.
pub mod field {
    pub const NODE: &str = "node";
    pub const PEER: &str = "peer";
    pub const LEADER: &str = "leader";
    pub const TERM: &str = "term";
    pub const INDEX: &str = "index";
    pub const REVISION: &str = "revision";
    pub const QUEUE: &str = "queue";
    pub const PACKAGE: &str = "package";
    pub const FENCE: &str = "fence";
    pub const SESSION: &str = "session";
    pub const WORKER: &str = "worker";
    pub const EPOCH: &str = "epoch";
    pub const ADDR: &str = "addr";
    pub const PATH: &str = "path";
    pub const REASON: &str = "reason";
    pub const COUNT: &str = "count";
    pub const SIZE_BYTES: &str = "size_bytes";
    pub const ELAPSED_MS: &str = "elapsed_ms";
    pub const ERROR: &str = "error";
}

/// Metric names, without their common prefix `wharf_`. The encoder appends `_total` to counters.
pub mod metric {
    pub const PREFIX: &str = "wharf";

    pub const BUILD_INFO: &str = "build_info";
    pub const CLUSTER_INFO: &str = "cluster_info";
    pub const UPTIME_SECONDS: &str = "uptime_seconds";

    pub const QUEUE_PACKAGES: &str = "queue_packages";
    pub const QUEUE_BYTES: &str = "queue_bytes";
    pub const QUEUE_OLDEST_READY_SECONDS: &str = "queue_oldest_ready_seconds";
    pub const QUEUE_GROUPS: &str = "queue_groups";
    pub const QUEUE_PAUSED_GROUPS: &str = "queue_paused_groups";
    pub const QUEUE_PAUSED_BY_HANDLER: &str = "queue_paused_by_handler";
    pub const QUEUE_DEAD_LETTERS: &str = "queue_dead_letters";
    pub const QUEUE_FAILED_ROLLBACKS: &str = "queue_failed_rollbacks";
    pub const QUEUE_STRANDED: &str = "queue_stranded";
    pub const QUEUE_THROTTLED: &str = "queue_throttled";
    pub const QUEUE_RETRYING: &str = "queue_retrying";
    pub const QUEUE_SUSPENDED: &str = "queue_suspended";
    pub const QUEUE_UNREAD_MESSAGES: &str = "queue_unread_messages";
    pub const QUOTA_USED: &str = "quota_used";
    pub const QUOTA_LIMIT: &str = "quota_limit";
    pub const QUOTA_EXHAUSTED: &str = "quota_exhausted";
    pub const QUOTA_CEILING: &str = "quota_ceiling_bytes";
    pub const QUOTA_PARKED: &str = "quota_parked_packages";
    pub const PARKED: &str = "parked_packages";
    pub const ROUTE_MISSED: &str = "route_missed_copies";
    pub const SCHEDULES: &str = "schedules";
    pub const SCHEDULE_FAILING: &str = "schedule_failing";
    pub const SCHEDULE_OCCURRENCES: &str = "schedule_occurrences";
    pub const BATCHES: &str = "batches";
    pub const QUEUE_WORKERS: &str = "queue_workers";
    pub const QUEUE_SUBMITTED: &str = "queue_submitted";
    pub const QUEUE_COMPLETED: &str = "queue_completed";
    pub const QUEUE_CANCELLED: &str = "queue_cancelled";
    pub const QUEUE_DIED: &str = "queue_died";
    pub const QUEUE_EXPIRED: &str = "queue_expired";
    pub const QUEUE_LEASE_ENDS: &str = "queue_lease_ends";
    pub const SUBMIT_REFUSED: &str = "submit_refused";
    pub const QUEUES_NOT_SHOWN: &str = "queues_not_shown";

    pub const QUEUES: &str = "queues";
    pub const PACKAGES: &str = "packages";
    pub const PACKAGES_BYTES: &str = "packages_bytes";
    pub const TOMBSTONES: &str = "tombstones";
    pub const SESSIONS: &str = "sessions";
    pub const LEASES: &str = "leases";

    pub const PROPOSALS: &str = "proposals";
    pub const COMMANDS: &str = "commands";
    pub const COMMANDS_WAITING: &str = "commands_waiting";
    pub const PROPOSALS_IN_FLIGHT: &str = "proposals_in_flight";
    pub const GROUP_SIZE: &str = "group_size_commands";
    pub const FSYNC_SECONDS: &str = "fsync_seconds";
    pub const APPLY_SECONDS: &str = "apply_seconds";
    pub const LOG_WRITTEN_BYTES: &str = "log_written_bytes";
    pub const SNAPSHOTS_BUILT: &str = "snapshots_built";
    pub const SNAPSHOTS_INSTALLED: &str = "snapshots_installed";

    pub const RAFT_TERM: &str = "raft_term";
    pub const RAFT_IS_LEADER: &str = "raft_is_leader";
    pub const RAFT_LEADER_NODE: &str = "raft_leader_node";
    pub const RAFT_LAST_LOG_INDEX: &str = "raft_last_log_index";
    pub const RAFT_COMMITTED_INDEX: &str = "raft_committed_index";
    pub const RAFT_APPLIED_INDEX: &str = "raft_applied_index";
    pub const RAFT_SNAPSHOT_INDEX: &str = "raft_snapshot_index";
    pub const RAFT_APPLY_LAG: &str = "raft_apply_lag_entries";
    pub const RAFT_PEER_LAG: &str = "raft_peer_lag_entries";
    pub const RAFT_PEER_ROUND_TRIP: &str = "raft_peer_round_trip_seconds";
    pub const RAFT_PRIORITY: &str = "raft_priority";
    pub const RAFT_STANDBY_LAG: &str = "raft_standby_lag_seconds";
    pub const RAFT_PEER_REACHABLE: &str = "raft_peer_reachable";
    pub const TLS_CERTIFICATE_EXPIRY_SECONDS: &str = "tls_certificate_expiry_seconds";
    pub const TLS_HANDSHAKE_FAILURES: &str = "tls_handshake_failures";
    pub const AUTH_ENABLED: &str = "auth_enabled";
    pub const HTTP_RESPONSES: &str = "http_responses";
    pub const AUTH_DENIALS: &str = "auth_denials";
    pub const AUDIT_RECORDS_LOST: &str = "audit_records_lost";
    pub const LAST_BACKUP_SECONDS: &str = "last_backup_seconds";
    pub const RAFT_ELECTIONS: &str = "raft_elections";
    pub const RAFT_LEADER_CHANGES: &str = "raft_leader_changes";
    pub const PROCESS_RESIDENT_MEMORY_BYTES: &str = "process_resident_memory_bytes";
    pub const MEMORY_LIMIT_BYTES: &str = "memory_limit_bytes";
    pub const MEMORY_BUDGET_BYTES: &str = "memory_budget_bytes";

    pub const ALERT_FIRED: &str = "alert_fired";
    pub const ALERT_RAISED: &str = "alert_raised";
    pub const WEBHOOKS_DELIVERED: &str = "webhooks_delivered";
    pub const WEBHOOKS_FAILED: &str = "webhooks_failed";

    pub const WATCHERS: &str = "watchers";
    pub const CHANGES_KEPT: &str = "changes_kept";
    pub const CHANGES_KEPT_BYTES: &str = "changes_kept_bytes";
    pub const HISTORY_READY: &str = "history_ready";
    pub const HISTORY_ROWS: &str = "history_rows";
    pub const HISTORY_BYTES: &str = "history_bytes";
    pub const HISTORY_MAX_BYTES: &str = "history_max_bytes";
    pub const HISTORY_DISK_BYTES: &str = "history_disk_bytes";
    pub const HISTORY_COVERED_REVISION: &str = "history_covered_revision";
    pub const HISTORY_DROPPED_REVISIONS: &str = "history_dropped_revisions";
    pub const HISTORY_DROPPED_DETAILS: &str = "history_dropped_details";
    pub const HISTORY_SET_ASIDE: &str = "history_set_aside";
    pub const RUNS: &str = "runs";
    pub const RUN_SECONDS: &str = "run_seconds";

    pub const DISK_FREE_BYTES: &str = "disk_free_bytes";
    pub const DISK_TOTAL_BYTES: &str = "disk_total_bytes";
    pub const DISK_LOG_BYTES: &str = "disk_log_bytes";
    pub const DISK_SNAPSHOT_BYTES: &str = "disk_snapshot_bytes";
    pub const DISK_PAYLOAD_BYTES: &str = "disk_payload_bytes";
    pub const PAYLOAD_BYTES: &str = "payload_bytes";
    pub const PAYLOAD_CACHE_BYTES: &str = "payload_cache_bytes";
    pub const SNAPSHOT_RECEIVED_BYTES: &str = "snapshot_received_bytes";
    pub const SCRUBBED_BYTES: &str = "scrubbed_bytes";
    pub const SCRUB_PASSES: &str = "scrub_passes";
    pub const PAYLOAD_FILES_DAMAGED: &str = "payload_files_damaged";
    pub const ALARM: &str = "alarm";
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_level_names_modules_by_their_public_paths() {
        for (directive, resolved) in [
            ("info", "info"),
            ("openraft=info", "openraft=info"),
            ("wharf::raft=debug", "wharf_server::raft=debug"),
            ("wharf::client::worker=debug", "wharf_client::worker=debug"),
            ("wharf::storage::wal=debug", "wharf_storage::wal=debug"),
            ("wharf_server::node=warn", "wharf_server::node=warn"),
        ] {
            assert_eq!(resolve(directive), resolved);
        }
        assert!(filter("info,wharf::raft=debug").unwrap().to_string().contains("wharf_server::raft=debug"));
    }

    #[test]
    fn a_text_log_event_is_one_line() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let logs = tracing_subscriber::fmt().with_writer(file.reopen().unwrap()).with_ansi(false);
        tracing::subscriber::with_default(logs.fmt_fields(EscapedFields).finish(), || {
            let worker = "w\nERROR forged\u{202e}";
            tracing::warn!(%worker, "lost {worker}");
        });
        let logged = std::fs::read_to_string(file.path()).unwrap();
        assert_eq!(logged.lines().count(), 1, "{logged}");
        assert!(logged.contains(r"worker=w\nERROR forged\u{202e}"), "{logged}");
    }
}
