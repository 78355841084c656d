/**
 * One worker session, as docs/reference/worker-stream.md specifies it.
 *
 * <p>One thread owns the session's state. The stream, the handlers and the unary calls post tasks to it. A delivery
 * becomes a lease, waits for a free slot, runs in a thread of the pool, and gets an outcome. After each burst of events,
 * the loop sends all due requests in batches. It forgets a lease once the cluster has confirmed its settlement, and keeps
 * everything else across reconnects. After an {@link Error}, the supervisor replaces the whole session.
 *
 * <p>Times and durations are in nanoseconds. A time of 0 is in the distant past, and also means "not set".
 */
package example.wharf.internal.session;
