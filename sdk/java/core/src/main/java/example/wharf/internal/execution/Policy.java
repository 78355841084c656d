package example.wharf.internal.execution;

import example.wharf.internal.Protos;
import example.wharf.v1.Delivery;
import example.wharf.v1.Failed;
import example.wharf.v1.Step;
import java.time.Duration;
import java.util.concurrent.ThreadLocalRandom;

/** Applies a handler's own attempts, backoff and timeout. Each is 0 or null if the handler has none. */
public record Policy(int maxAttempts, Duration backoff, Duration maxBackoff, Duration timeout) {
    public static final Policy NONE = new Policy(0, null, null, null);

    private boolean limits(Delivery delivery) {
        return maxAttempts > 0 && delivery.getInheritsMaxAttempts();
    }

    /** Returns the number of the job's last attempt. */
    int lastAttempt(Delivery delivery) {
        return limits(delivery)
                ? (int) Math.min((long) delivery.getExcusedAttempts() + maxAttempts, Integer.MAX_VALUE)
                : delivery.getPackage().getMaxAttempts();
    }

    /**
     * The cluster learns the limit from a failure, so it does not know it if every attempt has ended with a lost worker. A
     * cancellation or a rollback must run even then.
     */
    boolean isExhausted(Delivery delivery) {
        return limits(delivery)
                && delivery.getAttempt() > lastAttempt(delivery)
                && delivery.getStepsList().stream()
                        .map(Step::getType)
                        .noneMatch(type -> type == Step.Type.CANCELLATION || type == Step.Type.ROLLBACK);
    }

    /** Decides what the failure has left open. */
    void apply(Delivery delivery, Failed.Builder failed) {
        failed.setMaxAttempts(maxAttempts);
        if (backoff != null && !failed.getPermanent() && !failed.hasRetryDelay()) {
            int doublings = delivery.getAttempt() - delivery.getExcusedAttempts() - 1;
            double delay = Math.min(Math.scalb((double) backoff.toMillis(), doublings), (double) maxBackoff.toMillis());
            failed.setRetryDelay(Protos.delay(Duration.ofMillis(
                    (long) (delay * ThreadLocalRandom.current().nextDouble(0.9, 1.1)))));
        }
    }
}
