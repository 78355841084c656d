package example.wharf.internal.transport;

import static java.util.concurrent.TimeUnit.MILLISECONDS;
import static java.util.concurrent.TimeUnit.NANOSECONDS;

import io.grpc.Deadline;
import io.grpc.MethodDescriptor;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.RejectedExecutionException;
import java.util.concurrent.ScheduledThreadPoolExecutor;
import java.util.concurrent.ThreadFactory;
import java.util.concurrent.ThreadPoolExecutor;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.LongFunction;

/** Makes calls to a cluster, and retries them through failovers. It connects on first use. */
public final class Connection implements AutoCloseable {
    /** A new cluster reports VERSION_TOO_LOW for about this long. After that, it needs an upgrade. */
    private static final long VERSION_WAIT_MS = 5000;

    final Settings settings;
    final Nodes nodes;
    /** Set once a call has had a response other than an error. */
    volatile boolean accepted;
    /** The first of the exchanges whose listeners have not learnt of their end. It needs the monitor. */
    Exchange<?, ?> unreported;

    private volatile boolean broken;
    /** Null until a link needs them. They need the monitor. */
    private EventLoops eventLoops;

    private final ExecutorService background = Executors.newCachedThreadPool(daemons("wharf-call"));
    private final ScheduledThreadPoolExecutor timer =
            new ScheduledThreadPoolExecutor(1, daemons("wharf-connection"), new ThreadPoolExecutor.DiscardPolicy());

    /** Validates the settings, and reads their files. */
    @SuppressWarnings("FutureReturnValueIgnored")
    public Connection(Settings settings) {
        settings.validate();
        Libraries.check();
        this.settings = settings;
        this.nodes = new Nodes(this, Identity.load(settings, null));
        // With a fixed delay, ticks do not catch up after a pause of this process, so that is not blamed on a node.
        timer.scheduleWithFixedDelay(this::tick, Limits.TICK_MS, Limits.TICK_MS, MILLISECONDS);
    }

    /** Returns a factory of daemon threads with this name. */
    public static ThreadFactory daemons(String name) {
        AtomicInteger count = new AtomicInteger();
        return task -> {
            Thread thread = new Thread(task, name + "-" + count.incrementAndGet());
            thread.setDaemon(true);
            return thread;
        };
    }

    /** Returns a deadline that replaces the server's default, which is too short for a wait or a slow link. */
    public static Deadline never() {
        return Deadline.after(3650, TimeUnit.DAYS);
    }

    public Settings settings() {
        return settings;
    }

    /** Returns the default deadline for a request of this size, including its retries. */
    public Deadline deadline(long bytes) {
        return Deadline.after(settings.timeout().toMillis() + Limits.transferMs(bytes), MILLISECONDS);
    }

    /** Makes a unary call with the default deadline. */
    public <Q, R> R call(MethodDescriptor<Q, R> method, Q request) {
        return call(method, request, Call.waits(method) ? never() : deadline(Exchange.sizeOf(request)));
    }

    /** Makes a unary call, and retries it as far as that is safe. */
    public <Q, R> R call(MethodDescriptor<Q, R> method, Q request, Deadline deadline) {
        Effect effect = Effect.of(method.getBareMethodName(), request);
        boolean timed = !Call.waits(method) && effect != Effect.ONCE;
        return retry(effect, deadline, patience -> once(new Call<>(method, timed ? patience : 0), request, deadline));
    }

    /** Makes one attempt at a unary call. */
    public <Q, R> R once(Call<Q, R> call, Q request, Deadline deadline) {
        Exchange<Q, R> exchange =
                open(new Call<>(call.method(), call.options().withDeadline(deadline), call.patienceMs()), deadline);
        try {
            return exchange.unary(request).get();
        } catch (ExecutionException e) {
            throw (RpcException) e.getCause();
        } catch (InterruptedException e) {
            exchange.cancel();
            throw RpcException.interrupted(true);
        }
    }

    /** Waits for a current node, and returns an exchange that the caller must start. After an error, nothing was sent. */
    public <Q, R> Exchange<Q, R> open(Call<Q, R> call, Deadline deadline) {
        while (true) {
            if (Thread.currentThread().isInterrupted()) {
                throw RpcException.interrupted(false);
            }
            if (deadline.isExpired()) {
                throw RpcException.deadline(false);
            }
            Future<RpcException> search;
            synchronized (this) {
                try {
                    timer.prestartCoreThread(); // A full heap can end it, and prevent its replacement.
                    Link link = nodes.current();
                    if (link != null) {
                        return new Exchange<>(link.withCapacity(call), call, false);
                    }
                    search = nodes.search();
                } catch (Error e) {
                    reset();
                    throw e;
                }
            }
            try {
                RpcException failure = search.get(deadline.timeRemaining(NANOSECONDS), NANOSECONDS);
                if (failure != null) {
                    throw failure;
                }
            } catch (InterruptedException e) {
                throw RpcException.interrupted(false);
            } catch (TimeoutException | ExecutionException e) {
                throw RpcException.deadline(false);
            }
        }
    }

    <T> T retry(Effect effect, Deadline deadline, LongFunction<T> attempt) {
        Backoff backoff = new Backoff();
        Deadline versionWait = Deadline.after(VERSION_WAIT_MS, MILLISECONDS);
        RpcException last = null;
        while (true) {
            try {
                return attempt.apply(backoff.patienceMs());
            } catch (RpcException e) {
                boolean unknown =
                        effect != Effect.READ && (e.outcomeUnknown() || (last != null && last.outcomeUnknown()));
                last = RpcException.latest(last, e).unknown(unknown);
            }
            long pause = backoff.nextMs(last);
            boolean tooOld = last.is("VERSION_TOO_LOW") && versionWait.isExpired();
            boolean tooLate = !last.retryAfter().isZero()
                    && deadline.timeRemaining(MILLISECONDS) < pause + Backoff.RETRY_MARGIN_MS;
            if (last.callerGaveUp()
                    || !isRetryable(last)
                    || tooOld
                    || tooLate
                    || (effect == Effect.ONCE && last.outcomeUnknown())) {
                throw last;
            }
            Backoff.sleep(pause, deadline);
        }
    }

    /** Returns whether the error is transient, or the expiry of a credential whose file may be renewed late. */
    public boolean isRetryable(RpcException error) {
        return error.isTransient() || (error.is("TOKEN_EXPIRED") && settings.credentialIsInFile() && accepted);
    }

    /**
     * Returns whether a client that has been served before can expect the error to pass. For a new client, a proxy's
     * response or a failed handshake more likely means a wrong configuration.
     */
    public boolean isOutage(RpcException error) {
        return isRetryable(error) || error.isOutage();
    }

    /** Runs a blocking task in another thread. Cancelling the future interrupts it. */
    public Future<?> background(Runnable task) {
        try {
            return background.submit(task);
        } catch (RejectedExecutionException e) {
            throw RpcException.closed();
        }
    }

    /** Runs an application's callback in another thread, or in this one after {@link #close}, so that every call ends. */
    void callBack(Runnable callback) {
        try {
            background.execute(callback);
        } catch (RejectedExecutionException e) {
            callback.run();
        }
    }

    /** Runs a short task outside the monitor. */
    @SuppressWarnings("FutureReturnValueIgnored")
    void later(long delayMs, Runnable task) {
        timer.schedule(
                () -> {
                    try {
                        task.run();
                    } catch (Error e) {
                        reset();
                    }
                },
                delayMs,
                MILLISECONDS);
    }

    /**
     * Replaces all links at the next tick, and lets their calls retry. An {@link Error}, as from a full heap, can drop an event
     * that a link or a search waits for. This method needs no memory.
     */
    public void reset() {
        broken = true;
    }

    private void tick() {
        try {
            if (broken) {
                broken = false;
                repair();
            }
            synchronized (this) {
                nodes.tick();
            }
        } catch (Error | RuntimeException e) { // The timer would never tick again.
            reset();
        }
    }

    private void repair() {
        List<Link> links;
        List<Exchange<?, ?>> ended = new ArrayList<>();
        synchronized (this) {
            links = nodes.abandon();
            if (eventLoops != null) {
                eventLoops.abort();
                eventLoops = null;
            }
            links.forEach(link -> ended.addAll(link.exchanges));
            for (Exchange<?, ?> each = unreported; each != null; each = each.nextUnreported) {
                ended.add(each);
            }
        }
        ended.forEach(Exchange::abandon);
        synchronized (this) {
            links.forEach(link -> link.exchanges.clear());
            while (unreported != null && ended.contains(unreported)) {
                unreported = unreported.nextUnreported;
            }
        }
        for (Link link : links) {
            later(0, link.channel::shutdownNow); // It can throw if its thread is dead.
        }
    }

    /** Needs the monitor. */
    EventLoops eventLoops() {
        if (eventLoops == null) {
            eventLoops = new EventLoops(this::reset);
        }
        return eventLoops;
    }

    /** Ends all calls, and closes the connections. */
    @Override
    public void close() {
        List<Link> links;
        synchronized (this) {
            links = nodes.close();
        }
        links.forEach(link -> link.channel.shutdownNow());
        synchronized (this) {
            if (eventLoops != null) {
                eventLoops.close();
            }
        }
        timer.shutdown();
        background.shutdown();
    }
}
