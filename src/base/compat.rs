//! Names from earlier releases, kept so that existing code compiles. `types::limits` re-exports `limits`, and so on.

pub mod codec {
    pub use crate::proto::codec::{BoundedDecoder as Counting, ReservingEncoder as Fitting, decode_bounded as counted};
}

pub mod limits {
    pub use crate::types::limits::{
        CHANGES_PER_READ as CHANGES_A_READ, CLIENT_CLOSE_TIMEOUT_MS as CLIENT_GOODBYE_MS,
        CLIENT_LEADER_RETRY_FIRST_MS as CLIENT_AVOID_SEED_MS, CLIENT_LEADER_RETRY_MAX_MS as CLIENT_AVOID_LEADER_MS,
        CLIENT_PROBE_AFTER_MS as CLIENT_DOUBT_MS, CLIENT_PROBE_INTERVAL_MS as CLIENT_DOUBT_AGAIN_MS,
        FREED_SEGMENT_MIN_FREE_BYTES as FREED_SEGMENT_ROOM_BYTES, HISTORY_CHECKPOINT_MS as HISTORY_COVER_MS,
        KEEPALIVE_TIMEOUT_MS as KEEPALIVE_ANSWER_MS, LEADER_SILENCE_MS as LEADER_UNHEARD_MS,
        LIST_SCAN_STEP as LIST_LOOKS_AT_ONCE, MAX_CHANGES_PER_COMMAND as MAX_CHANGES_A_COMMAND,
        MAX_COALESCED_BYTES as MAX_JOINED_BYTES, MAX_COALESCED_PACKAGES as MAX_JOINED_PACKAGES,
        MAX_CONCURRENT_SCHEMA_CHECKS as SCHEMA_CHECKS_AT_ONCE, MAX_CONCURRENT_WAIT_READS as WAIT_LOOKS_AT_ONCE,
        MAX_GRANTS_PER_BATCH as MAX_GRANTS_A_BATCH, MAX_HEALTH_RESPONSE_BYTES as MAX_HEALTH_ANSWER_BYTES,
        MAX_IDENTIFIER_BYTES as MAX_WORD_BYTES, MAX_ITEMS_PER_MESSAGE as MAX_ITEMS_A_MESSAGE,
        MAX_KINDS_PER_QUEUE as MAX_KINDS_A_QUEUE, MAX_KINDS_PER_ROUTE as MAX_KINDS_A_ROUTE,
        MAX_LANES_PER_CLASS as MAX_LANES_A_CLASS, MAX_LEASE_RESPONSE_BYTES as MAX_LEASE_ANSWER_BYTES,
        MAX_LEASES_PER_HELLO as MAX_HELD_IN_A_HELLO, MAX_LIST_SCAN as MAX_LIST_LOOKS,
        MAX_NAMES_PER_ALERT as MAX_NAMES_AN_ALERT, MAX_NAMES_PER_RULE as MAX_NAMES_A_RULE,
        MAX_PACKAGES_PER_SUBMIT as MAX_PACKAGES_A_SUBMIT, MAX_SETTLEMENTS_PER_MESSAGE as MAX_SETTLEMENTS_A_MESSAGE,
        MAX_SETTLES_PER_STREAM as MAX_SETTLES_IN_FLIGHT_A_STREAM,
        MAX_STREAMS_PER_CONNECTION as MAX_STREAMS_A_CONNECTION, MAX_SUBMIT_CREDIT as MAX_SUBMITS_EARNED,
        MAX_SUBMITS_PER_STREAM as MAX_SUBMITS_IN_FLIGHT_A_STREAM, MONITOR_OUTPUT_DRAIN_MS as MONITOR_LAST_WORDS_MS,
        MONITOR_STABLE_UPTIME_MS as MONITOR_RAN_WELL_MS, NOTIFY_CA_RELOAD_MS as NOTIFY_TRUST_MS,
        NOTIFY_POLL_MS as NOTIFY_LOOK_MS, NOTIFY_TIMEOUT_MS as NOTIFY_ANSWER_MS,
        PEER_APPEND_TIMEOUT_MS as PEER_ANSWER_MS, RECALL_TIMEOUT_MS as RECALL_ANSWER_MS,
        REMOVAL_STEP_BYTES as REMOVED_AT_ONCE_BYTES, SCHEMA_STEPS_PER_BYTE as SCHEMA_STEPS_A_BYTE,
        SEGMENT_REMOVAL_PAUSE_MS as SEGMENT_REMOVAL_REST_MS, SNAPSHOT_PAUSE_MS as SNAPSHOT_REST_MS,
        SUBMITS_PER_MS_WHILE_BUSY as SUBMITS_A_MS_WHILE_BUSY, TOMBSTONES_PER_STRETCH as TOMBSTONES_A_STRETCH,
        UNRESPONSIVE_PROBE_MS as ASK_THE_SILENT_MS,
    };

    // These have no effect.
    pub const PEER_NOTICE_MS: u64 = 3;
    pub const SPARE_HOLD_MS: u64 = 8;
    pub const SPARE_HOLD_BYTES: usize = 32 << 10;
    pub const SPARE_HEDGE_MS: u64 = 2;
    pub const SPARE_AGAIN_MS: u64 = 100;
    pub const SPARE_HEAVY_HOLD_MS: u64 = 12;
    pub const SPARE_HEAVY_HOLD_BYTES: usize = 1 << 20;
}

/// Wharf itself decodes with prost. `None` from `message` means that the caller must do so too.
pub mod read {
    use bytes::Bytes;
    use prost::Message;

    pub use self::work_response as heard;
    use crate::proto::v1::WorkResponse;

    pub fn message<U: 'static>(_whole: &Bytes) -> Option<U> {
        None
    }

    pub fn work_response(whole: &Bytes) -> Option<WorkResponse> {
        WorkResponse::decode(whole.clone()).ok()
    }

    pub fn varint(left: &mut &[u8]) -> Option<u64> {
        prost::encoding::decode_varint(left).ok()
    }

    pub fn utf8(bytes: &[u8]) -> Option<&str> {
        str::from_utf8(bytes).ok()
    }
}

pub mod write {
    pub use crate::proto::write::payload_capacity as payload_room;
}
