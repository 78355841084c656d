package example.wharf;

import java.time.Duration;
import java.util.Objects;

/** Fails the attempt, and starts the next one after this delay instead of the queue's backoff. */
public class RetryAfterException extends RuntimeException {
    private final Duration delay;

    public RetryAfterException(Duration delay, String message) {
        this(delay, message, null);
    }

    public RetryAfterException(Duration delay, String message, Throwable cause) {
        super(message, cause);
        this.delay = Objects.requireNonNull(delay, "delay");
    }

    public Duration delay() {
        return delay;
    }
}
