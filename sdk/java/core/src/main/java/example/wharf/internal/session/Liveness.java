package example.wharf.internal.session;

/** Tracks whether the session can be sure of its leases. */
final class Liveness {
    /** A job starts only this soon after a response, because an unanswered Recall revokes it in a second. */
    private static final long FRESHNESS = 750 * Session.MS;

    /** The latest response. */
    long heardAt;
    /** The same, but part of a large message counts too. */
    long contactAt;
    /** The oldest Hello or Ping since the latest response. */
    long askedAt;
    /**
     * Since when responses may have piled up unread. An old Pong can then precede a Revoke, so only the outcome of a later
     * request ends the doubt.
     */
    long doubtAt;

    /** Notices that the process was paused, as by a garbage collection, or that the link has stalled. */
    void observe(long before, long now) {
        boolean stalled = askedAt != 0 && now - askedAt > FRESHNESS && !isFresh(now);
        if ((now - before > FRESHNESS || stalled) && doubtAt == 0) {
            doubtAt = now;
        }
    }

    boolean isFresh(long now) {
        return now - contactAt <= FRESHNESS;
    }

    void heard(long now) {
        heardAt = now;
        contactAt = now;
        askedAt = 0;
    }

    /** The cluster has accepted a request that was sent at this time. */
    void confirmed(long sentAt) {
        if (sentAt >= doubtAt) {
            doubtAt = 0;
        }
    }
}
