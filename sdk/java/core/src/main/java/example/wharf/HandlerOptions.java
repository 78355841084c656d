package example.wharf;

import java.time.Duration;

/** The attempts, the backoff and the timeout of one handler. It is immutable: each option returns a copy. */
public final class HandlerOptions {
    private static final HandlerOptions DEFAULTS = new HandlerOptions(0, null, null, null);
    private static final Duration DEFAULT_MAX_BACKOFF = Duration.ofMinutes(5);
    private static final Duration LONGEST_BACKOFF = Duration.ofDays(365);

    final int maxAttempts;
    final Duration backoff;
    final Duration maxBackoff;
    final Duration timeout;

    private HandlerOptions(int maxAttempts, Duration backoff, Duration maxBackoff, Duration timeout) {
        this.maxAttempts = maxAttempts;
        this.backoff = backoff;
        this.maxBackoff = maxBackoff;
        this.timeout = timeout;
    }

    /** Returns the options that leave everything to the queue and the worker. */
    public static HandlerOptions defaults() {
        return DEFAULTS;
    }

    /** Replaces the queue's number of attempts. {@link NewJob#maxAttempts} takes precedence. */
    public HandlerOptions maxAttempts(int attempts) {
        if (attempts < 1) {
            throw new IllegalArgumentException("maxAttempts must be at least 1, not " + attempts);
        }
        return new HandlerOptions(attempts, backoff, maxBackoff, timeout);
    }

    /** Replaces the queue's backoff with one that doubles up to 5 minutes, or stays at a longer first delay. */
    public HandlerOptions backoff(Duration first) {
        return backoff(first, first.compareTo(DEFAULT_MAX_BACKOFF) > 0 ? first : DEFAULT_MAX_BACKOFF);
    }

    /** Replaces the queue's backoff with one that doubles up to a limit. Each delay varies by up to 10%. */
    public HandlerOptions backoff(Duration first, Duration limit) {
        if (first.isNegative() || limit.compareTo(first) < 0 || limit.compareTo(LONGEST_BACKOFF) > 0) {
            throw new IllegalArgumentException(
                    "the backoff must be from 0 to its limit, and that at most 365 days, not " + first + " and "
                            + limit);
        }
        return new HandlerOptions(maxAttempts, first, limit, timeout);
    }

    /** Replaces {@link Worker.Builder#jobTimeout}. */
    public HandlerOptions timeout(Duration timeout) {
        if (timeout.isNegative() || timeout.isZero()) {
            throw new IllegalArgumentException("the timeout must be positive, not " + timeout);
        }
        return new HandlerOptions(maxAttempts, backoff, maxBackoff, timeout);
    }
}
