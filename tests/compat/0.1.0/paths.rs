//! Every public item of release 0.1.0. It must still resolve.

use wharf::admin::{Sources as _, serve as _};
use wharf::allocator::Allocator as _;
use wharf::allocator::purge::start as _;
use wharf::allocator::stock::{close as _, open as _};
use wharf::api::status::{DOMAIN as _, Refusal as _, is_no_leader as _, message as _, of_message as _, reason as _};
use wharf::api::{Action as _, Api as _, Identity as _, Mode as _, server as _};
use wharf::cli::exit::{Exit as _, Failure as _, next as _, of as _, of_client as _};
use wharf::cli::local::{
    Cluster as _, Host as _, Node as _, Options as _, Process as _, Usage as _, die_with as _, fixed_ports as _,
    free_ports as _, taken_port as _,
};
use wharf::cli::{command as _, main as _, obey as _};
use wharf::client::worker::{
    Builder as _, Completion as _, Delivery as _, Event as _, Failure as _, Kind as _, Lease as _, Summary as _,
    Worker as _,
};
use wharf::client::{
    Alarm as _, Alert as _, ApplyOptions as _, Attempt as _, Attribute as _, AttributeEvent as _, AttributeWatch as _,
    BackoffSettings as _, Builder as _, CallLease as _, CallWorker as _, Cause as _, Changed as _, Client as _,
    ClusterSettings as _, Completion as _, DeclaredQueue as _, Delivery as _, Difference as _, DifferenceOf as _,
    Error as _, Event as _, Explanation as _, Failure as _, Heard as _, History as _, HistoryEntry as _,
    HistoryGap as _, HistoryPage as _, HistoryQuery as _, LastFailure as _, Leases as _, Listing as _, Member as _,
    Names as _, NewPackage as _, NodeStatus as _, NotCompleted as _, Package as _, Pattern as _, Published as _,
    Queue as _, QueueSettings as _, QueueStats as _, Room as _, Route as _, SafeToStop as _, State as _,
    StateHash as _, Submitted as _, Submitter as _, SubmitterBuilder as _, Subscription as _, Taken as _, Ticket as _,
    Topology as _, Watch as _, Worker as _, WorkerInfo as _, WorkerStatus as _, alert as _,
};
use wharf::config::{
    Advertise as _, Cluster as _, Config as _, DEFAULT_FILE as _, Error as _, Face as _, Flags as _, History as _,
    KEYS as _, Limits as _, Listen as _, Log as _, LogFormat as _, Problem as _, Raft as _, Recovery as _,
    SkipEntry as _, env_name as _,
};
use wharf::dispatch::{
    Attachment as _, End as _, Full as _, Handle as _, Message as _, NotLeading as _, Outbox as _, Pump as _,
    Refusal as _, Settled as _, Stream as _, Taken as _, Waiter as _, Wake as _, new as _,
};
use wharf::env::{BoxStream as _, Clock as _, Env as _, Listener as _, Net as _, Random as _, Stream as _};
use wharf::history::{
    Attempt as _, Failure as _, Finished as _, Gap as _, Handle as _, Home as _, Keep as _, Page as _, Place as _,
    Query as _, Refused as _, Snapshot as _, Stats as _, is_its_panic as _,
};
use wharf::machine::alerts::{
    ALERT as _, Event as _, KIND as _, NOTIFIER as _, WEBHOOKS as _, Watches as _, Word as _, detail as _,
};
use wharf::machine::change::{
    AttributeChange as _, Carried as _, Change as _, ChangeList as _, Holder as _, LeaseEnd as _, Publication as _,
};
use wharf::machine::command::{
    Advance as _, Alert as _, ApplyTopology as _, Attribute as _, Batch as _, Cancel as _, CloseSession as _,
    ClusterSettings as _, Command as _, Complete as _, CompleteRows as _, Completion as _, CreateAlert as _,
    CreateQueue as _, CreateRoute as _, DeleteAlert as _, DeleteAttribute as _, DeleteQueue as _, DeleteRoute as _,
    DetachSession as _, DrainSession as _, Extend as _, Extension as _, Fail as _, Failed as _, Fingerprint as _,
    Heard as _, LeaderStarted as _, Lease as _, Names as _, NewPackage as _, Op as _, OpenSession as _, Outcome as _,
    PauseQueue as _, Publish as _, Published as _, Purge as _, QueueSettings as _, RaiseVersion as _, Reclaim as _,
    Redrive as _, Release as _, Reply as _, Report as _, Retry as _, Route as _, SealQueue as _, SetAttribute as _,
    SetCluster as _, SetCredit as _, Speaker as _, Submit as _, SubmitRows as _, Submitted as _, Tick as _,
    UpdateQueue as _,
};
use wharf::machine::effect::{
    Delivery as _, Effect as _, LeaseRef as _, SessionId as _, Verdict as _, VerdictKind as _,
};
use wharf::machine::entry::{
    CompletionCommon as _, More as _, PackageCommon as _, Step as _, WrittenCompletion as _, WrittenPackage as _,
    written as _,
};
use wharf::machine::explain::{Explanation as _, Why as _};
use wharf::machine::pattern::{Patterns as _, Problem as _, check as _, check_subject as _, destination as _};
use wharf::machine::reject::{Reject as _, Rule as _, Violation as _};
use wharf::machine::rows::{Framed as _, STAMPS_BYTES as _, completions as _, frame as _, packages as _};
use wharf::machine::version::{CURRENT as _, HELLO_OF_ITS_TIME as _, ROWS as _, SECURE_WEBHOOKS as _, check as _};
use wharf::machine::view::{
    AlertView as _, AttributeView as _, BodyOptions as _, Difference as _, FailureView as _, LABEL_BYTES as _,
    PackageBody as _, PackageView as _, Profile as _, QueueView as _, RouteView as _, SessionStatus as _,
    SessionView as _, Summary as _,
};
use wharf::machine::{
    Applied as _, AttributeChange as _, Broken as _, Change as _, ChangeList as _, Effect as _, Frozen as _,
    Listed as _, Machine as _, Meta as _, Outcome as _, Publication as _, Reject as _, Reply as _, Stretch as _,
    Wanted as _, result_of as _, salt as _, under as _,
};
use wharf::node::listen::{Connection as _, Limited as _, incoming as _};
use wharf::node::{Error as _, Node as _, Surroundings as _, run as _};
use wharf::notify::{Counts as _, Notifier as _};
use wharf::proto::{DESCRIPTOR_SET as _, internal as _, v1 as _};
use wharf::raft::bootstrap::{Bootstrap as _, BootstrapNode as _, Refused as _, digest as _};
use wharf::raft::changes::{Bounds as _, Changes as _, Chunk as _, Compacted as _, Full as _, Reader as _, Taken as _};
use wharf::raft::handle::{
    Alarm as _, DiskStatus as _, EffectBatch as _, Feed as _, FingerprintResult as _, Handle as _, Lane as _,
    Leader as _, MICROS_BUCKETS as _, MemberStatus as _, Metrics as _, ProposeError as _, Refused as _, Responder as _,
    Sink as _, Standing as _, Status as _, TransferError as _,
};
use wharf::raft::log_store::{
    LogStore as _, Membership as _, id_from_openraft as _, id_to_openraft as _, membership_from_proto as _,
    membership_to_proto as _,
};
use wharf::raft::membership::{Add as _, Error as _, Newcomer as _, Remove as _, Seen as _, View as _};
use wharf::raft::peer_server::{Service as _, configure as _};
use wharf::raft::ring::{Entry as _, Reader as _, Ring as _};
use wharf::raft::snapshots::{
    Blocking as _, Shelf as _, Snapshot as _, Written as _, chunks as _, meta_from_stored as _, meta_to_stored as _,
};
use wharf::raft::types::{EntryBytes as _, GroupReply as _, Member as _};
use wharf::raft::{
    Fatal as _, Handle as _, Options as _, SkipEntry as _, Started as _, Tuning as _, died_applying as _, start as _,
};
use wharf::storage::disk::failing::{VARIABLE as _, check as _};
use wharf::storage::disk::{
    Crash as _, Disk as _, Fault as _, File as _, PAGE_BYTES as _, RealDisk as _, SimDisk as _, Space as _,
    read_full as _, read_whole as _, remove_slowly as _, write_whole as _,
};
use wharf::storage::error::Error as _;
use wharf::storage::history::{
    Attempt as _, Error as _, Failure as _, Finished as _, Gap as _, History as _, Keep as _, Page as _, Place as _,
    Query as _, Row as _, Sums as _,
};
use wharf::storage::home::{Claim as _, Home as _};
use wharf::storage::identity::{ClusterId as _, Identity as _};
use wharf::storage::log::{Done as _, Ends as _, Entry as _, Kind as _, Log as _, LogId as _, Read as _, Vote as _};
use wharf::storage::memory::MemoryLog as _;
use wharf::storage::snapshots::{
    Body as _, Builder as _, Complete as _, Meta as _, Part as _, Snapshot as _, Snapshots as _,
};
use wharf::storage::space::{Room as _, reserve_bytes as _};
use wharf::storage::stats::{IoCounts as _, IoStats as _, MICROS_BUCKETS as _};
use wharf::storage::wal::{Flusher as _, Options as _, Replay as _, Wal as _};
use wharf::storage::{
    ClusterId as _, Entry as _, Error as _, Home as _, Identity as _, Kind as _, Log as _, LogId as _, Room as _,
    Snapshots as _, Vote as _,
};
use wharf::telemetry::{Error as _, Level as _, field as _, init as _, metric as _};
#[cfg(feature = "testkit")]
use wharf::testkit::chaos::crew::{Crew as _, node_name as _};
#[cfg(feature = "testkit")]
use wharf::testkit::chaos::errands::{
    Nodes as _, come_and_go as _, damage as _, rolling_restart as _, see_clock as _, snapshot as _, transfer as _,
};
#[cfg(feature = "testkit")]
use wharf::testkit::chaos::faults::{Faults as _, Tried as _};
#[cfg(feature = "testkit")]
use wharf::testkit::chaos::ground::{CLIENTS as _, Ground as _, addr as _, enter as _};
#[cfg(feature = "testkit")]
use wharf::testkit::chaos::judge::{
    Coverage as _, HISTORY as _, Outcome as _, Seen as _, judge as _, keep as _, keep_verdict as _,
};
#[cfg(feature = "testkit")]
use wharf::testkit::chaos::links::{Inbound as _, Links as _, both as _, counter as _, shape as _};
#[cfg(feature = "testkit")]
use wharf::testkit::chaos::mutations::mutate as _;
#[cfg(feature = "testkit")]
use wharf::testkit::chaos::plan::{Fault as _, Kind as _, Plan as _, Planned as _};
#[cfg(feature = "testkit")]
use wharf::testkit::chaos::power::cut as _;
#[cfg(feature = "testkit")]
use wharf::testkit::chaos::programs::Programs as _;
#[cfg(feature = "testkit")]
use wharf::testkit::chaos::run::{Progress as _, run as _};
#[cfg(feature = "testkit")]
use wharf::testkit::checkers::accepted_fence::{INVARIANT as _, check as _};
#[cfg(feature = "testkit")]
use wharf::testkit::checkers::alerted::{INVARIANT as _, check as _};
#[cfg(feature = "testkit")]
use wharf::testkit::checkers::answered::{INVARIANT as _, check as _};
#[cfg(feature = "testkit")]
use wharf::testkit::checkers::attributes::{
    Attribute as _, Cell as _, INVARIANT as _, Op as _, check as _, undecided as _,
};
#[cfg(feature = "testkit")]
use wharf::testkit::checkers::blame::{INVARIANT as _, check as _};
#[cfg(feature = "testkit")]
use wharf::testkit::checkers::called::{INVARIANT as _, check as _};
#[cfg(feature = "testkit")]
use wharf::testkit::checkers::cancelled::{INVARIANT as _, check as _};
#[cfg(feature = "testkit")]
use wharf::testkit::checkers::causes::{Cause as _, Causes as _};
#[cfg(feature = "testkit")]
use wharf::testkit::checkers::children::{INVARIANT as _, check as _};
#[cfg(feature = "testkit")]
use wharf::testkit::checkers::completed_once::{INVARIANT as _, check as _};
#[cfg(feature = "testkit")]
use wharf::testkit::checkers::components::{INVARIANT as _, check as _};
#[cfg(feature = "testkit")]
use wharf::testkit::checkers::crossed::{INVARIANT as _, check as _};
#[cfg(feature = "testkit")]
use wharf::testkit::checkers::declared::{INVARIANT as _, check as _};
#[cfg(feature = "testkit")]
use wharf::testkit::checkers::doors::{INVARIANT as _, check as _};
#[cfg(feature = "testkit")]
use wharf::testkit::checkers::explained::{INVARIANT as _, check as _};
#[cfg(feature = "testkit")]
use wharf::testkit::checkers::fences_grow::{INVARIANT as _, check as _};
#[cfg(feature = "testkit")]
use wharf::testkit::checkers::fifo::{INVARIANT as _, check as _};
#[cfg(feature = "testkit")]
use wharf::testkit::checkers::finished::{INVARIANT as _, check as _};
#[cfg(feature = "testkit")]
use wharf::testkit::checkers::heard::{INVARIANT as _, check as _};
#[cfg(feature = "testkit")]
use wharf::testkit::checkers::invented::{INVARIANT as _, check as _};
#[cfg(feature = "testkit")]
use wharf::testkit::checkers::kept::{INVARIANT as _, check as _};
#[cfg(feature = "testkit")]
use wharf::testkit::checkers::linearizable::search::{
    Call as _, Found as _, MAX_CALLS as _, MAX_VISITS as _, Model as _, search as _,
};
#[cfg(feature = "testkit")]
use wharf::testkit::checkers::linearizable::{
    INVARIANT as _, Op as _, Package as _, State as _, check as _, undecided as _,
};
#[cfg(feature = "testkit")]
use wharf::testkit::checkers::losses::{INVARIANT as _, check as _};
#[cfg(feature = "testkit")]
use wharf::testkit::checkers::lost::{INVARIANT as _, check as _};
#[cfg(feature = "testkit")]
use wharf::testkit::checkers::one_end::{INVARIANT as _, check as _};
#[cfg(feature = "testkit")]
use wharf::testkit::checkers::one_lease::{INVARIANT as _, check as _};
#[cfg(feature = "testkit")]
use wharf::testkit::checkers::published::{INVARIANT as _, check as _};
#[cfg(feature = "testkit")]
use wharf::testkit::checkers::purged::{INVARIANT as _, check as _};
#[cfg(feature = "testkit")]
use wharf::testkit::checkers::recount::{INVARIANT as _, check as _};
#[cfg(feature = "testkit")]
use wharf::testkit::checkers::redelivery::{INVARIANT as _, check as _};
#[cfg(feature = "testkit")]
use wharf::testkit::checkers::refusals::{INVARIANT as _, check as _};
#[cfg(feature = "testkit")]
use wharf::testkit::checkers::revisions::{INVARIANT as _, check as _};
#[cfg(feature = "testkit")]
use wharf::testkit::checkers::same_state::{INVARIANT as _, check as _};
#[cfg(feature = "testkit")]
use wharf::testkit::checkers::told::{INVARIANT as _, check as _};
#[cfg(feature = "testkit")]
use wharf::testkit::checkers::used::{INVARIANT as _, check as _};
#[cfg(feature = "testkit")]
use wharf::testkit::checkers::watched::{INVARIANT as _, check as _};
#[cfg(feature = "testkit")]
use wharf::testkit::checkers::{
    ALWAYS as _, Checker as _, Violation as _, check as _, check_to_the_end as _, invariants as _,
};
#[cfg(feature = "testkit")]
use wharf::testkit::cluster::{Cluster as _, Error as _, Options as _};
#[cfg(feature = "testkit")]
use wharf::testkit::dice::{Dice as _, mix as _};
#[cfg(feature = "testkit")]
use wharf::testkit::history::{
    Answer as _, Crossing as _, Delivery as _, Error as _, Event as _, Fault as _, History as _, Incident as _,
    Key as _, Record as _, Recorder as _, Settlement as _, Verdict as _,
};
#[cfg(feature = "testkit")]
use wharf::testkit::kept::Kept as _;
#[cfg(feature = "testkit")]
use wharf::testkit::mutants::{Layer as _, Planted as _, TABLE as _, of as _, plant as _, survivors as _};
#[cfg(feature = "testkit")]
use wharf::testkit::proxy::{Counters as _, Direction as _, Proxy as _};
#[cfg(feature = "testkit")]
use wharf::testkit::report::{Landed as _, Left as _, Report as _, Verdict as _};
#[cfg(feature = "testkit")]
use wharf::testkit::sim::entropy::fix as _;
#[cfg(feature = "testkit")]
use wharf::testkit::sim::faults::{
    Done as _, Faults as _, OPERATOR as _, Order as _, PRODUCER as _, REORGANIZER as _, worker_name as _,
};
#[cfg(feature = "testkit")]
use wharf::testkit::sim::kept_back::{count as _, layer as _, note as _};
#[cfg(feature = "testkit")]
use wharf::testkit::sim::plan::{Change as _, Fault as _, Plan as _, Planned as _, Power as _, Target as _};
#[cfg(feature = "testkit")]
use wharf::testkit::sim::run::run as _;
#[cfg(feature = "testkit")]
use wharf::testkit::sim::seeds::{Seed as _, fails as _, run_all as _, shrink as _};
#[cfg(feature = "testkit")]
use wharf::testkit::sim::stage::{
    DIR as _, EPOCH as _, LOG_SEGMENT as _, Stage as _, client_addr as _, client_addrs as _, host as _, log_files as _,
    peer_addr as _,
};
#[cfg(feature = "testkit")]
use wharf::testkit::sim::time::stand_at as _;
#[cfg(feature = "testkit")]
use wharf::testkit::sim::world::{Skew as _, env as _};
#[cfg(feature = "testkit")]
use wharf::testkit::skip::because as _;
#[cfg(feature = "testkit")]
use wharf::testkit::verbs::main as _;
#[cfg(feature = "testkit")]
use wharf::testkit::wait::{Late as _, until as _};
#[cfg(feature = "testkit")]
use wharf::testkit::workload::component::{NAME as _, manifest as _, run_if_component as _};
#[cfg(feature = "testkit")]
use wharf::testkit::workload::crowd::{Crowd as _, Doing as _, ODD as _, QUEUE as _, queues as _};
#[cfg(feature = "testkit")]
use wharf::testkit::workload::{
    Crowd as _, Handling as _, Liar as _, Produced as _, Producer as _, Production as _, ROUTED as _, Watcher as _,
    WorkerProcess as _, WorkerSpec as _, WorkerTask as _, compare as _, declare as _, explain as _, read_all as _,
    run_if_worker_process as _,
};
use wharf::types::blob::Blob as _;
use wharf::types::fetch::{fetch as _, fetch_bytes as _, fetch_line as _};
use wharf::types::ids::NodeId as _;
use wharf::types::limits::{
    ALERT_PAUSE_MS as _, ASK_THE_SILENT_MS as _, ATTRIBUTE_CHANGES_KEPT as _, ATTRIBUTE_CHANGES_KEPT_BYTES as _,
    BACKLOG_BEFORE_HOLD as _, BOOTSTRAP_RETRY_MS as _, CAUGHT_UP_ENTRIES as _, CHANGES_A_READ as _, CHANGES_KEPT as _,
    CHANGES_KEPT_BYTES as _, CLIENT_ATTACH_MS as _, CLIENT_AVOID_LEADER_MS as _, CLIENT_AVOID_SEED_MS as _,
    CLIENT_BACKOFF_FIRST_MS as _, CLIENT_BACKOFF_MAX_MS as _, CLIENT_BACKOFF_QUICK_FOR_MS as _,
    CLIENT_BACKOFF_QUICK_MAX_MS as _, CLIENT_CALL_DEADLINE_MS as _, CLIENT_CANCEL_GRACE_MS as _,
    CLIENT_CONNECT_MS as _, CLIENT_CONNECTION_WINDOW_BYTES as _, CLIENT_DOUBT_AGAIN_MS as _, CLIENT_DOUBT_MS as _,
    CLIENT_DRAIN_MS as _, CLIENT_FOREVER_MS as _, CLIENT_GOODBYE_MS as _, CLIENT_LIST_PAUSE_MS as _,
    CLIENT_MAX_ADDRESSES as _, CLIENT_MAX_EXTENSIONS_WAITING as _, CLIENT_MESSAGE_BYTES as _,
    CLIENT_PING_EVERY_MS as _, CLIENT_REATTACH_MS as _, CLIENT_REFUSED_MS as _, CLIENT_RESEND_MS as _,
    CLIENT_SILENCE_MS as _, CLIENT_STREAM_QUEUE as _, CLIENT_STREAM_WINDOW_BYTES as _, CLIENT_SUBMIT_WINDOW as _,
    CLIENT_TRY_MS as _, CLIENT_WAIT_TRY_MS as _, CLIENT_WATCH_SILENCE_MS as _, CLIENT_WELCOME_MS as _,
    CLOCK_SKEW_MS as _, DEFAULT_CALL_DEADLINE_MS as _, DEFAULT_DEDUP_BUDGET as _, DEFAULT_FAILOVER_GRACE_MS as _,
    DEFAULT_LIST_PAGE as _, DEFAULT_MAX_IN_FLIGHT as _, DEFAULT_MAX_IN_FLIGHT_BYTES as _, DEFAULT_MAX_QUEUES as _,
    DEFAULT_MAX_SESSIONS as _, DEFAULT_MEMORY_BUDGET_BYTES as _, DEFAULT_SESSION_GRACE_MS as _,
    DISK_RESERVE_BYTES as _, ELECTION_MAX_MS as _, ELECTION_MIN_MS as _, FAILOVER_ASK_MS as _, FAILOVER_EVERY_MS as _,
    FAILOVER_STAGGER_MS as _, FAILOVER_TRY_MS as _, FAILOVER_VOTE_MS as _, FIRST_SEGMENT_BYTES as _,
    FREED_SEGMENT_KEPT_MS as _, FREED_SEGMENT_ROOM_BYTES as _, HEARTBEAT_MS as _, HISTORY_ATTEMPTS as _,
    HISTORY_CACHE_BYTES as _, HISTORY_COVER_MS as _, HISTORY_DAMAGED_KEPT as _, HISTORY_FLUSH_MS as _,
    HISTORY_GAPS as _, HISTORY_JOBS as _, HISTORY_KEEP_MS as _, HISTORY_LEASES as _, HISTORY_MAX_BYTES as _,
    HISTORY_OPEN_TRIES as _, HISTORY_PAGE as _, HISTORY_PAGE_BYTES as _, HISTORY_PAGE_DEFAULT as _,
    HISTORY_RESULT_BYTES as _, HISTORY_RETRY_MS as _, HISTORY_TRIM_ROWS as _, KEEPALIVE_ANSWER_MS as _,
    KEEPALIVE_EVERY_MS as _, LEADER_UNHEARD_MS as _, LEADER_WAIT_MS as _, LEADERLESS_MS as _, LIST_LOOKS_AT_ONCE as _,
    LISTEN_BACKLOG as _, LIVENESS_EVERY_MS as _, LOG_CACHE_BYTES as _, LOG_CACHE_FULL_FOR_ENTRIES as _,
    LOG_CACHE_LEAN_BYTES as _, LOG_KEEP_BYTES as _, LOG_QUEUE_BYTES as _, LOG_READ_BYTES as _, LOG_RETRY_MS as _,
    MAX_ADDR_BYTES as _, MAX_ALERT_DETAIL_BYTES as _, MAX_ALERTS as _, MAX_APPEND_BYTES as _, MAX_ATTRIBUTE_BYTES as _,
    MAX_ATTRIBUTE_NAME_BYTES as _, MAX_ATTRIBUTE_WATCHES as _, MAX_ATTRIBUTES as _, MAX_ATTRIBUTES_BYTES as _,
    MAX_BARRIERS_WAITING as _, MAX_BATCH_BYTES as _, MAX_BATCH_COMMANDS as _, MAX_BATCH_PACKAGES as _,
    MAX_BYTES_WAITING as _, MAX_CHANGE_READERS as _, MAX_CHANGES_A_COMMAND as _, MAX_CHECKPOINT_BYTES as _,
    MAX_CLASSES as _, MAX_CLIENT_MESSAGE_BYTES as _, MAX_CODE_BYTES as _, MAX_COMMAND_BYTES as _,
    MAX_COMMANDS_WAITING as _, MAX_CONNECTIONS as _, MAX_DECLARED as _, MAX_DELIVER_BYTES as _,
    MAX_EFFECT_BATCHES as _, MAX_ENTRIES_BEHIND_TO_YIELD as _, MAX_FLUSH_BYTES as _, MAX_GRANTS_A_BATCH as _,
    MAX_HEALTH_ANSWER_BYTES as _, MAX_HELD_IN_A_HELLO as _, MAX_ID_BYTES as _, MAX_IN_FLIGHT_CEILING as _,
    MAX_ITEMS_A_MESSAGE as _, MAX_JOINED_BYTES as _, MAX_JOINED_PACKAGES as _, MAX_KINDS_A_QUEUE as _,
    MAX_KINDS_A_ROUTE as _, MAX_LABEL_KEY_BYTES as _, MAX_LABEL_VALUE_BYTES as _, MAX_LABELS as _,
    MAX_LANES_A_CLASS as _, MAX_LEASE_ANSWER_BYTES as _, MAX_LEASE_WAIT_MS as _, MAX_LIST_BYTES as _,
    MAX_LIST_LOOKS as _, MAX_LIST_PAGE as _, MAX_MEMBERS as _, MAX_MESSAGE_BYTES as _, MAX_NAME_BYTES as _,
    MAX_NAMES_A_RULE as _, MAX_NAMES_AN_ALERT as _, MAX_NODE_ALARMS as _, MAX_PACKAGES_A_SUBMIT as _,
    MAX_PAYLOAD_CEILING_BYTES as _, MAX_PEER_MESSAGE_BYTES as _, MAX_PRIORITY as _, MAX_PROBLEMS as _,
    MAX_PROPOSALS_IN_FLIGHT as _, MAX_PUBLISH_BYTES as _, MAX_QUEUES_IN_METRICS as _, MAX_RATED_QUEUES as _,
    MAX_REFUSAL_BYTES as _, MAX_REFUSAL_FIELDS_BYTES as _, MAX_REFUSAL_TEXT_BYTES as _, MAX_REFUSING_QUEUES as _,
    MAX_REGEX_BYTES as _, MAX_REGEX_PROGRAM_BYTES as _, MAX_REGEX_ROUTES as _, MAX_ROUTES as _, MAX_SCHEMA_BYTES as _,
    MAX_SCHEMA_DEPTH as _, MAX_SCHEMA_PATTERN_BYTES as _, MAX_SCHEMA_PATTERNS as _, MAX_SCHEMA_PAYLOAD_BYTES as _,
    MAX_SCHEMAS_COMPILED as _, MAX_SETTLEMENTS_A_MESSAGE as _, MAX_SETTLES_IN_FLIGHT_A_STREAM as _,
    MAX_SMALL_PROPOSALS_IN_FLIGHT as _, MAX_SNAPSHOT_DEFERRAL as _, MAX_STREAM_QUEUE as _,
    MAX_STREAMS_A_CONNECTION as _, MAX_SUBJECT_BYTES as _, MAX_SUBMIT_BYTES_WHILE_BUSY as _, MAX_SUBMITS_EARNED as _,
    MAX_SUBMITS_IN_FLIGHT_A_STREAM as _, MAX_SUBSCRIPTIONS as _, MAX_SWEEPS_REMEMBERED as _, MAX_TICK_STEP_MS as _,
    MAX_TICKS_AT_ONCE as _, MAX_VIOLATIONS as _, MAX_WAITERS as _, MAX_WEBHOOK_BYTES as _, MAX_WORD_BYTES as _,
    MONITOR_LAST_WORDS_MS as _, MONITOR_LINE_BYTES as _, MONITOR_MAX_COMPONENTS as _, MONITOR_MAX_INSTANCES as _,
    MONITOR_RAN_WELL_MS as _, MONITOR_RESTART_FIRST_MS as _, MONITOR_RESTART_MAX_MS as _, NOTIFY_ANSWER_MS as _,
    NOTIFY_HEAD_BYTES as _, NOTIFY_IN_FLIGHT as _, NOTIFY_LOOK_MS as _, NOTIFY_RESEND_MS as _, NOTIFY_TRUST_MS as _,
    OLDEST_EVERY as _, PEER_ANSWER_MS as _, PEER_CLOCK_STALE_MS as _, PEER_CONNECT_MS as _,
    PEER_CONNECTION_WINDOW_BYTES as _, PEER_FRAME_BYTES as _, PEER_KEEPALIVE_MS as _, PEER_KEEPALIVE_TIMEOUT_MS as _,
    PEER_NOTICE_MS as _, PEER_REACHABLE_MS as _, PEER_STREAM_WINDOW_BYTES as _, PERSIST_IN_FLIGHT as _,
    PERSIST_LINES_REMEMBERED as _, PERSIST_READ_BACK_BYTES as _, PRIVATE_QUEUE_IDLE_MS as _, PROBE_MS as _,
    PROPOSAL_DEADLINE_MS as _, PUBLICATIONS_KEPT as _, PUBLICATIONS_KEPT_BYTES as _, RECALL_ANSWER_MS as _,
    RECALL_EVERY_MS as _, REMOVED_AT_ONCE_BYTES as _, REPLAY_AHEAD_BYTES as _, RESULT_KEPT_MS as _,
    SCHEMA_CHECKS_AT_ONCE as _, SCHEMA_INLINE_BYTES as _, SCHEMA_INLINE_PACKAGES as _, SCHEMA_STEPS as _,
    SCHEMA_STEPS_A_BYTE as _, SEGMENT_BYTES as _, SEGMENT_PIECE_BYTES as _, SEGMENT_REMOVAL_REST_MS as _,
    SHUTDOWN_CALLS_MS as _, SHUTDOWN_RAFT_MS as _, SHUTDOWN_TRANSFER_MS as _, SMALL_PROPOSAL_GAP_MS as _,
    SNAPSHOT_CHUNK_BYTES as _, SNAPSHOT_EVERY_LOG_BYTES as _, SNAPSHOT_FRAME_BYTES as _, SNAPSHOT_REST_MS as _,
    SNAPSHOT_TRANSFER_MS as _, SNAPSHOTS_KEPT as _, SPARE_AGAIN_MS as _, SPARE_HEAVY_HOLD_BYTES as _,
    SPARE_HEAVY_HOLD_MS as _, SPARE_HEDGE_MS as _, SPARE_HOLD_BYTES as _, SPARE_HOLD_MS as _, STEP_DOWN_GRACE_MS as _,
    SUBMITS_A_MS_WHILE_BUSY as _, SUBMITS_WAITING_BEFORE_HOLD as _, SUBSCRIPTION_QUEUE as _,
    SUBSCRIPTION_QUEUE_BYTES as _, TICK_EVERY_MS as _, TICK_GAP_MS as _, TOMBSTONES_A_STRETCH as _, TRANSFER_MS as _,
    WAIT_CHECK_MS as _, WAIT_LOOKS_AT_ONCE as _, WATCH_BOOKMARK_AFTER as _, WATCH_BOOKMARK_MS as _, WATCH_QUEUE as _,
    WATCH_QUEUE_BYTES as _, WATCH_STALL_MS as _, WEBHOOK_ATTEMPTS as _, WEBHOOK_LEASE_MS as _, WEBHOOKS_KEPT as _,
    WEBHOOKS_WAITING as _, WORKER_SILENCE_MS as _,
};
use wharf::types::mutant::{VARIABLE as _, chosen as _, is as _, name as _};
use wharf::types::name::{Error as _, QueueName as _};
use wharf::types::package_id::{PackageId as _, Text as _};
use wharf::types::pages::{HUGE_PAGE_BYTES as _, Pages as _};
use wharf::types::state::{Cause as _, State as _};
use wharf::types::time::{Ticks as _, Wall as _};
use wharf::types::webhook::{Error as _, Webhook as _};
use wharf::types::{
    Blob as _, Cause as _, Epoch as _, Fence as _, NodeId as _, PackageId as _, QueueName as _, Revision as _,
    State as _, Ticks as _, Wall as _, Webhook as _,
};
