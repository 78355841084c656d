//! Every bound of the product, by name. A test hits each one and reads its named reason, or sees what
//! it does; `tests/tidy.rs` lists the paces, which bound nothing.
//!
//! The machine must not read what may change between versions: numbers that apply reads are
//! defaults here and live in the state (`SetCluster`); those marked *fixed* are part of the
//! machine version.

/// Bytes in a queue name's part. Fixed.
pub const MAX_NAME_BYTES: usize = 200;
/// Bytes in a package id. Fixed.
pub const MAX_ID_BYTES: usize = 256;
/// Bytes in a kind, a worker's name, a session id, a content type. Fixed.
pub const MAX_WORD_BYTES: usize = 256;
/// Labels of a package or worker, and bytes in a key and a value. Fixed.
pub const MAX_LABELS: usize = 64;
pub const MAX_LABEL_KEY_BYTES: usize = 128;
pub const MAX_LABEL_VALUE_BYTES: usize = 1024;
/// Bytes in a failure's message or a cancel's reason; longer ones are cut. Fixed.
pub const MAX_MESSAGE_BYTES: usize = 4096;
/// Bytes in a failure's code; longer ones are cut. Fixed.
pub const MAX_CODE_BYTES: usize = 256;
/// Bytes in a checkpoint. Fixed.
pub const MAX_CHECKPOINT_BYTES: usize = 64 * 1024;
/// The hard upper bound of `max_payload` and `max_result`.
pub const MAX_PAYLOAD_CEILING_BYTES: u64 = 8 << 20;
/// Priorities are 0 to 9, 9 first. Fixed.
pub const MAX_PRIORITY: u32 = 9;

/// Queues and routes of one declared topology.
pub const MAX_DECLARED: usize = 10_000;
/// Bytes of an attribute's name.
pub const MAX_ATTRIBUTE_NAME_BYTES: usize = 256;
/// Bytes of an attribute's value.
pub const MAX_ATTRIBUTE_BYTES: usize = 64 << 10;
pub const MAX_ATTRIBUTES: usize = 10_000;
/// Names, values, content types and labels of all attributes.
pub const MAX_ATTRIBUTES_BYTES: usize = 64 << 20;
/// Changes of attributes that a node keeps for those who watch.
pub const ATTRIBUTE_CHANGES_KEPT: usize = 10_000;
/// Their bytes.
pub const ATTRIBUTE_CHANGES_KEPT_BYTES: usize = 16 << 20;
/// Streams of one node that watch attributes.
pub const MAX_ATTRIBUTE_WATCHES: usize = 10_000;
/// Packages that were published and not heard yet, of all listeners of a node together.
pub const PUBLICATIONS_KEPT: usize = 4_096;
/// Their bytes.
pub const PUBLICATIONS_KEPT_BYTES: usize = 64 << 20;
/// Subscriptions of one node.
pub const MAX_SUBSCRIPTIONS: usize = 10_000;
/// Packages that wait for one listener.
pub const SUBSCRIPTION_QUEUE: usize = 1_024;
/// Their bytes.
pub const SUBSCRIPTION_QUEUE_BYTES: usize = 64 << 20;

/// A subject of a publish, and a pattern of words. Fixed.
pub const MAX_SUBJECT_BYTES: usize = 256;
/// A route's regular expression, and what it may become when it is compiled. Fixed.
pub const MAX_REGEX_BYTES: usize = 512;
pub const MAX_REGEX_PROGRAM_BYTES: usize = 32 << 10;
/// Payloads of all copies of one publish: so much is copied in one step at most. Fixed.
pub const MAX_PUBLISH_BYTES: usize = 64 << 20;
/// Routes of a cluster, those with regular expressions among them, and kinds that one names. Fixed.
pub const MAX_ROUTES: usize = 10_000;
pub const MAX_REGEX_ROUTES: usize = 1_000;
pub const MAX_KINDS_A_ROUTE: usize = 64;
/// Kinds, content types and labels that a queue's rules at the door name, each. Fixed.
pub const MAX_NAMES_A_RULE: usize = 64;
/// Bytes of a queue's JSON Schema. Fixed.
pub const MAX_SCHEMA_BYTES: usize = 64 << 10;
/// Patterns in a schema, and what one may become when it is compiled.
pub const MAX_SCHEMA_PATTERNS: usize = 64;
pub const MAX_SCHEMA_PATTERN_BYTES: usize = 64 << 10;
/// A payload that is checked against a schema.
pub const MAX_SCHEMA_PAYLOAD_BYTES: usize = 1 << 20;
/// Steps that checking a payload may take: so many, and for each of its bytes.
pub const SCHEMA_STEPS: u64 = 4_096;
pub const SCHEMA_STEPS_A_BYTE: u64 = 16;
/// Schemas within each other while one payload is checked.
pub const MAX_SCHEMA_DEPTH: usize = 256;
/// Broken rules of one package that a refusal tells.
pub const MAX_VIOLATIONS: usize = 8;
/// Schemas that a node keeps compiled.
pub const MAX_SCHEMAS_COMPILED: usize = 64;
/// Requests whose payloads are checked at once on threads of their own; the others wait.
pub const SCHEMA_CHECKS_AT_ONCE: usize = 4;
/// Payloads that are checked where they are read: so many at most, of so many bytes together.
pub const SCHEMA_INLINE_PACKAGES: usize = 16;
pub const SCHEMA_INLINE_BYTES: usize = 16 << 10;
/// Alerts of a cluster, kinds or alarms that one names, and bytes of a webhook's URL. Fixed.
pub const MAX_ALERTS: usize = 1_000;
pub const MAX_NAMES_AN_ALERT: usize = 64;
pub const MAX_WEBHOOK_BYTES: usize = 2_048;
/// An alert fires at most so often; what happens meanwhile is counted. Fixed.
pub const ALERT_PAUSE_MS: u64 = 1_000;
/// What an alert quotes of a failure, a refusal or an alarm. Fixed.
pub const MAX_ALERT_DETAIL_BYTES: usize = 256;
/// Alarms of nodes that alerts hear of at once. Fixed.
pub const MAX_NODE_ALARMS: usize = 64;
/// Settings of the queue whose packages call webhooks: with the default backoff, tries for a day. Fixed.
pub const WEBHOOK_LEASE_MS: u64 = 30_000;
pub const WEBHOOK_ATTEMPTS: u32 = 300;
pub const WEBHOOKS_WAITING: u64 = 10_000;
/// The longest delay that a webhook's `Retry-After` header can request. Fixed.
pub const WEBHOOK_RETRY_AFTER_MS: u64 = 3_600_000;
pub const WEBHOOKS_KEPT: u64 = 1_000;
/// Packages in one submit call.
pub const MAX_PACKAGES_A_SUBMIT: usize = 1000;
/// Settlements (completions, failures, extensions, releases) in one message.
pub const MAX_SETTLEMENTS_A_MESSAGE: usize = 1000;
/// Packages that one command may change; more becomes a sweep. Fixed.
pub const MAX_CHANGES_A_COMMAND: usize = 1000;
/// Grants that the matching after one batch may make; more becomes match debt. Fixed.
pub const MAX_GRANTS_A_BATCH: usize = 4096;
/// Every so many grants of a queue the oldest head is taken, whatever its priority. Fixed.
pub const OLDEST_EVERY: u64 = 16;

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

/// A session's `max_in_flight`: default and ceiling.
pub const DEFAULT_MAX_IN_FLIGHT: u32 = 64;
pub const MAX_IN_FLIGHT_CEILING: u32 = 1_000;
/// Leases that a Hello may name: those in hand, and as many that were settled without an answer yet.
pub const MAX_HELD_IN_A_HELLO: usize = 2 * MAX_IN_FLIGHT_CEILING as usize;
/// A session's `max_in_flight_bytes` by default.
pub const DEFAULT_MAX_IN_FLIGHT_BYTES: u64 = 16 << 20;
/// Queues times kinds that one subscription may name. Fixed.
pub const MAX_LANES_A_CLASS: usize = 64;
/// Different subscriptions at once. Fixed.
pub const MAX_CLASSES: usize = 1000;
/// Sessions at once, by default.
pub const DEFAULT_MAX_SESSIONS: u32 = 10_000;
/// Queues, by default.
pub const DEFAULT_MAX_QUEUES: u32 = 10_000;
/// Kinds known at once in one queue. Fixed.
pub const MAX_KINDS_A_QUEUE: usize = 10_000;
/// Bytes of packages held in memory, by default.
pub const DEFAULT_MEMORY_BUDGET_BYTES: u64 = 4 << 30;
/// Tombstones at once, by default.
pub const DEFAULT_DEDUP_BUDGET: u64 = 20_000_000;

/// A queue created without a name goes after so long without a worker, unless it says otherwise; so does one of
/// such a name that is made again as it is named. Fixed.
pub const PRIVATE_QUEUE_IDLE_MS: u64 = 300_000;
/// A session without a stream is closed after this.
pub const DEFAULT_SESSION_GRACE_MS: u64 = 5_000;
/// The same after a change of leader.
pub const DEFAULT_FAILOVER_GRACE_MS: u64 = 15_000;
/// The state's ticks pass the last applied ones by at most this in one batch.
pub const MAX_TICK_STEP_MS: u64 = 1_000;
/// While timers are armed the leader proposes a tick at least so often.
pub const TICK_EVERY_MS: u64 = 500;
/// Timers that follow each other more closely than this share a tick.
pub const TICK_GAP_MS: u64 = 10;
/// Ticks that are proposed at once while timers are overdue.
pub const MAX_TICKS_AT_ONCE: u64 = 16;

/// Bytes in one batch; a group closes when it is reached.
pub const MAX_BATCH_BYTES: usize = 1 << 20;
/// Commands in one batch.
pub const MAX_BATCH_COMMANDS: usize = 1024;
/// Packages that one batch settles, or submits while none are settled: small rows would fill it with more than is applied in a moment.
pub const MAX_BATCH_PACKAGES: usize = 8_192;
/// A follower that has so many committed entries yet to apply leaves the processor to nobody.
pub const MAX_ENTRIES_BEHIND_TO_YIELD: u64 = 16;
/// Batches proposed and not yet answered.
pub const MAX_PROPOSALS_IN_FLIGHT: usize = 6;
/// The same of small ones that follow each other closely.
pub const MAX_SMALL_PROPOSALS_IN_FLIGHT: usize = 2;
/// So long after the one before, a small one may take any slot.
pub const SMALL_PROPOSAL_GAP_MS: u64 = 2;
/// Commands that wait for a batch; more are answered `OVERLOADED`.
pub const MAX_COMMANDS_WAITING: usize = 16 * 1024;
/// Bytes of commands that wait for a batch.
pub const MAX_BYTES_WAITING: usize = 64 << 20;
/// Background tasks wait this long for a proposal before they retry.
pub const PROPOSAL_DEADLINE_MS: u64 = 5_000;
/// A proposal that is not committed is reported as unknown after this. It allows for three flushes just short of a stall.
pub const COMMIT_DEADLINE_MS: u64 = 15_000;

/// Packages in one page of a list: by default and at most. Queues and workers: always at most.
pub const DEFAULT_LIST_PAGE: usize = 100;
pub const MAX_LIST_PAGE: usize = 1000;
/// Bytes in one page of a list, unless it is a single item: what most gRPC clients take without being
/// told of more.
pub const MAX_LIST_BYTES: usize = 2 << 20;
/// Packages that a list looks at while apply waits, and in one call; then the page is closed.
pub const LIST_LOOKS_AT_ONCE: usize = 1000;
pub const MAX_LIST_LOOKS: usize = 50_000;
/// How long a call for work may wait.
pub const MAX_LEASE_WAIT_MS: u64 = 300_000;
/// Bytes of packages that one call for work leases, and one package more.
pub const MAX_LEASE_ANSWER_BYTES: u64 = 1 << 20;

/// One gRPC message between client and node, either way.
pub const MAX_CLIENT_MESSAGE_BYTES: usize = 16 << 20;
/// One gRPC message between nodes.
pub const MAX_PEER_MESSAGE_BYTES: usize = 32 << 20;
/// Packages, settlements, leases and declared things in one request; one with more is not read.
pub const MAX_ITEMS_A_MESSAGE: usize = 65_536;
/// Problems of one request that are looked for.
pub const MAX_PROBLEMS: usize = 1000;
/// Bytes of a refusal's message, of one text that it names, and of all fields that it names: a refusal travels in
/// headers, of which many clients take 8 KiB.
pub const MAX_REFUSAL_BYTES: usize = 1024;
pub const MAX_REFUSAL_TEXT_BYTES: usize = 512;
pub const MAX_REFUSAL_FIELDS_BYTES: usize = 2048;
/// Bytes of log entries in one append.
pub const MAX_APPEND_BYTES: u64 = 2 << 20;
/// Bytes of package in one `Deliver`, unless it is a single one. A worker confirms whole messages, so this bounds the time
/// that it takes to distinguish a slow link from a worker that does not read.
pub const MAX_DELIVER_BYTES: usize = 128 << 10;
/// Messages queued for one stream to a client; a reader that lags further is cut off.
pub const MAX_STREAM_QUEUE: usize = 1024;
/// Packages of one submit stream whose answers its client has not taken; an empty request counts as one.
pub const MAX_SUBMITS_IN_FLIGHT_A_STREAM: usize = 65_536;
/// Settling requests of one worker stream whose answer was not yet taken by its reader.
pub const MAX_SETTLES_IN_FLIGHT_A_STREAM: usize = 256;
/// Requests of one stream that arrived together become one command, of so many packages and bytes at most.
pub const MAX_JOINED_PACKAGES: usize = 256;
pub const MAX_JOINED_BYTES: usize = 128 << 10;
/// Calls that wait for a package or queue at once, on one node.
pub const MAX_WAITERS: usize = 100_000;
/// gRPC streams a connection.
pub const MAX_STREAMS_A_CONNECTION: u32 = 16_384;
/// Connections a listener.
pub const MAX_CONNECTIONS: usize = 30_000;
/// Client connections that share their threads with Raft. Further ones get other threads.
pub const CONNECTIONS_BESIDE_RAFT: usize = 512;
/// Connections that wait to be accepted, as far as the system allows (`net.core.somaxconn`). More try again after a second.
pub const LISTEN_BACKLOG: i32 = 4_096;
/// Changes of packages that a node keeps for watchers, and about how many bytes they may hold.
pub const CHANGES_KEPT: usize = 65_536;
pub const CHANGES_KEPT_BYTES: usize = 32 << 20;
/// Changes that a reader takes at once.
pub const CHANGES_A_READ: usize = 1024;
/// Watchers, and others who follow the changes, on one node.
pub const MAX_CHANGE_READERS: usize = 10_000;
/// Events on their way to one watcher.
pub const WATCH_QUEUE: usize = 256;
/// Their bytes.
pub const WATCH_QUEUE_BYTES: usize = 16 << 20;
/// A watcher far behind that takes nothing for so long is cut off.
pub const WATCH_STALL_MS: u64 = 1_000;
/// An idle watcher is told so often how far it is.
pub const WATCH_BOOKMARK_MS: u64 = 10_000;
/// After so many changes that were not for it a watcher is told how far it is.
pub const WATCH_BOOKMARK_AFTER: u64 = 10_000;
/// Bytes of history that sled keeps in memory.
pub const HISTORY_CACHE_BYTES: u64 = 8 << 20;
/// How long and how much history is kept, by default.
pub const HISTORY_KEEP_MS: u64 = 7 * 24 * 3_600_000;
pub const HISTORY_MAX_BYTES: u64 = 256 << 20;
/// A result larger than this is left out of history.
pub const HISTORY_RESULT_BYTES: usize = 64 << 10;
/// Rows that go at once when history is trimmed.
pub const HISTORY_TRIM_ROWS: usize = 1_000;
/// Packages in a page of history by default and at most, and about how many bytes.
pub const HISTORY_PAGE_DEFAULT: usize = 100;
pub const HISTORY_PAGE: usize = 1_000;
pub const HISTORY_PAGE_BYTES: usize = 4 << 20;
/// The latest attempts of a package, and the latest gaps, that a page tells.
pub const HISTORY_ATTEMPTS: usize = 100;
pub const HISTORY_GAPS: usize = 100;
/// Writes and questions that wait for the thread that keeps history; past that its reader waits.
pub const HISTORY_JOBS: usize = 64;
/// Begins of leases that history remembers until they end; of more the begin is not known.
pub const HISTORY_LEASES: usize = 200_000;
/// Written history is flushed so often, at most.
pub const HISTORY_FLUSH_MS: u64 = 1_000;
/// How far history has come is written down so often if nothing else is.
pub const HISTORY_COVER_MS: u64 = 10_000;
/// A history whose disk failed is tried again after this.
pub const HISTORY_RETRY_MS: u64 = 30_000;
/// Damaged histories that were set aside and are kept.
pub const HISTORY_DAMAGED_KEPT: usize = 2;
/// A history that could not be opened so often is set aside, though nobody knows why.
pub const HISTORY_OPEN_TRIES: u64 = 2;
/// Batches of effects between apply and dispatch; past that each worker says Hello again.
pub const MAX_EFFECT_BATCHES: usize = 4096;

/// The stream of a worker that pings is silent for so long: cut off. With the looks in between, the commands that
/// follow and a busy machine, less than 5 s pass, so that what a worker held is elsewhere within its
/// grace and 5 s.
pub const WORKER_SILENCE_MS: u64 = 4_000;
/// Silence and lag of worker streams are looked at so often.
pub const LIVENESS_EVERY_MS: u64 = 100;
/// Prefetch that others could work on is looked for so often.
pub const RECALL_EVERY_MS: u64 = 100;
/// A recall that brought nothing for so long becomes a reclaim.
pub const RECALL_ANSWER_MS: u64 = 1_000;
/// A worker sends a settlement that found no room again within this, twice what `DISK_FULL` bids it wait. Until then
/// nothing is reclaimed from it.
pub const RESULT_KEPT_MS: u64 = 10_000;
/// HTTP/2 pings on an idle connection of a client or peer, and how long their answer may take.
pub const KEEPALIVE_EVERY_MS: u64 = 2_000;
pub const KEEPALIVE_ANSWER_MS: u64 = 3_000;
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
/// A call without a deadline of its own has this one, unless it waits for a package or queue.
pub const DEFAULT_CALL_DEADLINE_MS: u64 = 10_000;
/// A call waits for a leader at most so long, within its deadline.
pub const LEADER_WAIT_MS: u64 = 10_000;
/// Calls that wait for packages look so many at once; the others look next.
pub const WAIT_LOOKS_AT_ONCE: usize = 64;
/// While calls wait for packages, a node looks so often whether it still hears the leader.
pub const WAIT_CHECK_MS: u64 = 5_000;
/// The ends of so many sweeps are remembered for calls that come to ask.
pub const MAX_SWEEPS_REMEMBERED: usize = 1024;
/// Past so many queues, rates are no longer sampled.
pub const MAX_RATED_QUEUES: usize = 10_000;
/// Group keys and unique keys.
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
/// The value of a signal.
pub const MAX_SIGNAL_BYTES: usize = 256 << 10;
/// The message of a progress report.
pub const MAX_PROGRESS_BYTES: usize = 200;
/// A JSON request to the HTTP API: its size, which leaves room for base64, its nesting and its number of values.
pub const MAX_JSON_BYTES: usize = 24 << 20;
pub const MAX_JSON_DEPTH: usize = 32;
pub const MAX_JSON_VALUES: usize = 262_144;
/// Log bytes after which a snapshot is taken.
pub const SNAPSHOT_EVERY_LOG_BYTES: u64 = 256 << 20;
/// While a snapshot would be larger than that log, it waits for up to so many times as much.
pub const MAX_SNAPSHOT_DEFERRAL: u64 = 4;
/// A log segment; the very first one is smaller, so that a new node starts at once, and those behind it grow.
pub const SEGMENT_BYTES: u64 = 64 << 20;
pub const FIRST_SEGMENT_BYTES: u64 = 4 << 20;
/// So many zeros are written ahead of small flushes at a time, and read at a time to see whether a segment is blank.
pub const SEGMENT_PIECE_BYTES: usize = 128 << 10;
/// A freed segment waits so long to be written again, unless the disk has less room than this.
pub const FREED_SEGMENT_KEPT_MS: u64 = 6_000;
pub const FREED_SEGMENT_ROOM_BYTES: u64 = 4 * DISK_RESERVE_BYTES;
/// Large files are removed in such pieces; between those of a segment the disk is left to the log for so long.
pub const REMOVED_AT_ONCE_BYTES: u64 = 4 << 20;
pub const SEGMENT_REMOVAL_REST_MS: u64 = 12;
/// Bytes of appended entries that wait for the flush thread; past that `append` waits.
pub const LOG_QUEUE_BYTES: usize = 64 << 20;
/// Bytes in one write of the log; a longer queue takes several.
pub const MAX_FLUSH_BYTES: usize = 8 << 20;
/// Bytes read from a segment at once.
pub const LOG_READ_BYTES: u64 = 1 << 20;
/// At a start, about so many bytes of entries are read ahead of apply, and at most as many wait to be named as committed.
pub const REPLAY_AHEAD_BYTES: usize = 32 << 20;
/// On a full disk the log looks for room for its next segment this often.
pub const LOG_RETRY_MS: u64 = 1_000;
/// Snapshots kept on disk, and bytes in a frame of one.
pub const SNAPSHOTS_KEPT: usize = 2;
pub const SNAPSHOT_FRAME_BYTES: usize = 256 << 10;
/// So many tombstones of a queue are written once, for all snapshots that have them.
pub const TOMBSTONES_A_STRETCH: u64 = 1 << 16;
/// While a snapshot is written or removed, the disk is left to others for so long at the most, again and again.
pub const SNAPSHOT_REST_MS: u64 = 8;
/// Bytes of the log's tail that stay in memory, at the most.
pub const LOG_CACHE_BYTES: usize = 8 << 20;
/// The same while apply and all followers keep up.
pub const LOG_CACHE_LEAN_BYTES: usize = 1 << 20;
/// After a reader had to go to the disk, the whole cache is used for so many entries.
pub const LOG_CACHE_FULL_FOR_ENTRIES: u64 = 4_096;
/// Payloads up to this size stay in the state. Larger ones can move to disk, and do not count against the memory budget. Fixed.
pub const INLINE_PAYLOAD_BYTES: usize = 64;
/// Bytes of larger payloads that a node keeps in memory, by default.
pub const PAYLOAD_CACHE_BYTES: u64 = 64 << 20;
/// The default of `limits.scrub_rate`.
pub const SCRUB_BYTES_PER_SECOND: u64 = 8 << 20;
/// Disk space set aside for completions and snapshots, at least.
pub const DISK_RESERVE_BYTES: u64 = 256 << 20;

/// Queues that metrics name; more are only counted.
pub const MAX_QUEUES_IN_METRICS: usize = 500;
// The SDK (`client`).

/// Addresses that one client may be given.
pub const CLIENT_MAX_ADDRESSES: usize = 64;
/// A call's deadline, unless its caller sets another.
pub const CLIENT_CALL_DEADLINE_MS: u64 = 30_000;
/// A call, a wait or a drain that is given more time than this, 30 years, has this.
pub const CLIENT_FOREVER_MS: u64 = 30 * 365 * 24 * 3_600_000;
/// One try of a call that is safe to repeat waits so long before another node is asked.
pub const CLIENT_TRY_MS: u64 = 2_500;
/// One try of a wait; each longer wait is several. Long, so that many idle waits cost nothing: a node
/// that dies is noticed by its connection.
pub const CLIENT_WAIT_TRY_MS: u64 = 300_000;
/// Pause before a node that lags is asked again for the same page.
pub const CLIENT_LIST_PAUSE_MS: u64 = 50;
/// The command line gives up after this if every address refuses the connection.
pub const CLIENT_REFUSED_MS: u64 = 1_000;
/// A connection is up after this, or another address is tried.
pub const CLIENT_CONNECT_MS: u64 = 1_000;
/// The first and the longest pause between tries.
pub const CLIENT_BACKOFF_FIRST_MS: u64 = 5;
pub const CLIENT_BACKOFF_MAX_MS: u64 = 1_000;
/// For so long after a break pauses stay short: a failover is over by then.
pub const CLIENT_BACKOFF_QUICK_FOR_MS: u64 = 2_000;
pub const CLIENT_BACKOFF_QUICK_MAX_MS: u64 = 40;
/// HTTP/2 windows of the SDK's connections.
pub const CLIENT_STREAM_WINDOW_BYTES: u32 = 8 << 20;
pub const CLIENT_CONNECTION_WINDOW_BYTES: u32 = 16 << 20;
/// A leader that was named but cannot be reached is not tried again for so long: briefly if the
/// client was given its address, else long, for then it probably never can be.
pub const CLIENT_AVOID_SEED_MS: u64 = 1_000;
pub const CLIENT_AVOID_LEADER_MS: u64 = 30_000;
/// Bytes of packages or results that the SDK puts into one message, unless it is a single one.
pub const CLIENT_MESSAGE_BYTES: usize = 512 << 10;
/// Messages that wait for the network on one of the SDK's streams; more where each may hold only a few packages.
pub const CLIENT_STREAM_QUEUE: usize = 16;
/// Packages submitted by a `Submitter` and not yet confirmed, unless its owner sets another number.
pub const CLIENT_SUBMIT_WINDOW: usize = 4_096;
/// A worker sends a sign of life so often, and takes its stream for dead after so long a silence.
pub const CLIENT_PING_EVERY_MS: u64 = 1_000;
pub const CLIENT_SILENCE_MS: u64 = 3_000;
/// Who owes an answer and is silent for so long is doubted: the other nodes are asked who leads, and
/// again after the second.
pub const CLIENT_DOUBT_MS: u64 = 300;
pub const CLIENT_DOUBT_AGAIN_MS: u64 = 100;
/// The response to a Hello begins within this, or another node is tried.
pub const CLIENT_WELCOME_MS: u64 = 2_500;
/// In a fleet of more workers than this, each waits for a random time before it reconnects.
pub const CLIENT_LARGE_FLEET: u32 = 250;
/// The longest such wait.
pub const CLIENT_RECONNECT_SPREAD_MS: u64 = 3_000;
/// A worker gives up when it could not attach for so long: the first time, and later.
pub const CLIENT_ATTACH_MS: u64 = 60_000;
pub const CLIENT_REATTACH_MS: u64 = 600_000;
/// A handler that was cancelled is dropped after this.
pub const CLIENT_CANCEL_GRACE_MS: u64 = 5_000;
/// A draining worker waits so long for its handlers.
pub const CLIENT_DRAIN_MS: u64 = 300_000;
/// A worker that leaves waits so long for the cluster's goodbye.
pub const CLIENT_GOODBYE_MS: u64 = 1_000;
/// A settlement that the cluster could not take now is sent again after this.
pub const CLIENT_RESEND_MS: u64 = 50;
/// A watch that hears nothing for so long goes on elsewhere.
pub const CLIENT_WATCH_SILENCE_MS: u64 = 3 * WATCH_BOOKMARK_MS;
/// By default a worker prefetches as many packages as it finishes in this time.
pub const CLIENT_PREFETCH_MS: u64 = 100;
/// Extensions of one lease that wait for their turn.
pub const CLIENT_MAX_EXTENSIONS_WAITING: usize = 16;

// The command line (`cli`).

/// Packages that `wharf persist` has under way at once, unless it is told another number.
pub const PERSIST_IN_FLIGHT: u32 = 256;
/// Lines that it remembers, so that none is written twice, and bytes of files that it reads back for them.
pub const PERSIST_LINES_REMEMBERED: usize = 100_000;
pub const PERSIST_READ_BACK_BYTES: u64 = 256 << 20;
/// Components of a manifest, and instances of one.
pub const MONITOR_MAX_COMPONENTS: usize = 1_000;
pub const MONITOR_MAX_INSTANCES: u32 = 1_000;
/// The pause before a component is started again: the first, the longest, and how long it must have run for the
/// next to be the first.
pub const MONITOR_RESTART_FIRST_MS: u64 = 500;
pub const MONITOR_RESTART_MAX_MS: u64 = 30_000;
pub const MONITOR_RAN_WELL_MS: u64 = 60_000;
/// A line that a component writes is broken after this.
pub const MONITOR_LINE_BYTES: usize = 16 << 10;
/// What a component wrote last is waited for so long once it has ended: a child of its own may hold the other end.
pub const MONITOR_LAST_WORDS_MS: u64 = 1_000;

/// The leader speaks at least so often.
pub const HEARTBEAT_MS: u64 = 200;
/// A leader's lease lasts for the second of these. A follower that hears nothing stands for election
/// after the lease and a random time between the two.
pub const ELECTION_MIN_MS: u64 = 300;
pub const ELECTION_MAX_MS: u64 = 500;
/// A follower that nothing has connected to its leader for so long names none.
pub const LEADER_UNHEARD_MS: u64 = 2_000;
/// A node that has named none for so long sends its watchers and listeners away. No ordinary election takes that long.
pub const LEADERLESS_MS: u64 = 2_000;
/// A connection to a peer is made within this.
pub const PEER_CONNECT_MS: u64 = 1_000;
/// A silent connection to a peer is probed after this, and given up after that.
pub const PEER_KEEPALIVE_MS: u64 = 1_000;
pub const PEER_KEEPALIVE_TIMEOUT_MS: u64 = 3_000;
/// An append that waits for its answer longer than this ends the stream.
pub const PEER_ANSWER_MS: u64 = 5_000;
/// While entries follow each other by less than this, a follower hears of a commit with the next ones; no later
/// than this.
pub const PEER_NOTICE_MS: u64 = 3;
/// A follower that the quorum does without gets small entries together: so much later, and of so many bytes, at most.
pub const SPARE_HOLD_MS: u64 = 8;
pub const SPARE_HOLD_BYTES: usize = 32 << 10;
/// An entry that the others have not committed within this goes to it at once, as do all for so long after that.
pub const SPARE_HEDGE_MS: u64 = 2;
pub const SPARE_AGAIN_MS: u64 = 100;
/// Under a load of large entries it gets them so much later, committed or not, and of so many bytes, at most.
pub const SPARE_HEAVY_HOLD_MS: u64 = 12;
pub const SPARE_HEAVY_HOLD_BYTES: usize = 1 << 20;
/// HTTP/2 between nodes.
pub const PEER_STREAM_WINDOW_BYTES: u32 = 8 << 20;
pub const PEER_CONNECTION_WINDOW_BYTES: u32 = 16 << 20;
pub const PEER_FRAME_BYTES: u32 = 1 << 20;
/// A snapshot travels in pieces of this size, within this time.
pub const SNAPSHOT_CHUNK_BYTES: usize = 1 << 20;
pub const SNAPSHOT_TRANSFER_MS: u64 = 600_000;
/// Log bytes kept behind a snapshot, so that a follower that was away briefly needs none.
pub const LOG_KEEP_BYTES: u64 = 64 << 20;
/// Bytes of one command; what the API lets through is smaller.
pub const MAX_COMMAND_BYTES: usize = 24 << 20;
/// While completions come in, as many packages are submitted as are settled (so many of them may have come
/// before), or this many a millisecond, if that is more.
pub const MAX_SUBMITS_EARNED: usize = MAX_BATCH_COMMANDS;
pub const SUBMITS_A_MS_WHILE_BUSY: usize = 64;
/// Workers are behind while more packages than this are ready in the queues that they complete.
pub const BACKLOG_BEFORE_HOLD: u64 = 512;
/// While completions come in, a batch takes so many bytes of submits.
pub const MAX_SUBMIT_BYTES_WHILE_BUSY: usize = MAX_BATCH_BYTES / 4;
/// Submits that wait before `ready` holds further ones back.
pub const SUBMITS_WAITING_BEFORE_HOLD: usize = 2 * MAX_BATCH_COMMANDS;
/// Read barriers that wait for the next round; more wait outside.
pub const MAX_BARRIERS_WAITING: usize = 1024;
/// What was proposed by a leader that lost its office may still be answered within this.
pub const STEP_DOWN_GRACE_MS: u64 = 300;
/// A peer's clock that was not heard for so long does not count.
pub const PEER_CLOCK_STALE_MS: u64 = 5_000;
/// Clocks further than this from the quorum's raise CLOCK_SKEW.
pub const CLOCK_SKEW_MS: u64 = 2_000;
/// A node follows a step of its system clock only once the step has lasted this long.
pub const CLOCK_JUMP_HOLD_MS: u64 = 30_000;
/// A log flush that takes this long raises DISK_STALLED.
pub const DISK_STALL_MS: u64 = 5_000;
/// An alarm about a past event stays raised for this long.
pub const EVENT_ALARM_MS: u64 = 300_000;
/// The shortest interval at which replicas compare their state hashes.
pub const STATE_CHECK_MS: u64 = 60_000;
/// A peer that answered within this is reachable.
pub const PEER_REACHABLE_MS: u64 = 1_500;
/// Fast failover: a node starts at most one election in this time.
pub const FAILOVER_EVERY_MS: u64 = 2_000;
/// Fast failover: the node next in rank waits so long for the one before it.
pub const FAILOVER_STAGGER_MS: u64 = 40;
/// Fast failover: a peer is given so long to notice the loss itself.
pub const FAILOVER_ASK_MS: u64 = 60;
/// Whether a lost leader is gone is asked again for so long; then the election timeout covers it.
pub const FAILOVER_TRY_MS: u64 = 400;
/// Fast failover: a vote carries the word that the leader is gone for so long.
pub const FAILOVER_VOTE_MS: u64 = 400;
/// Pause between the rounds of a bootstrap.
pub const BOOTSTRAP_RETRY_MS: u64 = 150;
/// A probe is answered within this.
pub const PROBE_MS: u64 = 1_000;
/// A node that has not answered lately has so long to say whether anybody listens there.
pub const ASK_THE_SILENT_MS: u64 = 50;
/// Whoever is to take leadership over does so within this.
pub const TRANSFER_MS: u64 = 5_000;
/// Members of a cluster, learners included: each gets the whole log from the leader.
pub const MAX_MEMBERS: usize = 16;
/// A learner that is no more log entries behind may become a voter; a voter that is further behind
/// does not count where others are about to stop.
pub const CAUGHT_UP_ENTRIES: u64 = 1_000;
/// A peer address, `host:port`.
pub const MAX_ADDR_BYTES: usize = 300;
/// Leadership is handed over within this at shutdown.
pub const SHUTDOWN_TRANSFER_MS: u64 = 2_000;
/// Raft ends within this at shutdown, or the log is closed first: Raft may wait for it.
pub const SHUTDOWN_RAFT_MS: u64 = 1_000;

/// Webhooks called at once, by the leader.
pub const NOTIFY_IN_FLIGHT: u32 = 16;
/// A webhook answers within this, or is called again.
pub const NOTIFY_ANSWER_MS: u64 = 5_000;
/// Bytes of the head of a webhook's answer; its body is not read.
pub const NOTIFY_HEAD_BYTES: usize = 16 << 10;
/// Whom the system trusts is read anew for a webhook's certificate after this.
pub const NOTIFY_TRUST_MS: u64 = 5_000;
/// Whether there are webhooks to call, and alarms to report, is looked at so often.
pub const NOTIFY_LOOK_MS: u64 = 500;
/// A settlement of a called webhook that the cluster could not take now is sent again after this.
pub const NOTIFY_RESEND_MS: u64 = 200;
/// Submits that were refused are reported for so many queues one by one, for the others together.
pub const MAX_REFUSING_QUEUES: usize = 64;

/// A node that stops lets calls under way finish for so long.
pub const SHUTDOWN_CALLS_MS: u64 = 3_000;

/// What the command line reads of a node's answer about its health.
pub const MAX_HEALTH_ANSWER_BYTES: u64 = 4 << 10;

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
