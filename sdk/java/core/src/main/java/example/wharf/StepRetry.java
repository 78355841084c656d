package example.wharf;

import java.time.Duration;

/**
 * Gives a step its own attempts, which do not count against the job's. The job is suspended during the backoff, which
 * doubles up to {@code maxBackoff}.
 */
public record StepRetry(int maxAttempts, Duration backoff, Duration maxBackoff) {
    public StepRetry {
        if (maxAttempts < 1 || backoff.isNegative() || maxBackoff.compareTo(backoff) < 0) {
            throw new IllegalArgumentException("a step needs at least 1 attempt, and a backoff from 0 to maxBackoff");
        }
    }

    /** Returns a policy whose backoff grows from 1 second to 1 minute. */
    public static StepRetry attempts(int maxAttempts) {
        return new StepRetry(maxAttempts, Duration.ofSeconds(1), Duration.ofMinutes(1));
    }
}
