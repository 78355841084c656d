package example.wharf.outbox;

import static java.util.concurrent.TimeUnit.MILLISECONDS;

import example.wharf.WharfException;
import example.wharf.internal.Restarts;
import io.grpc.Deadline;
import java.sql.SQLException;
import java.time.Duration;
import java.util.HashMap;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.CountDownLatch;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;

/**
 * Moves committed rows to the cluster, and waits out failures of the database and the cluster.
 *
 * <p>If a queue is missing, full, sealed or not permitted, its rows wait while other queues continue. If the job itself is
 * at fault, the relay stores the reason in the row's {@code error} column, and skips the row until that is NULL again.
 */
public final class Relay implements AutoCloseable {
    static final Logger LOG = LoggerFactory.getLogger(Relay.class);
    private static final long RETRY_MS = 1000;
    /** Under constant load, a queue that has refused a job is tried again after this long. */
    private static final long MAX_PASS_MS = 5000;

    private final Forwarder forwarder;
    private final Duration poll;
    private final CountDownLatch stopping = new CountDownLatch(1);
    private final Thread thread = new Thread(this::run, "wharf-relay");
    private Set<String> reported = Set.of();

    private Relay(Forwarder forwarder, Duration poll) {
        this.forwarder = forwarder;
        this.poll = poll;
    }

    static Relay start(Forwarder forwarder, Duration poll) {
        Relay relay = new Relay(forwarder, poll);
        relay.thread.setDaemon(false);
        relay.thread.start();
        return relay;
    }

    private void run() {
        try {
            Restarts.run(LOG, "the relay", this::relay);
        } catch (InterruptedException e) {
            if (stopping.getCount() > 0) {
                LOG.error("the relay has ended, because its thread was interrupted");
            }
            Thread.currentThread().interrupt();
        }
    }

    private void relay() throws InterruptedException {
        Deadline unblockAt = Deadline.after(0, MILLISECONDS);
        long pause = 0;
        while (!stopping.await(pause, MILLISECONDS)) {
            if (unblockAt.isExpired()) {
                forwarder.blocked.clear();
                unblockAt = Deadline.after(RETRY_MS, MILLISECONDS);
            }
            pause = pass();
            for (WharfException refusal : forwarder.blocked.values()) {
                if ("rate".equals(refusal.metadata().get("unit"))
                        && !refusal.retryAfter().isZero()) {
                    unblockAt = unblockAt.minimum(
                            Deadline.after(refusal.retryAfter().toMillis(), MILLISECONDS));
                    pause = Math.min(pause, refusal.retryAfter().toMillis());
                }
            }
        }
    }

    /** Relays batches until only blocked rows remain, and returns the pause before the next pass. */
    private long pass() {
        Deadline end = Deadline.after(MAX_PASS_MS, MILLISECONDS);
        Map<String, Exception> problems = new HashMap<>();
        long pause;
        try {
            boolean more = true;
            while (more && !end.isExpired() && stopping.getCount() > 0) {
                more = forwarder.batch();
            }
            pause = more ? 0 : poll.toMillis();
        } catch (SQLException | RuntimeException e) {
            problems.put("the outbox", e);
            pause = RETRY_MS;
        }
        forwarder.blocked.forEach((queue, refusal) -> problems.put("to queue " + queue, refusal));
        report(problems);
        return pause;
    }

    /** Logs each problem when it begins. */
    private void report(Map<String, Exception> problems) {
        problems.forEach((subject, problem) -> {
            if (!reported.contains(subject)) {
                LOG.warn("cannot relay {}; retrying: {}", subject, problem.getMessage());
            }
        });
        if (problems.isEmpty() && !reported.isEmpty()) {
            LOG.info("the relay has recovered");
        }
        reported = problems.keySet();
    }

    /** Returns false once the relay has been closed, or its thread has ended. */
    public boolean isRunning() {
        return thread.isAlive();
    }

    /** Stops after the current batch, and waits for that. */
    @Override
    public void close() {
        stopping.countDown();
        try {
            thread.join();
        } catch (InterruptedException e) {
            thread.interrupt();
            Thread.currentThread().interrupt();
        }
    }
}
