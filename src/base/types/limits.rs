//! Named size limits, timeouts and intervals of the server, the client and the command line.
//!
//! A test must exercise each limit; `tests/tidy.rs` lists the intervals and timeouts that are exempt.
//!
//! Limits marked *fixed* are part of the machine version: the state machine reads them, so changing one needs a new
//! version. Its other limits are defaults for the replicated cluster settings (`SetCluster`).

/// Length of a queue's name, and of its namespace. Fixed.
pub const MAX_NAME_BYTES: usize = 200;
/// Length of a package id. Fixed.
pub const MAX_ID_BYTES: usize = 256;
/// Length of a kind, a worker name, a session id or a content type. Fixed.
pub const MAX_IDENTIFIER_BYTES: usize = 256;
/// Labels per package or worker, and the length of a label's key and value. Fixed.
pub const MAX_LABELS: usize = 64;
pub const MAX_LABEL_KEY_BYTES: usize = 128;
pub const MAX_LABEL_VALUE_BYTES: usize = 1024;
/// Length of a failure message or a cancellation reason. Longer ones are truncated. Fixed.
pub const MAX_MESSAGE_BYTES: usize = 4096;
/// The line that names the error, which is all that is kept of a failure message at a ceiling.
pub const MAX_FAILURE_SUMMARY_BYTES: usize = 200;
/// Length of a failure code. Longer ones are truncated. Fixed.
pub const MAX_CODE_BYTES: usize = 256;
/// The reason of a snooze is truncated to this length.
pub const MAX_SNOOZE_REASON_BYTES: usize = 128;
/// Size of a checkpoint. Fixed.
pub const MAX_CHECKPOINT_BYTES: usize = 64 * 1024;
/// The largest value of the settings `max_payload` and `max_result`.
pub const MAX_PAYLOAD_CEILING_BYTES: u64 = 8 << 20;
/// Priorities range from 0 to 9, and 9 is delivered first. Fixed.
pub const MAX_PRIORITY: u32 = 9;
/// Stands for "no limit" in a setting that needs a number. It is the highest integer that JavaScript represents exactly.
pub const HIGHEST: u64 = (1 << 53) - 1;

/// Queues, routes, alerts and schedules in one declared topology.
pub const MAX_DECLARED: usize = 10_000;
/// Length of an attribute's name.
pub const MAX_ATTRIBUTE_NAME_BYTES: usize = 256;
/// Size of an attribute's value.
pub const MAX_ATTRIBUTE_BYTES: usize = 64 << 10;
pub const MAX_ATTRIBUTES: usize = 10_000;
/// Total size of all attributes: names, values, content types and labels.
pub const MAX_ATTRIBUTES_BYTES: usize = 64 << 20;
/// Attribute changes that a node buffers for watchers, and their total size.
pub const ATTRIBUTE_CHANGES_KEPT: usize = 10_000;
pub const ATTRIBUTE_CHANGES_KEPT_BYTES: usize = 16 << 20;
/// Attribute watches per node.
pub const MAX_ATTRIBUTE_WATCHES: usize = 10_000;
/// Published packages that a node buffers for all of its subscribers, and their total size.
pub const PUBLICATIONS_KEPT: usize = 4_096;
pub const PUBLICATIONS_KEPT_BYTES: usize = 64 << 20;
/// Live subscriptions per node.
pub const MAX_SUBSCRIPTIONS: usize = 10_000;
/// Packages queued for one subscriber, and their total size.
pub const SUBSCRIPTION_QUEUE: usize = 1_024;
pub const SUBSCRIPTION_QUEUE_BYTES: usize = 64 << 20;

/// Length of a subject or a glob pattern. Fixed.
pub const MAX_SUBJECT_BYTES: usize = 256;
/// Length of a route's regular expression, and its compiled size. Fixed.
pub const MAX_REGEX_BYTES: usize = 512;
pub const MAX_REGEX_PROGRAM_BYTES: usize = 32 << 10;
/// Total payload of all copies that one publish creates. Fixed.
pub const MAX_PUBLISH_BYTES: usize = 64 << 20;
/// Routes per cluster, routes with a regular expression, and kinds per route. Fixed.
pub const MAX_ROUTES: usize = 10_000;
pub const MAX_REGEX_ROUTES: usize = 1_000;
pub const MAX_KINDS_PER_ROUTE: usize = 64;
/// Kinds, content types or labels in each of a queue's admission rules. Fixed.
pub const MAX_NAMES_PER_RULE: usize = 64;
/// Size of a queue's JSON Schema. Fixed.
pub const MAX_SCHEMA_BYTES: usize = 64 << 10;
/// Regular expressions per schema, and the compiled size of each.
pub const MAX_SCHEMA_PATTERNS: usize = 64;
pub const MAX_SCHEMA_PATTERN_BYTES: usize = 64 << 10;
/// Size of a payload that is validated against a schema.
pub const MAX_SCHEMA_PAYLOAD_BYTES: usize = 1 << 20;
/// Work budget for validating one payload: a base number of steps, plus steps for each byte.
pub const SCHEMA_STEPS: u64 = 4_096;
pub const SCHEMA_STEPS_PER_BYTE: u64 = 16;
/// Nesting depth of subschemas during validation.
pub const MAX_SCHEMA_DEPTH: usize = 256;
/// Violations reported for one rejected package.
pub const MAX_VIOLATIONS: usize = 8;
/// Compiled schemas that a node caches.
pub const MAX_SCHEMAS_COMPILED: usize = 64;
/// Requests that are validated concurrently on separate threads. Others wait.
pub const MAX_CONCURRENT_SCHEMA_CHECKS: usize = 4;
/// Up to this many payloads, of this total size, are validated in the request's own task.
pub const SCHEMA_INLINE_PACKAGES: usize = 16;
pub const SCHEMA_INLINE_BYTES: usize = 16 << 10;
/// Alerts per cluster, kinds or alarms per alert, and the length of a webhook URL. Fixed.
pub const MAX_ALERTS: usize = 1_000;
pub const MAX_NAMES_PER_ALERT: usize = 64;
pub const MAX_WEBHOOK_BYTES: usize = 2_048;
/// Minimum time between two firings of an alert. Events in between are counted. Fixed.
pub const ALERT_PAUSE_MS: u64 = 1_000;
/// Length of the failure, rejection or alarm text that an alert quotes. Fixed.
pub const MAX_ALERT_DETAIL_BYTES: usize = 256;
/// Raised node alarms that the state machine tracks for alerts. Fixed.
pub const MAX_NODE_ALARMS: usize = 64;
/// Lease, attempts and capacity of the internal webhook queue. With the default backoff, retries last a day. Fixed.
pub const WEBHOOK_LEASE_MS: u64 = 30_000;
pub const WEBHOOK_ATTEMPTS: u32 = 300;
pub const WEBHOOKS_WAITING: u64 = 10_000;
/// The longest delay that a webhook's `Retry-After` header can request. Fixed.
pub const WEBHOOK_RETRY_AFTER_MS: u64 = 3_600_000;
/// Finished packages that the webhook queue retains.
pub const WEBHOOKS_KEPT: u64 = 1_000;
/// Packages per submit request.
pub const MAX_PACKAGES_PER_SUBMIT: usize = 1000;
/// Settlements (completions, failures, extensions and releases) per message.
pub const MAX_SETTLEMENTS_PER_MESSAGE: usize = 1000;
/// Packages that one command may change. A larger change runs as a sweep. Fixed.
pub const MAX_CHANGES_PER_COMMAND: usize = 1000;
/// Leases granted at the end of one log entry. The rest is deferred as match debt. Fixed.
pub const MAX_GRANTS_PER_BATCH: usize = 4096;
/// Every nth lease of a queue takes its oldest package regardless of priority, to prevent starvation. Fixed.
pub const OLDEST_EVERY: u64 = 16;
/// Generations of continuations in a row that can go before every priority, near a ceiling. Fixed.
pub const MAX_CONTINUATION_DEPTH: u32 = 200;

/// How often reconnecting can renew a lease that is not extended in between. Fixed.
pub const MAX_LEASE_RENEWALS: u8 = 4;
/// How often a running package can vanish with its worker, without evidence that it was the cause, before it is treated as
/// the cause anyway. Fixed.
pub const MAX_UNCOUNTED_LOSSES: u8 = 2;
/// Completions may exceed the memory budget by this fraction (1/n) with their children, so that a full cluster can drain.
/// Fixed.
pub const COMPLETION_HEADROOM_DIVISOR: u64 = 8;
/// Memory that a node needs for buffers and threads, whatever its state holds. Fixed.
pub const NODE_BASE_MEMORY_BYTES: u64 = 160 << 20;

/// The default and the largest `max_in_flight` of a session.
pub const DEFAULT_MAX_IN_FLIGHT: u32 = 64;
pub const MAX_IN_FLIGHT_CEILING: u32 = 1_000;
/// Leases that a Hello may list: the worker's credit, and as many unacknowledged settlements.
pub const MAX_LEASES_PER_HELLO: usize = 2 * MAX_IN_FLIGHT_CEILING as usize;
/// The default `max_in_flight_bytes` of a session.
pub const DEFAULT_MAX_IN_FLIGHT_BYTES: u64 = 16 << 20;
/// (Queue, kind) pairs per worker subscription. Fixed.
pub const MAX_LANES_PER_CLASS: usize = 64;
/// Distinct worker subscriptions per cluster. Fixed.
pub const MAX_CLASSES: usize = 1000;
/// The default limit on sessions.
pub const DEFAULT_MAX_SESSIONS: u32 = 10_000;
/// The default limit on queues.
pub const DEFAULT_MAX_QUEUES: u32 = 10_000;
/// Distinct kinds in a queue at one time. Fixed.
pub const MAX_KINDS_PER_QUEUE: usize = 10_000;
/// Kinds with a concurrency limit, per queue. Fixed.
pub const MAX_KIND_LIMITS: usize = 64;
/// Groups with limits of their own, per queue. Fixed.
pub const MAX_GROUP_LIMITS: usize = 1000;
/// Once a queue has this many pauses, only groups with packages can be paused. Fixed.
pub const MAX_EMPTY_GROUP_PAUSES: usize = 1000;
/// The default memory budget for packages.
pub const DEFAULT_MEMORY_BUDGET_BYTES: u64 = 4 << 30;
/// The default limit on tombstones.
pub const DEFAULT_DEDUP_BUDGET: u64 = 20_000_000;

/// The default `expire_after_idle` of a private queue, including one that is recreated implicitly. Fixed.
pub const PRIVATE_QUEUE_IDLE_MS: u64 = 300_000;
/// How long a session survives without a stream.
pub const DEFAULT_SESSION_GRACE_MS: u64 = 5_000;
/// How long a session survives without a stream after a leader change.
pub const DEFAULT_FAILOVER_GRACE_MS: u64 = 15_000;
/// The most that one log entry advances cluster time.
pub const MAX_TICK_STEP_MS: u64 = 1_000;
/// While timers are armed, the leader proposes a tick at least this often.
pub const TICK_EVERY_MS: u64 = 500;
/// Timers that are due within this time of each other share a tick.
pub const TICK_GAP_MS: u64 = 10;
/// Ticks proposed together while timers are overdue.
pub const MAX_TICKS_AT_ONCE: u64 = 16;

/// A batch (the commands of one log entry) is closed when it reaches this size.
pub const MAX_BATCH_BYTES: usize = 1 << 20;
/// Commands per batch.
pub const MAX_BATCH_COMMANDS: usize = 1024;
/// Packages that a batch settles or, if it settles none, submits. This bounds its apply time for small packages.
pub const MAX_BATCH_PACKAGES: usize = 8_192;
/// A follower with this many committed but unapplied entries stops yielding the CPU to other threads.
pub const MAX_ENTRIES_BEHIND_TO_YIELD: u64 = 16;
/// Batches that are proposed but not yet answered.
pub const MAX_PROPOSALS_IN_FLIGHT: usize = 6;
/// The lower limit for small batches that are proposed in quick succession.
pub const MAX_SMALL_PROPOSALS_IN_FLIGHT: usize = 2;
/// A small batch is exempt from that limit this long after the previous proposal.
pub const SMALL_PROPOSAL_GAP_MS: u64 = 2;
/// Commands waiting for a batch. Further ones fail with `OVERLOADED`.
pub const MAX_COMMANDS_WAITING: usize = 16 * 1024;
/// Total size of the commands waiting for a batch.
pub const MAX_BYTES_WAITING: usize = 64 << 20;
/// Background tasks wait this long for a proposal before they retry.
pub const PROPOSAL_DEADLINE_MS: u64 = 5_000;
/// A proposal that is not committed is reported as unknown after this. It allows for three flushes just short of a stall.
pub const COMMIT_DEADLINE_MS: u64 = 15_000;

/// The default and the largest page of packages. Pages of queues and workers always have the largest size.
pub const DEFAULT_LIST_PAGE: usize = 100;
pub const MAX_LIST_PAGE: usize = 1000;
/// Size of a page with more than one item. It fits the default receive limit of most gRPC clients.
pub const MAX_LIST_BYTES: usize = 2 << 20;
/// Packages that a list examines while it blocks apply, and in one call before it ends the page.
pub const LIST_SCAN_STEP: usize = 1000;
pub const MAX_LIST_SCAN: usize = 50_000;
/// The longest wait of a unary lease call.
pub const MAX_LEASE_WAIT_MS: u64 = 300_000;
/// A unary lease call returns packages up to this size, plus one more package.
pub const MAX_LEASE_RESPONSE_BYTES: u64 = 1 << 20;

/// Size of a gRPC message between a client and a node, in either direction.
pub const MAX_CLIENT_MESSAGE_BYTES: usize = 16 << 20;
/// Size of a gRPC message between nodes.
pub const MAX_PEER_MESSAGE_BYTES: usize = 32 << 20;
/// Packages, settlements, leases and declarations per request. A request with more is rejected before it is decoded.
pub const MAX_ITEMS_PER_MESSAGE: usize = 65_536;
/// Validation stops after finding this many problems in a request.
pub const MAX_PROBLEMS: usize = 1000;
/// Size of an error's message, of each text in its details, and of all its field violations. Errors are sent as gRPC
/// metadata, which many clients limit to 8 KiB.
pub const MAX_REFUSAL_BYTES: usize = 1024;
pub const MAX_REFUSAL_TEXT_BYTES: usize = 512;
pub const MAX_REFUSAL_FIELDS_BYTES: usize = 2048;
/// Size of the log entries in one append request.
pub const MAX_APPEND_BYTES: u64 = 2 << 20;
/// Bytes of package in one `Deliver`, unless it is a single one. A worker confirms whole messages, so this bounds the time
/// that it takes to distinguish a slow link from a worker that does not read.
pub const MAX_DELIVER_BYTES: usize = 128 << 10;
/// Messages queued for one client stream. A client that lags further is disconnected.
pub const MAX_STREAM_QUEUE: usize = 1024;
/// Packages per submit stream whose results the client has not read. An empty request counts as one.
pub const MAX_SUBMITS_PER_STREAM: usize = 65_536;
/// Settlement requests per worker stream whose responses the worker has not read.
pub const MAX_SETTLES_PER_STREAM: usize = 256;
/// Requests that arrive together on a stream are coalesced into one command, up to this many packages and bytes.
pub const MAX_COALESCED_PACKAGES: usize = 256;
pub const MAX_COALESCED_BYTES: usize = 128 << 10;
/// Calls per node that are waiting for a package or a queue.
pub const MAX_WAITERS: usize = 100_000;
/// gRPC streams per connection.
pub const MAX_STREAMS_PER_CONNECTION: u32 = 16_384;
/// Connections per listening socket.
pub const MAX_CONNECTIONS: usize = 30_000;
/// Client connections that share their threads with Raft. Further ones get other threads.
pub const CONNECTIONS_BESIDE_RAFT: usize = 512;
/// The listen backlog, which the system caps at `net.core.somaxconn`. Beyond it, clients retry after a second.
pub const LISTEN_BACKLOG: i32 = 4_096;
/// Package changes that a node buffers for watchers, and their approximate total size.
pub const CHANGES_KEPT: usize = 65_536;
pub const CHANGES_KEPT_BYTES: usize = 32 << 20;
/// Changes that a reader takes from that buffer at a time.
pub const CHANGES_PER_READ: usize = 1024;
/// Watchers and other readers of changes per node.
pub const MAX_CHANGE_READERS: usize = 10_000;
/// Events queued for one watcher, and their total size.
pub const WATCH_QUEUE: usize = 256;
pub const WATCH_QUEUE_BYTES: usize = 16 << 20;
/// A watcher that is far behind is disconnected after reading nothing for this long.
pub const WATCH_STALL_MS: u64 = 1_000;
/// An idle watcher receives a bookmark with its current revision this often.
pub const WATCH_BOOKMARK_MS: u64 = 10_000;
/// A watcher also receives a bookmark after this many changes that its filter excluded.
pub const WATCH_BOOKMARK_AFTER: u64 = 10_000;
/// Size of the history store's in-memory cache.
pub const HISTORY_CACHE_BYTES: u64 = 8 << 20;
/// The default age and size limits of the history.
pub const HISTORY_KEEP_MS: u64 = 7 * 24 * 3_600_000;
pub const HISTORY_MAX_BYTES: u64 = 256 << 20;
/// Larger results are omitted from the history.
pub const HISTORY_RESULT_BYTES: usize = 64 << 10;
/// Larger payloads are omitted from the history.
pub const HISTORY_PAYLOAD_BYTES: usize = 64 << 10;
/// The end of a run's log that is kept.
pub const RUN_LOG_BYTES: usize = 8 << 10;
/// Payloads, logs and durations that a node buffers until its history records them. The oldest are dropped.
pub const HISTORY_DETAILS_BYTES: usize = 32 << 20;
/// Packages that one search of the history examines per call.
pub const HISTORY_SEARCH_ROWS: u64 = 50_000;
/// Kinds that get their own metrics of runs, per queue and in total. Further ones share a series.
pub const MAX_KINDS_IN_METRICS_PER_QUEUE: usize = 100;
pub const MAX_KINDS_IN_METRICS: usize = 500;
/// Rows deleted per step when the history is trimmed.
pub const HISTORY_TRIM_ROWS: usize = 1_000;
/// The default and the largest page of history, and its approximate size limit.
pub const HISTORY_PAGE_DEFAULT: usize = 100;
pub const HISTORY_PAGE: usize = 1_000;
pub const HISTORY_PAGE_BYTES: usize = 4 << 20;
/// A page reports this many of a package's latest attempts, and this many of the latest gaps.
pub const HISTORY_ATTEMPTS: usize = 100;
pub const HISTORY_GAPS: usize = 100;
/// Writes and queries queued for the history thread. When the queue is full, the recorder waits.
pub const HISTORY_JOBS: usize = 64;
/// Open leases whose start time the history tracks. Further ones are recorded without a start time.
pub const HISTORY_LEASES: usize = 200_000;
/// Purged packages that never ran and get their own history rows, per queue and minute. The rest share one.
pub const HISTORY_PURGED_ROWS: u64 = 10_000;
/// Minimum time between two flushes of the history.
pub const HISTORY_FLUSH_MS: u64 = 1_000;
/// The history saves its position this often if it has nothing else to write.
pub const HISTORY_CHECKPOINT_MS: u64 = 10_000;
/// Delay before the history is retried after a disk error.
pub const HISTORY_RETRY_MS: u64 = 30_000;
/// Damaged history stores that are kept after being moved aside.
pub const HISTORY_DAMAGED_KEPT: usize = 2;
/// A history store that fails to open this many times is moved aside, even if the cause is unknown.
pub const HISTORY_OPEN_TRIES: u64 = 2;
/// Batches of effects queued between apply and dispatch. On overflow, every worker must reconnect.
pub const MAX_EFFECT_BATCHES: usize = 4096;

/// A worker that sends pings is disconnected after this much silence. With polling and commit delays, this stays under
/// 5 s, so its packages are reassigned within the session grace period plus 5 s.
pub const WORKER_SILENCE_MS: u64 = 4_000;
/// How often worker streams are checked for silence and lag.
pub const LIVENESS_EVERY_MS: u64 = 100;
/// How often the leader looks for prefetched packages that other workers could run.
pub const RECALL_EVERY_MS: u64 = 100;
/// If a worker releases nothing this long after a recall, the leader reclaims the packages.
pub const RECALL_TIMEOUT_MS: u64 = 1_000;
/// A worker resends a settlement that was refused for lack of space within this time, which is twice the retry delay of
/// `DISK_FULL`. Until then, nothing is reclaimed from it.
pub const RESULT_KEPT_MS: u64 = 10_000;
/// How often a node pings an idle client connection, and how long it waits for a response.
pub const KEEPALIVE_EVERY_MS: u64 = 2_000;
pub const KEEPALIVE_TIMEOUT_MS: u64 = 3_000;
/// The largest `Hello.max_silence`.
pub const MAX_WORKER_SILENCE_MS: u64 = 3_600_000;
/// Timeouts allow for transfers at these rates. They leave a margin below 1 Mbit/s for clients, and below 1 MiB/s shared
/// by two followers for peers.
pub const CLIENT_MIN_BYTES_PER_SECOND: u64 = 100_000;
pub const PEER_MIN_BYTES_PER_SECOND: u64 = 400_000;
/// The most bytes assumed to be in transit on one connection.
pub const MAX_BYTES_IN_TRANSIT: u64 = 16 << 20;
/// The largest HTTP/2 frame between client and node. Progress is visible only in whole frames, so one must cross the
/// slowest link well within the silence limits.
pub const CLIENT_FRAME_BYTES: u32 = 128 << 10;
/// A worker may release and request work this many times in a row without delay. Then the delay doubles up to the maximum.
pub const FREE_RELEASE_ROUNDS: u32 = 3;
pub const MAX_RELEASE_DELAY_MS: u64 = 1_000;
/// The deadline of a call that has none, unless it waits for a package or a queue.
pub const DEFAULT_CALL_DEADLINE_MS: u64 = 10_000;
/// How long a call waits for a leader, within its deadline.
pub const LEADER_WAIT_MS: u64 = 10_000;
/// Waiting calls that read their package's state concurrently. Others queue.
pub const MAX_CONCURRENT_WAIT_READS: usize = 64;
/// While calls wait for packages, the node checks this often that it is still in contact with the leader.
pub const WAIT_CHECK_MS: u64 = 5_000;
/// Finished sweeps whose results are kept for later calls.
pub const MAX_SWEEPS_REMEMBERED: usize = 1024;
/// Rates are not sampled if there are more queues than this.
pub const MAX_RATED_QUEUES: usize = 10_000;
/// Length of a group key or a unique key.
pub const MAX_KEY_BYTES: usize = 256;
/// Packages that one package can wait for, and the total size of their results that it gets.
pub const MAX_DEPENDENCIES: usize = 256;
pub const MAX_INPUT_BYTES: usize = 4 << 20;
/// The name of a schedule or a batch, which is the start of its packages' ids.
pub const MAX_TEMPLATE_NAME_BYTES: usize = 200;
/// The payload of a schedule's package or a batch's callback.
pub const MAX_TEMPLATE_PAYLOAD_BYTES: usize = 64 << 10;
/// The packages of all schedules together, and the callbacks of all batches together.
pub const MAX_TEMPLATES_BYTES: u64 = 64 << 20;
pub const MAX_SCHEDULES: usize = 50_000;
pub const MAX_BATCHES: usize = 100_000;
/// How long a finished or expired batch is kept.
pub const KEEP_BATCH_MS: u64 = 3_600_000;
/// A node keeps this many samples of its queues' activity, each with separate figures for the busiest queues.
pub const ACTIVITY_SAMPLES: usize = 360;
pub const ACTIVITY_QUEUES: usize = 1000;
/// `ListFailures` examines this many packages, and returns this many groups.
pub const MAX_FAILURES_EXAMINED: usize = 20_000;
pub const MAX_FAILURE_GROUPS: usize = 200;
/// The ids in a package filter.
pub const MAX_FILTER_IDS: usize = 1000;
/// The payload preview of a listed package.
pub const MAX_PREVIEW_BYTES: usize = 1024;
/// The steps and signals of a package, and the size of their names and values.
pub const MAX_STEPS: usize = 2048;
pub const MAX_STEP_BYTES: usize = 2 << 20;
/// The undos of a package, which count against neither of those.
pub const MAX_UNDOS: usize = 8192;
/// The unread messages of a package, and the size of their names and values.
pub const MAX_MAILBOX_MESSAGES: usize = 1_000;
pub const MAX_MAILBOX_BYTES: usize = 1 << 20;
/// The value of a signal or a message.
pub const MAX_SIGNAL_BYTES: usize = 256 << 10;
/// The message of a progress report.
pub const MAX_PROGRESS_BYTES: usize = 200;
/// A JSON request to the HTTP API: its size, which leaves room for base64, its nesting and its number of values.
pub const MAX_JSON_BYTES: usize = 24 << 20;
pub const MAX_JSON_DEPTH: usize = 32;
pub const MAX_JSON_VALUES: usize = 262_144;
/// A snapshot is taken after this much log has been written.
pub const SNAPSHOT_EVERY_LOG_BYTES: u64 = 256 << 20;
/// If the snapshot would be larger than that log, it is deferred until up to this many times as much is written.
pub const MAX_SNAPSHOT_DEFERRAL: u64 = 4;
/// Size of a log segment. The first is smaller, so that a new node starts quickly, and later ones grow to full size.
pub const SEGMENT_BYTES: u64 = 64 << 20;
pub const FIRST_SEGMENT_BYTES: u64 = 4 << 20;
/// Chunk size for writing zeros ahead of small flushes, and for checking that a segment is blank.
pub const SEGMENT_PIECE_BYTES: usize = 128 << 10;
/// A freed segment is kept this long for reuse, provided that the disk has this much free space.
pub const FREED_SEGMENT_KEPT_MS: u64 = 6_000;
pub const FREED_SEGMENT_MIN_FREE_BYTES: u64 = 4 * DISK_RESERVE_BYTES;
/// Large files are removed in steps of this size. For segments, a pause between steps lets the log use the disk.
pub const REMOVAL_STEP_BYTES: u64 = 4 << 20;
pub const SEGMENT_REMOVAL_PAUSE_MS: u64 = 12;
/// Size of the appended entries waiting for the flush thread. Beyond it, `append` waits.
pub const LOG_QUEUE_BYTES: usize = 64 << 20;
/// Size of one write to the log. A longer queue is written in several.
pub const MAX_FLUSH_BYTES: usize = 8 << 20;
/// Size of one read from a segment.
pub const LOG_READ_BYTES: u64 = 1 << 20;
/// At startup, about this much log is read ahead of apply, and at most as much waits to be confirmed as committed.
pub const REPLAY_AHEAD_BYTES: usize = 16 << 20;
/// On a full disk, the log retries allocating its next segment this often.
pub const LOG_RETRY_MS: u64 = 1_000;
/// Snapshots kept on disk, and the size of a frame in a snapshot file.
pub const SNAPSHOTS_KEPT: usize = 2;
pub const SNAPSHOT_FRAME_BYTES: usize = 256 << 10;
/// Consecutive tombstones of a queue that are written once and then shared between snapshots.
pub const TOMBSTONES_PER_STRETCH: u64 = 1 << 16;
/// The longest of the pauses that let other writers use the disk while a snapshot is written or removed.
pub const SNAPSHOT_PAUSE_MS: u64 = 8;
/// Size of the in-memory cache of the log's tail.
pub const LOG_CACHE_BYTES: usize = 8 << 20;
/// The cache shrinks to this size while apply and all followers keep up.
pub const LOG_CACHE_LEAN_BYTES: usize = 1 << 20;
/// After a cache miss, the cache keeps its full size for this many entries.
pub const LOG_CACHE_FULL_FOR_ENTRIES: u64 = 4_096;
/// Payloads up to this size stay in the state. Larger ones can move to disk, and do not count against the memory budget. Fixed.
pub const INLINE_PAYLOAD_BYTES: usize = 64;
/// The default size of a node's cache of larger payloads.
pub const PAYLOAD_CACHE_BYTES: u64 = 64 << 20;
/// The default of `limits.scrub_rate`.
pub const SCRUB_BYTES_PER_SECOND: u64 = 8 << 20;
/// Minimum disk space reserved for completions and snapshots.
pub const DISK_RESERVE_BYTES: u64 = 256 << 20;

/// Queues that get their own metrics. Further ones are only counted.
pub const MAX_QUEUES_IN_METRICS: usize = 500;

// The Rust SDK.

/// Seed addresses per client.
pub const CLIENT_MAX_ADDRESSES: usize = 64;
/// The default deadline of a call.
pub const CLIENT_CALL_DEADLINE_MS: u64 = 30_000;
/// Longer timeouts of calls, waits and drains are clamped to this (30 years), so that deadlines cannot overflow.
pub const CLIENT_FOREVER_MS: u64 = 30 * 365 * 24 * 3_600_000;
/// Timeout of one attempt of an idempotent call, after which another node is tried.
pub const CLIENT_TRY_MS: u64 = 2_500;
/// Timeout of one attempt of a wait. It is long so that idle waits are cheap; keepalives detect a dead node.
pub const CLIENT_WAIT_TRY_MS: u64 = 300_000;
/// Delay before a page is requested again from a lagging node.
pub const CLIENT_LIST_PAUSE_MS: u64 = 50;
/// The command line gives up after this if every address refuses the connection.
pub const CLIENT_REFUSED_MS: u64 = 1_000;
/// How long a call waits for a connection to one address.
pub const CLIENT_CONNECT_MS: u64 = 1_000;
/// The first and the longest delay between attempts.
pub const CLIENT_BACKOFF_FIRST_MS: u64 = 5;
pub const CLIENT_BACKOFF_MAX_MS: u64 = 1_000;
/// For this long after a failure, which covers a failover, delays are capped at the second value.
pub const CLIENT_BACKOFF_QUICK_FOR_MS: u64 = 2_000;
pub const CLIENT_BACKOFF_QUICK_MAX_MS: u64 = 40;
/// HTTP/2 flow-control windows of the SDK's connections.
pub const CLIENT_STREAM_WINDOW_BYTES: u32 = 8 << 20;
pub const CLIENT_CONNECTION_WINDOW_BYTES: u32 = 16 << 20;
/// The first and the longest pause before a leader that has failed is probed again. Requests use another node meanwhile.
pub const CLIENT_LEADER_RETRY_FIRST_MS: u64 = 1_000;
pub const CLIENT_LEADER_RETRY_MAX_MS: u64 = 30_000;
/// A search for a node tries the next address after this long.
pub const CLIENT_STAGGER_MS: u64 = 250;
/// Streams and waits on one connection. HTTP/2 proxies allow at least 100, which leaves some for short calls.
pub const CLIENT_LONG_CALLS_PER_CONNECTION: usize = 90;
/// Size of the packages or results in one message, unless it has only one.
pub const CLIENT_MESSAGE_BYTES: usize = 512 << 10;
/// Outgoing messages buffered per stream. A stream with a small batch size buffers more.
pub const CLIENT_STREAM_QUEUE: usize = 16;
/// The default number of unconfirmed packages of a `Submitter`.
pub const CLIENT_SUBMIT_WINDOW: usize = 4_096;
/// A `Submitter` accepts no package while its unconfirmed payloads have this size.
pub const CLIENT_SUBMIT_WINDOW_BYTES: usize = 64 << 20;
/// How often a worker pings, and how much silence makes it consider its stream dead.
pub const CLIENT_PING_EVERY_MS: u64 = 1_000;
pub const CLIENT_SILENCE_MS: u64 = 3_000;
/// When a response is this late, the client asks the other nodes who leads, and repeats that at the second interval.
pub const CLIENT_PROBE_AFTER_MS: u64 = 300;
pub const CLIENT_PROBE_INTERVAL_MS: u64 = 100;
/// If the response to a Hello does not begin within this time, another node is tried.
pub const CLIENT_WELCOME_MS: u64 = 2_500;
/// In a fleet of more workers than this, each waits for a random time before it reconnects.
pub const CLIENT_LARGE_FLEET: u32 = 250;
/// The longest such wait.
pub const CLIENT_RECONNECT_SPREAD_MS: u64 = 3_000;
/// How long a worker tries to attach before it gives up: initially, and after a disconnect.
pub const CLIENT_ATTACH_MS: u64 = 60_000;
pub const CLIENT_REATTACH_MS: u64 = 600_000;
/// A cancelled handler is dropped after this long.
pub const CLIENT_CANCEL_GRACE_MS: u64 = 5_000;
/// How long a draining worker waits for its handlers.
pub const CLIENT_DRAIN_MS: u64 = 300_000;
/// How long a drained worker waits for the server to close its stream.
pub const CLIENT_CLOSE_TIMEOUT_MS: u64 = 1_000;
/// Delay before a temporarily refused settlement is resent.
pub const CLIENT_RESEND_MS: u64 = 50;
/// A watch reconnects after receiving nothing for this long.
pub const CLIENT_WATCH_SILENCE_MS: u64 = 3 * WATCH_BOOKMARK_MS;
/// By default a worker prefetches as many packages as it finishes in this time plus two round trips, up to the second time.
pub const CLIENT_PREFETCH_MS: u64 = 100;
pub const CLIENT_PREFETCH_MAX_MS: u64 = 2_000;
/// A prefetched package starts only this soon after a response. An unanswered recall revokes it after `RECALL_TIMEOUT_MS`.
pub const CLIENT_START_WITHIN_MS: u64 = 750;
/// Pending extensions per lease.
pub const CLIENT_MAX_EXTENSIONS_WAITING: usize = 16;

// The command line.

/// The default number of packages that `wharf persist` has in flight.
pub const PERSIST_IN_FLIGHT: u32 = 256;
/// Lines that it remembers for deduplication, and how much of its files it reads back to find them.
pub const PERSIST_LINES_REMEMBERED: usize = 100_000;
pub const PERSIST_READ_BACK_BYTES: u64 = 256 << 20;
/// Components per manifest, and instances per component.
pub const MONITOR_MAX_COMPONENTS: usize = 1_000;
pub const MONITOR_MAX_INSTANCES: u32 = 1_000;
/// The first and the longest delay before a component is restarted, and the uptime that resets the delay.
pub const MONITOR_RESTART_FIRST_MS: u64 = 500;
pub const MONITOR_RESTART_MAX_MS: u64 = 30_000;
pub const MONITOR_STABLE_UPTIME_MS: u64 = 60_000;
/// Longer lines of a component's output are split.
pub const MONITOR_LINE_BYTES: usize = 16 << 10;
/// How long to wait for remaining output after a component exits. One of its children may keep the pipe open.
pub const MONITOR_OUTPUT_DRAIN_MS: u64 = 1_000;

/// The leader's heartbeat interval.
pub const HEARTBEAT_MS: u64 = 200;
/// The leader's lease lasts for the maximum. A follower that receives nothing starts an election after the lease plus a
/// random time in this range.
pub const ELECTION_MIN_MS: u64 = 300;
pub const ELECTION_MAX_MS: u64 = 500;
/// A follower stops reporting a leader after this long without contact.
pub const LEADER_SILENCE_MS: u64 = 2_000;
/// A node disconnects its watchers and subscribers after this long without a leader. Normal elections are faster.
pub const LEADERLESS_MS: u64 = 2_000;
/// Timeout for connecting to a peer.
pub const PEER_CONNECT_MS: u64 = 1_000;
/// A silent peer connection is pinged after the first time, and closed after the second has also passed.
pub const PEER_KEEPALIVE_MS: u64 = 1_000;
pub const PEER_KEEPALIVE_TIMEOUT_MS: u64 = 3_000;
/// The replication stream is closed if an append is not answered within this time.
pub const PEER_APPEND_TIMEOUT_MS: u64 = 5_000;
/// The longest delay of a commit notification. If entries follow each other faster, the next ones carry it.
pub const PEER_NOTICE_MS: u64 = 10;
/// Lazy replication: small entries for a follower that the quorum does not need wait up to this time and size.
pub const LAZY_HOLD_MS: u64 = 20;
pub const LAZY_HOLD_BYTES: usize = 32 << 10;
/// An entry that is not committed within the first time is sent at once, and lazy replication pauses for the second.
pub const LAZY_HEDGE_MS: u64 = 2;
pub const LAZY_RESUME_MS: u64 = 100;
/// The hold limits under a load of large entries, which apply whether or not those are committed.
pub const LAZY_HEAVY_HOLD_MS: u64 = 12;
pub const LAZY_HEAVY_HOLD_BYTES: usize = 1 << 20;
/// HTTP/2 flow-control windows and frame size between nodes.
pub const PEER_STREAM_WINDOW_BYTES: u32 = 8 << 20;
pub const PEER_CONNECTION_WINDOW_BYTES: u32 = 16 << 20;
pub const PEER_FRAME_BYTES: u32 = 1 << 20;
/// Chunk size and timeout of a snapshot transfer.
pub const SNAPSHOT_CHUNK_BYTES: usize = 1 << 20;
pub const SNAPSHOT_TRANSFER_MS: u64 = 600_000;
/// Log retained behind a snapshot, so that a follower can catch up from the log after a short absence.
pub const LOG_KEEP_BYTES: u64 = 64 << 20;
/// Size of one command. The API's own limits keep commands smaller.
pub const MAX_COMMAND_BYTES: usize = 24 << 20;
/// While completions arrive, submits are paced. Each settled package earns credit for one submit, and this much credit
/// can be saved. The second value is the rate that is allowed regardless of credit.
pub const MAX_SUBMIT_CREDIT: usize = MAX_BATCH_COMMANDS;
pub const SUBMITS_PER_MS_WHILE_BUSY: usize = 64;
/// Workers count as behind while their queues have more ready packages than this.
pub const BACKLOG_BEFORE_HOLD: u64 = 512;
/// Size of the submits in one batch while completions arrive.
pub const MAX_SUBMIT_BYTES_WHILE_BUSY: usize = MAX_BATCH_BYTES / 4;
/// With this many submits waiting, `ready` holds back further ones.
pub const SUBMITS_WAITING_BEFORE_HOLD: usize = 2 * MAX_BATCH_COMMANDS;
/// Read barriers queued for the next round. Further callers wait to join the queue.
pub const MAX_BARRIERS_WAITING: usize = 1024;
/// After a leader steps down, its pending proposals can still be answered for this long.
pub const STEP_DOWN_GRACE_MS: u64 = 300;
/// A peer's clock reading is ignored once it is this old.
pub const PEER_CLOCK_STALE_MS: u64 = 5_000;
/// A clock that differs from the quorum's by more than this raises CLOCK_SKEW.
pub const CLOCK_SKEW_MS: u64 = 2_000;
/// A node follows a step of its system clock only once the step has lasted this long.
pub const CLOCK_JUMP_HOLD_MS: u64 = 30_000;
/// A log flush that takes this long raises DISK_STALLED.
pub const DISK_STALL_MS: u64 = 5_000;
/// An alarm about a past event stays raised for this long.
pub const EVENT_ALARM_MS: u64 = 300_000;
/// The shortest interval at which replicas compare their state hashes.
pub const STATE_CHECK_MS: u64 = 60_000;
/// A peer counts as reachable for this long after its last response.
pub const PEER_REACHABLE_MS: u64 = 1_500;
/// Fast failover: minimum time between two elections started by one node.
pub const FAILOVER_EVERY_MS: u64 = 2_000;
/// Fast failover: how long each candidate waits for the one ranked before it.
pub const FAILOVER_STAGGER_MS: u64 = 40;
/// Fast failover: how long a peer has to detect the leader's loss itself.
pub const FAILOVER_ASK_MS: u64 = 60;
/// Fast failover: how long a node keeps asking whether the leader is gone. After that, the election timeout applies.
pub const FAILOVER_TRY_MS: u64 = 400;
/// Fast failover: for this long, vote requests state that the leader is gone.
pub const FAILOVER_VOTE_MS: u64 = 400;
/// Delay between bootstrap rounds.
pub const BOOTSTRAP_RETRY_MS: u64 = 150;
/// Timeout of a probe.
pub const PROBE_MS: u64 = 1_000;
/// Timeout for asking a recently unresponsive node whether it has subscribers.
pub const UNRESPONSIVE_PROBE_MS: u64 = 50;
/// Timeout of a leadership transfer.
pub const TRANSFER_MS: u64 = 5_000;
/// Members per cluster, including learners. The leader sends the whole log to each.
pub const MAX_MEMBERS: usize = 16;
/// A member within this many entries of the leader is caught up. Only then can a learner be promoted, or a voter count
/// towards the quorum that makes it safe to stop another node.
pub const CAUGHT_UP_ENTRIES: u64 = 1_000;
/// Length of a peer address (`host:port`).
pub const MAX_ADDR_BYTES: usize = 300;
/// Timeout of the leadership transfer at shutdown.
pub const SHUTDOWN_TRANSFER_MS: u64 = 2_000;
/// How long shutdown waits for Raft before it closes the log, on which Raft may be blocked.
pub const SHUTDOWN_RAFT_MS: u64 = 1_000;

/// Concurrent webhook requests of the leader.
pub const NOTIFY_IN_FLIGHT: u32 = 16;
/// Timeout of a webhook request, after which it is retried.
pub const NOTIFY_TIMEOUT_MS: u64 = 5_000;
/// The status line and headers of a response to a webhook, an identity provider's request or `wharf work --url`.
pub const HTTP_HEAD_BYTES: usize = 64 << 10;
/// The system's trusted CAs for webhooks are reloaded after this long.
pub const NOTIFY_CA_RELOAD_MS: u64 = 5_000;
/// How often the leader checks for webhooks to call and alarms to report.
pub const NOTIFY_POLL_MS: u64 = 500;
/// Delay before a temporarily refused settlement of a webhook call is resent.
pub const NOTIFY_RESEND_MS: u64 = 200;
/// Queues whose rejected submits are reported individually. The rest are reported together.
pub const MAX_REFUSING_QUEUES: usize = 64;

/// How long a stopping node waits for calls in progress.
pub const SHUTDOWN_CALLS_MS: u64 = 3_000;

/// Size of a health check response that the command line reads.
pub const MAX_HEALTH_RESPONSE_BYTES: u64 = 4 << 10;

/// Principals in a cluster.
pub const MAX_PRINCIPALS: usize = 1_000;
/// Quotas per cluster.
pub const MAX_QUOTAS: usize = 1_000;
/// Length of a principal's name.
pub const MAX_PRINCIPAL_BYTES: usize = 128;
/// Total length of a principal's permissions.
pub const MAX_PERMISSIONS_BYTES: usize = 3 << 10;
/// Length of a token that a user chooses.
pub const TOKEN_BYTES: std::ops::RangeInclusive<usize> = 20..=256;
/// How long a rotated token keeps working by default.
pub const TOKEN_OVERLAP_MS: u64 = 3_600_000;
/// How often expired credentials, and clients' token files, are checked.
pub const CREDENTIAL_CHECK_MS: u64 = 500;
/// How long a node waits for another, or itself, to apply a change of credentials.
pub const ACCESS_SYNC_MS: u64 = 1_000;
/// Calls with unknown credentials that wait for this node to catch up. Others are rejected at once.
pub const MAX_UNVERIFIED_CALLS: usize = 16;
/// Identity providers in a cluster.
pub const MAX_PROVIDERS: usize = 16;
/// Size of an identity provider's settings, of its discovery document, and of its key set.
pub const MAX_PROVIDER_BYTES: usize = 128 << 10;
/// Signing keys of an identity provider.
pub const MAX_PROVIDER_KEYS: usize = 100;
/// Length of a JWT. With the other headers, it fits the 16 KiB that a gRPC listener accepts.
pub const MAX_JWT_BYTES: usize = 12 << 10;
/// Verified JWTs that a node remembers, besides those of calls in progress.
pub const MAX_CACHED_JWTS: usize = 4_096;
/// A JWT is accepted this long before its `nbf` or `iat`, because its issuer's clock may be ahead.
pub const JWT_CLOCK_SKEW_MS: u64 = 60_000;
/// How often the leader fetches an identity provider's keys.
pub const KEY_REFRESH_MS: u64 = 300_000;
/// Minimum time between two fetches of an identity provider's keys.
pub const KEY_FETCH_INTERVAL_MS: u64 = 2_000;
/// Timeout for fetching an identity provider's discovery document and keys.
pub const KEY_FETCH_TIMEOUT_MS: u64 = 5_000;
/// Size of a request that needs no credentials: health checks and reflection.
pub const MAX_PUBLIC_REQUEST_BYTES: usize = 1 << 10;
/// A connection that has not finished its TLS handshake by then is closed.
pub const TLS_HANDSHAKE_MS: u64 = 10_000;
/// Size of a certificate, key or token file.
pub const MAX_SECRET_FILE_BYTES: u64 = 4 << 20;
/// A certificate raises an alarm this long before it expires, or in the last fifth of its lifetime if that is shorter.
pub const CERTIFICATE_WARNING_MS: u64 = 30 * 86_400_000;
/// Denials that a node writes to its audit log per second. It counts the rest.
pub const AUDIT_DENIALS_PER_SECOND: u64 = 20;
/// Audit records that wait for the disk.
pub const AUDIT_QUEUE: usize = 16_384;
/// The audit log is rotated at this size, and one previous file is kept.
pub const AUDIT_FILE_BYTES: u64 = 128 << 20;
/// Extra headers of a webhook.
pub const MAX_WEBHOOK_HEADERS: usize = 16;

/// Data in one frame of a backup file, and in one message of its stream.
pub const BACKUP_FRAME_BYTES: usize = 256 << 10;
/// A backup is abandoned when neither side has made progress for this long.
pub const BACKUP_STALL_MS: u64 = 60_000;
/// A node raises an alarm after this long without a leader or a quorum of reachable voters.
pub const NO_QUORUM_MS: u64 = 10_000;
/// More than any cluster advances its revision in a millisecond. A restored cluster starts at this rate times the time.
pub const REVISIONS_PER_MS: u64 = 10_000;
