package example.wharf.internal.session;

import example.wharf.internal.transport.Limits;
import java.util.ArrayList;
import java.util.List;
import java.util.function.Consumer;

/**
 * Limits the unanswered results to what the link carries within the horizon, a sixth of the shortest lease. An extension
 * cannot overtake them, so the others wait in the session, where their leases can still be extended.
 */
final class Window {
    /** The window grows only if this covers two round trips. */
    private static final long MIN_HORIZON = Session.SECOND;
    /** Pings and unary calls wait behind the results too. */
    private static final long MAX_HORIZON = 3 * Session.SECOND;

    /** Oldest first. */
    private final List<Lease> waiting = new ArrayList<>();

    private long horizon = MAX_HORIZON;
    private long unanswered;
    /** A result of this flush did not fit, and later ones must not overtake it. */
    private boolean full;

    /** Bytes per second in the previous measurement. */
    private double rate;
    /** Bytes that were answered in this one. */
    private long carried;
    /** Its length, without the time in which nothing was unanswered. */
    private long busy;

    private long since;

    void cover(long lease) {
        horizon = Math.min(horizon, Math.max(lease / 6, MIN_HORIZON));
    }

    boolean hasWaiting() {
        return !waiting.isEmpty();
    }

    /** Returns whether a result could take longer to arrive than the second that a Recall allows. */
    boolean mayBeLate() {
        return hasWaiting() || unanswered > Limits.SLOWEST_RATE;
    }

    /** Starts a flush, and offers the waiting leases until one does not fit. */
    void reopen(Consumer<Lease> offer) {
        if (busy > horizon) {
            rate = (double) carried * Session.SECOND / busy;
            carried = 0;
            busy = 0;
        }
        full = false;
        for (int i = 0; i < waiting.size() && !full; i++) {
            offer.accept(waiting.get(i));
        }
        waiting.removeIf(lease -> !lease.backlogged || lease.ended);
    }

    /** Counts the lease's result as sent, or makes it wait. An empty window admits any size. */
    boolean admit(Lease lease, int bytes, long now) {
        if (unanswered == 0) {
            since = now;
        } else if (full
                || unanswered + bytes
                        > Math.max(carried, (long) (Math.max(rate, Limits.SLOWEST_RATE) * horizon / Session.SECOND))) {
            full = true;
            if (!lease.backlogged) {
                lease.backlogged = true;
                waiting.add(lease);
            }
            return false;
        }
        lease.backlogged = false;
        lease.sentBytes = bytes;
        unanswered += bytes;
        return true;
    }

    void answered(Lease lease, long now) {
        if (lease.sentBytes > 0) {
            carried += lease.sentBytes;
            busy += now - since;
            since = now;
            remove(lease);
        }
    }

    void remove(Lease lease) {
        unanswered -= lease.sentBytes;
        lease.sentBytes = 0;
    }

    /** Forgets the link of a stream that has ended. */
    void reset() {
        waiting.clear();
        unanswered = 0;
        rate = 0;
        carried = 0;
        busy = 0;
    }
}
