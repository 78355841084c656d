package example.wharf.internal.schedules;

import example.wharf.internal.Restarts;
import example.wharf.internal.transport.Connection;
import example.wharf.internal.transport.RpcException;
import io.grpc.Status.Code;
import java.util.HashSet;
import java.util.Map;
import java.util.Set;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;

/** Compares a worker's declarations with the cluster's schedules, again and again. */
public final class Keeper {
    static final Logger LOG = LoggerFactory.getLogger("example.wharf.Worker");
    private static final long FIRST_PAUSE_MS = 250;
    private static final long LONGEST_PAUSE_MS = 10_000;

    final Connection connection;
    final Declarations declarations;
    /** The declarations that the cluster has found valid. */
    final Set<String> validated = new HashSet<>();

    private final Set<String> reported = new HashSet<>();

    public Keeper(Connection connection, Declarations declarations) {
        this.connection = connection;
        this.declarations = declarations;
    }

    /** Returns the labels that the worker's sessions must have. */
    public Map<String, String> labels() {
        return declarations.labels();
    }

    /** Returns once its thread is interrupted. */
    public void run() {
        try {
            Restarts.run(LOG, "the keeper of the schedules", this::keep);
        } catch (InterruptedException e) {
            Thread.currentThread().interrupt();
        }
    }

    private void keep() throws InterruptedException {
        long pause = FIRST_PAUSE_MS;
        do {
            Thread.sleep(pause);
            pause = Math.min(pause * 3 / 2, LONGEST_PAUSE_MS);
        } while (reconcile());
    }

    /** Returns false if there is nothing to keep, and further denials would only fill the audit log. */
    private boolean reconcile() {
        Round round;
        try {
            round = new Round(this);
        } catch (RpcException e) {
            if (e.is("DENIED") && !declarations.byName.isEmpty()) {
                report("cannot list the schedules: " + e.detail());
            }
            // The worker's session reports an outage or an invalid token.
            return !e.is("DENIED") || !declarations.byName.isEmpty();
        }
        round.undeclared.forEach(stored -> attempt(stored.getName(), () -> round.remove(stored)));
        declarations.byName.forEach((name, wanted) -> attempt(name, () -> round.put(wanted)));
        return true;
    }

    private void attempt(String name, Runnable change) {
        try {
            change.run();
        } catch (RpcException e) {
            if (e.is("BAD_FIELD")) {
                if (reported.add(name)) {
                    LOG.error("schedule {} is invalid, and is neither created nor changed: {}", name, e.detail());
                }
                return;
            }
            // These pass by themselves: the queue does not exist yet, or another worker was faster.
            if (!connection.isOutage(e)
                    && !e.hasCode(
                            Code.NOT_FOUND, Code.ABORTED, Code.ALREADY_EXISTS, Code.UNAUTHENTICATED, Code.CANCELLED)) {
                report("cannot update schedule " + name + ": " + e.detail());
            }
        }
    }

    /** Logs a warning only once. */
    void report(String message) {
        if (reported.add(message)) {
            LOG.warn(message);
        }
    }
}
