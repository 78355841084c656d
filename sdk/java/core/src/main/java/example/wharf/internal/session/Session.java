package example.wharf.internal.session;

import static java.util.concurrent.TimeUnit.NANOSECONDS;

import example.wharf.internal.Attempt.Interruption;
import example.wharf.internal.transport.Limits;
import example.wharf.internal.transport.RpcException;
import example.wharf.v1.Delivery;
import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.NavigableMap;
import java.util.TreeMap;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.Executor;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;

/** The event loop of a session, and its shutdown. */
final class Session {
    static final Logger LOG = LoggerFactory.getLogger("example.wharf.Worker");
    static final long MS = 1_000_000;
    static final long SECOND = 1000 * MS;

    private static final long ORIGIN = System.nanoTime() - TimeUnit.DAYS.toNanos(1);
    /** After the wait for the handlers that an abort has interrupted, for the cluster to confirm the releases. */
    private static final long RELEASE_WAIT = 2 * SECOND;

    private static final long WARN_INTERVAL = 30 * SECOND;

    final SessionConfig config;
    /** In fence order. */
    final NavigableMap<Long, Lease> leases = new TreeMap<>();

    final Credit credit;
    final Liveness liveness = new Liveness();
    final Dispatcher dispatcher;
    final Hangs hangs = new Hangs(this);
    final Settlements settlements = new Settlements(this);
    final Subscriptions subscriptions = new Subscriptions(this);
    final WorkStream stream = new WorkStream(this);

    long now = clock();
    boolean draining;

    private final BlockingQueue<Runnable> events = new LinkedBlockingQueue<>();
    private final Map<String, Long> warnedAt = new HashMap<>();
    private long abortedAt;
    private long handlerWait;
    private RpcException fatal;
    private volatile boolean ended;
    private volatile Error crash;

    Session(SessionConfig config, Executor handlers) {
        this.config = config;
        this.credit = new Credit(config.slots(), config.maxInFlight());
        this.dispatcher = new Dispatcher(this, handlers);
        liveness.contactAt = now;
    }

    static long clock() {
        return System.nanoTime() - ORIGIN;
    }

    /** Returns once the session has drained. Throws an error that another connection would get again. */
    void run() throws InterruptedException {
        List<Runnable> burst = new ArrayList<>();
        long tickAt = now;
        try {
            while (!isFinished()) {
                if (crash != null) {
                    throw crash;
                }
                stream.connect();
                Runnable first = events.poll(tickAt - clock(), NANOSECONDS);
                readClock();
                if (first != null) {
                    burst.add(first);
                    events.drainTo(burst);
                    burst.forEach(Runnable::run);
                    burst.clear();
                }
                if (now >= tickAt) {
                    tickAt = now + Limits.TICK_MS * MS;
                    tick();
                }
                readClock();
                advance();
            }
        } finally {
            close();
        }
    }

    /** Gives up the stream and the jobs. It can be repeated. Throws the error that has ended the session, if any. */
    void close() {
        ended = true;
        stream.disconnect();
        dispatcher.close();
        if (fatal != null) {
            throw fatal;
        }
    }

    /** Wraps another thread's task on which the session depends, so that an {@link Error} there ends the loop too. */
    Runnable guarded(Runnable task) {
        return () -> {
            try {
                task.run();
            } catch (Error e) {
                crash = e;
            }
        };
    }

    boolean hasEnded() {
        return ended;
    }

    /** Runs a task in the loop, unless that has ended. */
    void post(Runnable event) {
        if (!ended) {
            events.add(event);
        }
    }

    private void readClock() {
        long before = now;
        now = clock();
        liveness.observe(before, now);
    }

    private void tick() {
        stream.tick();
        subscriptions.tick();
        dispatcher.tick();
        settlements.tick();
    }

    /** Acts on a burst of events. The first flush shows whether their results have to wait. */
    private void advance() {
        if (abortedAt != 0) {
            releaseIdle();
        }
        dispatcher.releaseUnstartable();
        settlements.flush();
        dispatcher.dispatch();
        settlements.flush();
    }

    /** Takes a delivery. On a slow link, its lease may have been running since the previous response. */
    void add(Delivery delivery, long previousResponseAt) {
        if (leases.containsKey(delivery.getFence())) {
            return;
        }
        Lease lease = new Lease(this, delivery);
        lease.extendAt = previousResponseAt + lease.interval;
        leases.put(lease.fence, lease);
        settlements.window.cover(3 * lease.interval);
        if (draining) {
            settlements.release(lease);
        } else {
            dispatcher.waiting.add(lease);
        }
    }

    /** Ends a lease that the cluster has taken. If its settlement is on its way, the outcome of that decides. */
    void revoke(long fence, String reason) {
        credit.withheld = true;
        Lease lease = leases.get(fence);
        if (lease != null && (lease.outstanding == null || lease.outstanding == Request.EXTEND)) {
            lose(lease, reason);
        }
    }

    /** Forgets a lease that has ended without its settlement, and interrupts its handler. */
    void lose(Lease lease, String reason) {
        credit.withheld = true;
        if (lease.uploading) {
            return;
        }
        forget(lease);
        if (lease.startedAt == 0) {
            dispatcher.waiting.remove(lease);
        } else {
            LOG.warn("discarding the outcome of job {}, because its lease has ended: {}", lease, reason);
            lease.interrupt(Interruption.LEASE_LOST);
        }
    }

    void forget(Lease lease) {
        lease.ended = true;
        settlements.window.remove(lease);
        leases.remove(lease.fence);
    }

    void drain() {
        draining = true;
        dispatcher.releaseWaiting(Integer.MAX_VALUE);
    }

    /** Interrupts the handlers. Each keeps its job until it returns, so that no other worker overlaps it. */
    void abort(RpcException cause, Duration handlerWait) {
        drain();
        fatal = fatal != null ? fatal : cause;
        if (abortedAt == 0) {
            abortedAt = now;
            this.handlerWait = handlerWait.toNanos();
        }
        dispatcher.interruptAll(fatal != null ? Interruption.LEASE_LOST : Interruption.STOPPED);
    }

    boolean hasFailed() {
        return fatal != null;
    }

    private void releaseIdle() {
        if (abortedFor(handlerWait)) {
            leases.values().forEach(settlements::release);
        }
    }

    private boolean abortedFor(long wait) {
        return abortedAt != 0 && now - abortedAt > wait;
    }

    private boolean isFinished() {
        if (abortedFor(handlerWait + RELEASE_WAIT)) {
            return true;
        }
        if (!draining || (!dispatcher.running.isEmpty() && !abortedFor(handlerWait))) {
            return false;
        }
        if (stream.isCutOff() && !leases.isEmpty()) {
            LOG.warn("cut off from the cluster; stopping with {} jobs that may run again", leases.size());
            return true;
        }
        return !stream.isOpen() && (fatal != null || leases.isEmpty());
    }

    /** Logs a lasting problem, but not every time. */
    void warn(String problem, String detail) {
        if (now - warnedAt.getOrDefault(problem, 0L) >= WARN_INTERVAL) {
            warnedAt.put(problem, now);
            LOG.warn("{}: {}", problem, detail);
        }
    }
}
