/** Limits of the protocol, and timing that several parts of the SDK share. */

export const MAX_MESSAGE_BYTES = 16 << 20;
export const MAX_PAYLOAD_BYTES = 8 << 20;
export const MAX_CHECKPOINT_BYTES = 64 << 10;
export const MAX_FAILURE_BYTES = 4_096;
export const MAX_FAILURE_CODE_BYTES = 256;
/** The end of a run's log that is sent with its outcome. */
export const MAX_LOG_BYTES = 8 << 10;
export const MAX_STEP_NAME_BYTES = 256;
/** Steps and signals of one package, and the size of their names and values. */
export const MAX_STEPS = 2_048;
export const MAX_STEP_BYTES = 2 << 20;
/** Undos of one package. They count towards neither of those limits. */
export const MAX_UNDOS = 8_192;
/** Packages, settlements or children in one message. */
export const MAX_BATCH_ITEMS = 1_000;
/** Packages that a session can hold. */
export const MAX_CREDIT = 1_000;
/** Leases that a `Hello` can list. */
export const MAX_HELD = 2_000;
/** Pairs of a queue and a kind in one session. */
export const MAX_SUBSCRIPTIONS = 64;

/** Bytes in a batch, unless it has a single item. This also keeps its labels under the limit of 65,536 items. */
export const BATCH_BYTES = 256 << 10;
/** Streams and waits on one connection. HTTP/2 proxies allow at least 100, which leaves some for short calls. */
export const MAX_LONG_CALLS = 90;
/** The slowest link that is not mistaken for a dead one: a little under 1 Mbit/s. */
export const SLOW_LINK_BYTES_PER_MS = 100;
/** A timeout doubles each time that it expires, up to this multiple. */
export const MAX_TIMEOUT_FACTOR = 8;
/** Interval of liveness, lease and deadline checks. */
export const TICK_MS = 100;
/** The longest delay that `setTimeout` accepts. */
export const MAX_TIMER_MS = 2 ** 31 - 1;
