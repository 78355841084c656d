package example.wharf.internal.session;

import example.wharf.internal.Restarts;
import example.wharf.internal.transport.Connection;
import java.time.Duration;
import java.util.Optional;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.ThreadPoolExecutor;
import java.util.concurrent.TimeUnit;

/**
 * Runs a session, and replaces it after an {@link Error}, which can leave its state half changed. The cluster treats the old
 * session as a worker that has crashed. The sessions share their threads, so old handlers still count for the concurrency.
 */
public final class Supervisor {
    /** For the handlers that an abort has interrupted. */
    public static final Duration HANDLER_WAIT = Duration.ofSeconds(5);

    private final SessionConfig config;
    private final ThreadPoolExecutor handlers;
    private volatile Session session;
    private volatile boolean draining;

    public Supervisor(SessionConfig config) {
        this.config = config;
        this.handlers = new ThreadPoolExecutor(
                config.slots(),
                config.slots(),
                1,
                TimeUnit.MINUTES,
                new LinkedBlockingQueue<>(),
                Connection.daemons("wharf-handler"));
        handlers.allowCoreThreadTimeOut(true);
        this.session = new Session(config, handlers);
    }

    /** Returns once the session has drained. Throws an error that another connection would get again. */
    public void run() throws InterruptedException {
        try {
            Restarts.run(Session.LOG, "the worker's session", () -> {
                if (!session.hasEnded() || replace()) {
                    session.run();
                }
            });
        } finally {
            handlers.shutdown();
        }
    }

    /** Returns false if the session was about to end anyway. */
    private synchronized boolean replace() {
        config.connection().reset();
        session.close();
        if (draining || session.draining) {
            return false;
        }
        Session next = new Session(config, handlers);
        next.dispatcher.inherit(session.dispatcher);
        session = next;
        return true;
    }

    /** Takes no more jobs, and ends once the running ones have. Any thread may call it. */
    public synchronized void requestDrain() {
        draining = true;
        session.post(session::drain);
    }

    /** After a drain, also interrupts the handlers, and waits this long for them. Any thread may call it. */
    public void requestAbort(Duration handlerWait) {
        Session last = session;
        last.post(() -> last.abort(null, handlerWait));
    }

    /** Returns how long the session has been stuck, if it is. Any thread may call it. */
    public Optional<Duration> stuckFor() {
        long since = session.hangs.stuckSince;
        return since == 0 || session.hasEnded()
                ? Optional.empty()
                : Optional.of(Duration.ofNanos(Session.clock() - since));
    }

    /** Returns whether the cluster has confirmed the session on its current stream. Any thread may call it. */
    public boolean isConnected() {
        return !session.hasEnded() && session.stream.attached;
    }
}
