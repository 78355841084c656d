package example.wharf;

import static java.util.concurrent.TimeUnit.NANOSECONDS;

import com.fasterxml.jackson.databind.JavaType;
import example.wharf.internal.JobEncoder;
import example.wharf.internal.Kinds;
import example.wharf.internal.Protos;
import example.wharf.internal.execution.Declarations;
import example.wharf.internal.execution.JobRunner;
import example.wharf.internal.execution.Policy;
import example.wharf.internal.execution.Route;
import example.wharf.internal.execution.SessionPlan;
import example.wharf.internal.session.SessionConfig;
import example.wharf.internal.session.Supervisor;
import example.wharf.internal.transport.Connection;
import example.wharf.internal.transport.Limits;
import example.wharf.v1.Application;
import example.wharf.v1.NewPackage;
import example.wharf.v1.Schedule;
import java.lang.management.ManagementFactory;
import java.lang.reflect.Type;
import java.net.InetSocketAddress;
import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.TimeoutException;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.atomic.AtomicReference;
import java.util.function.Consumer;
import java.util.stream.Stream;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;

/**
 * Runs handlers in its own threads, and keeps its jobs through failovers. It waits for a cluster that is down and for
 * queues that do not exist. It keeps the JVM running until it is closed.
 */
public final class Worker implements AutoCloseable {
    private static final Logger LOG = LoggerFactory.getLogger(Worker.class);

    /** Tests extend it, so that they do not depend on the machine's speed. */
    volatile Duration handlerWait = Supervisor.HANDLER_WAIT;

    private final List<Supervisor> sessions;
    private final Duration drainTimeout;
    private final AtomicInteger running;
    private final AtomicReference<Throwable> failure = new AtomicReference<>();
    private final CompletableFuture<Void> ended = new CompletableFuture<>();
    private final AtomicBoolean draining = new AtomicBoolean();
    private ProbeServer probes;

    private Worker(List<Supervisor> sessions, Duration drainTimeout) {
        this.sessions = sessions;
        this.drainTimeout = drainTimeout;
        this.running = new AtomicInteger(sessions.size());
    }

    private void start(InetSocketAddress probeAddress) {
        if (probeAddress != null) {
            probes = new ProbeServer(probeAddress, this::health);
        }
        for (Supervisor session : sessions) {
            Thread thread = new Thread(() -> serve(session), "wharf-worker");
            thread.setDaemon(false);
            thread.start();
        }
    }

    private void serve(Supervisor session) {
        try {
            session.run();
            if (!draining.getAndSet(true)) {
                LOG.warn("an operator has drained the worker; it takes no more jobs until it is restarted");
            }
        } catch (Throwable e) {
            fail(e);
        } finally {
            drain(); // An operator who drains one session means the whole worker.
            if (running.decrementAndGet() == 0) {
                if (probes != null) {
                    probes.stop();
                }
                var _ = failure.get() == null ? ended.complete(null) : ended.completeExceptionally(failure.get());
            }
        }
    }

    private void fail(Throwable error) {
        if (failure.compareAndSet(null, error)) {
            LOG.error("the worker is stopping", error);
        }
    }

    /** Returns whether the cluster has accepted the worker, and the connection is up. */
    public boolean isConnected() {
        return sessions.stream().allMatch(Supervisor::isConnected);
    }

    /** Returns what the probes report. */
    public WorkerHealth health() {
        Optional<Duration> stuckFor = sessions.stream()
                .flatMap(session -> session.stuckFor().stream())
                .max(Duration::compareTo);
        return WorkerHealth.of(stuckFor.orElse(null), draining.get(), isConnected());
    }

    /**
     * Returns a future that completes once the worker has stopped. It fails if the worker has stopped by itself with an error,
     * such as a revoked token.
     */
    public CompletableFuture<Void> termination() {
        return ended.copy();
    }

    /**
     * Starts to stop without waiting. The worker releases its prefetched jobs and finishes the running ones. After the drain
     * timeout it interrupts their handlers, waits up to 5 seconds more, and releases those jobs without counting an attempt.
     */
    public void drain() {
        draining.set(true);
        sessions.forEach(Supervisor::requestDrain);
        var _ = ended.copy()
                .orTimeout(NANOSECONDS.convert(drainTimeout), NANOSECONDS)
                .whenComplete((nothing, error) -> {
                    if (error instanceof TimeoutException) {
                        abort();
                    }
                });
    }

    private void abort() {
        sessions.forEach(session -> session.requestAbort(handlerWait));
    }

    /** Drains the worker and waits for it, so a handler must not call it. An interruption cuts the drain timeout short. */
    @Override
    public void close() {
        drain();
        CompletableFuture<Void> stopped = ended.exceptionally(logged -> null);
        try {
            stopped.get();
        } catch (InterruptedException e) {
            abort();
            stopped.join();
            Thread.currentThread().interrupt();
        } catch (ExecutionException e) {
            throw new IllegalStateException(e);
        }
    }

    /** The handlers and the settings of a worker. */
    public static final class Builder {
        private final Connection connection;
        private final JobEncoder encoder;
        private final List<Route> routes = new ArrayList<>();
        private final List<JobInterceptor> interceptors = new ArrayList<>();
        private final List<Schedule> recurring = new ArrayList<>();
        private final Map<String, Integer> ownConcurrency = new HashMap<>();
        private final Map<String, String> labels = new HashMap<>();
        /** By queue. Stored jobs of a class that inherits its kind can be without a kind. */
        private final Map<String, Route> withoutKind = new HashMap<>();

        private Consumer<String> stepCheck = step -> {};
        private String name;
        private String application = "";
        private int concurrency = 1;
        private int maxInFlight;
        private Duration maxSilence = Duration.ofMinutes(5);
        private Duration drainTimeout = Duration.ofMinutes(5);
        private Duration jobTimeout;
        private InetSocketAddress probes;

        Builder(Connection connection, JobEncoder encoder) {
            this.connection = connection;
            this.encoder = encoder;
        }

        /**
         * Adds a handler that returns a result. If the type has a {@link JobKind}, it gets the jobs of that kind, and
         * otherwise only those without a kind.
         */
        public <T> Builder handle(String queue, Class<T> type, JobHandler<? super T> handler) {
            return this.<T>handle(queue, null, type, HandlerOptions.defaults(), handler::handle);
        }

        /** Adds a handler without a result. */
        public <T> Builder consume(String queue, Class<T> type, JobConsumer<? super T> consumer) {
            return handle(queue, type, (payload, context) -> {
                consumer.accept(payload, context);
                return null;
            });
        }

        /**
         * Adds a handler for a kind. An empty kind matches the jobs without one, and {@code "*"} those that no other handler
         * of the queue matches. The type can be generic, and must be T.
         */
        public <T> Builder handle(String queue, String kind, Type type, JobHandler<T> handler) {
            return handle(queue, Objects.requireNonNull(kind, "kind"), type, HandlerOptions.defaults(), handler);
        }

        /**
         * Adds a handler with its own attempts, backoff or timeout. With null as the kind, the type's {@link JobKind} applies.
         *
         * @throws IllegalArgumentException if no payload can be decoded as this type
         */
        @SuppressWarnings("unchecked")
        public <T> Builder handle(String queue, String kind, Type type, HandlerOptions options, JobHandler<T> handler) {
            String canonical = Protos.canonical(queue);
            if (canonical.isEmpty()) {
                throw new IllegalArgumentException("a handler needs the name of a queue");
            }
            JavaType payload = encoder.codec().type(type);
            String named = kind != null ? kind : Kinds.of(payload.getRawClass());
            if (hasRoute(canonical, named)) {
                throw new IllegalArgumentException("queue " + queue + " already has a handler "
                        + (named.isEmpty()
                                ? "without a kind; annotate the payload classes with @JobKind"
                                : "for the kind " + named + inheritance(canonical, named, payload)));
            }
            encoder.codec().checkPayload(payload);
            var policy = new Policy(options.maxAttempts, options.backoff, options.maxBackoff, options.timeout);
            var untyped = (JobHandler<Object>) Objects.requireNonNull(handler, "handler");
            routes.add(new Route(canonical, named, payload, policy, untyped));
            if (kind == null && !named.isEmpty() && !payload.getRawClass().isAnnotationPresent(JobKind.class)) {
                withoutKind.put(canonical, new Route(canonical, "", payload, policy, untyped));
            }
            return this;
        }

        /** Explains a conflict in which either handler's payload class has the kind from its sealed supertype. */
        private String inheritance(String queue, String kind, JavaType added) {
            Stream<JavaType> existing = routes.stream()
                    .filter(route -> route.queue().equals(queue) && route.kind().equals(kind))
                    .map(Route::payloadType);
            return Stream.concat(Stream.of(added), existing)
                    .map(JavaType::getRawClass)
                    .filter(type -> !type.isAnnotationPresent(JobKind.class)
                            && Kinds.of(type).equals(kind))
                    .findFirst()
                    .map(
                            type -> ", which " + type.getName()
                                    + " inherits from its sealed supertype; annotate it with @JobKind(\"\") to keep its jobs without a kind")
                    .orElse("");
        }

        private boolean hasRoute(String queue, String kind) {
            return routes.stream()
                    .anyMatch(
                            route -> route.queue().equals(queue) && route.kind().equals(kind));
        }

        /** Sets how many handlers run at once, across the queues without a limit of their own. Default: 1. */
        public Builder concurrency(int concurrency) {
            this.concurrency = count("concurrency", concurrency);
            return this;
        }

        /** Gives a queue its own threads. */
        public Builder concurrency(String queue, int concurrency) {
            ownConcurrency.put(Protos.canonical(queue), count("concurrency", concurrency));
            return this;
        }

        /** Sets the name that {@code wharf worker list} shows. Default: the host name and the process id. */
        public Builder name(String name) {
            this.name = name;
            return this;
        }

        /** Adds a label that {@code wharf worker list} shows. */
        public Builder label(String key, String value) {
            labels.put(key, value);
            return this;
        }

        /** Fixes the number of running and prefetched jobs. Default: the work of 100 ms plus two round trips. */
        public Builder maxInFlight(int maxInFlight) {
            this.maxInFlight = count("maxInFlight", maxInFlight);
            return this;
        }

        /**
         * Sets how long the JVM may pause, as in a garbage collection, before the worker loses its jobs. Two thirds of the
         * queue's lease must cover the pause too. From 4 seconds to 1 hour. Default: 5 minutes.
         */
        public Builder maxSilence(Duration maxSilence) {
            if (maxSilence.compareTo(Duration.ofSeconds(4)) < 0 || maxSilence.compareTo(Duration.ofHours(1)) > 0) {
                throw new IllegalArgumentException("maxSilence must be from 4 seconds to 1 hour, not " + maxSilence);
            }
            this.maxSilence = maxSilence;
            return this;
        }

        /** Sets how long a stopping worker waits before it interrupts its handlers. Default: 5 minutes. */
        public Builder drainTimeout(Duration drainTimeout) {
            if (drainTimeout.isNegative()) {
                throw new IllegalArgumentException("drainTimeout must not be negative, but is " + drainTimeout);
            }
            this.drainTimeout = drainTimeout;
            return this;
        }

        /** Interrupts a handler that runs for longer. Its exception then fails the attempt. Default: no limit. */
        public Builder jobTimeout(Duration jobTimeout) {
            if (jobTimeout.isNegative() || jobTimeout.isZero()) {
                throw new IllegalArgumentException("jobTimeout must be positive, not " + jobTimeout);
            }
            this.jobTimeout = jobTimeout;
            return this;
        }

        /**
         * Serves HTTP probes on HOST:PORT while the worker runs. {@code /readyz} answers 503 while it is stuck, draining or
         * disconnected, and {@code /livez} once it has been stuck for five minutes. See {@link WorkerHealth}. Default: none.
         */
        public Builder probes(String address) {
            this.probes = ProbeServer.parse(address);
            return this;
        }

        /** Adds an interceptor. The first one is the outermost. */
        public Builder interceptor(JobInterceptor interceptor) {
            interceptors.add(Objects.requireNonNull(interceptor, "interceptor"));
            return this;
        }

        /**
         * Adds a check that runs in the handler's thread before each call that records progress. It gets the name of the step,
         * wait or undo, or else {@code saveCheckpoint} or {@code continueAs}. If it throws, the attempt fails, whatever the
         * handler catches. It does not run for a step that is replayed.
         */
        public Builder beforeStep(Consumer<String> check) {
            stepCheck = stepCheck.andThen(check);
            return this;
        }

        /** Names the application that owns the schedules of recurring jobs. */
        public Builder application(String application) {
            this.application = Objects.requireNonNull(application, "application");
            return this;
        }

        /**
         * Declares a job that the cluster submits on a schedule, however many workers declare it. The job needs a kind and a
         * handler. The cluster updates or deletes the schedule once no connected worker declares it any more. If it
         * refuses the schedule, the worker stops, and {@link Worker#termination} fails.
         */
        public Builder recurring(Recurrence recurrence, NewJob job) {
            NewPackage.Builder template = encoder.template(job);
            recurring.add(recurrence.schedule.toBuilder()
                    .setPackage(template.setQueue(Protos.canonical(template.getQueue())))
                    .build());
            return this;
        }

        /**
         * Starts the worker, and returns without waiting for the cluster.
         *
         * @throws IllegalArgumentException if the handlers and the settings do not fit together
         * @throws java.io.UncheckedIOException if it cannot listen on the address of its probes
         */
        public Worker start() {
            if (routes.isEmpty()) {
                throw new IllegalArgumentException("a worker needs at least one handler");
            }
            Application declared = Declarations.of(application, routes, recurring);
            Set<String> noticed = ConcurrentHashMap.newKeySet();
            Map<String, String> allLabels = Map.copyOf(labels);
            String workerName =
                    name != null ? name : ManagementFactory.getRuntimeMXBean().getName();
            List<Route> all = new ArrayList<>(routes);
            withoutKind.values().stream()
                    .filter(route -> !hasRoute(route.queue(), "") && !hasRoute(route.queue(), Route.ANY_KIND))
                    .forEach(all::add);
            Duration timeout = jobTimeout;
            JobRunner runner = new JobRunner(encoder, all, interceptors, stepCheck);
            List<Supervisor> sessions = SessionPlan.of(all, concurrency, ownConcurrency).stream()
                    .map(plan -> new Supervisor(new SessionConfig(
                            connection,
                            workerName,
                            allLabels,
                            declared,
                            noticed,
                            plan.subscriptions(),
                            runner::run,
                            plan.slots(),
                            maxInFlight,
                            maxSilence,
                            delivery -> Optional.ofNullable(
                                            runner.policy(delivery).timeout())
                                    .orElse(timeout))))
                    .toList();
            Worker worker = new Worker(sessions, drainTimeout);
            worker.start(probes);
            return worker;
        }

        private static int count(String option, int value) {
            if (value < 1 || value > Limits.ITEMS) {
                throw new IllegalArgumentException(option + " must be from 1 to " + Limits.ITEMS + ", not " + value);
            }
            return value;
        }
    }
}
