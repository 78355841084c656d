package example.wharf.internal.session;

import example.wharf.internal.Attempt.Interruption;
import example.wharf.internal.Protos;
import example.wharf.internal.transport.Backoff;
import example.wharf.internal.transport.Call;
import example.wharf.internal.transport.Connection;
import example.wharf.internal.transport.Exchange;
import example.wharf.internal.transport.Limits;
import example.wharf.internal.transport.RpcException;
import example.wharf.v1.Delivery;
import example.wharf.v1.Drain;
import example.wharf.v1.Hello;
import example.wharf.v1.Notice;
import example.wharf.v1.Ping;
import example.wharf.v1.Welcome;
import example.wharf.v1.WorkRequest;
import example.wharf.v1.WorkResponse;
import example.wharf.v1.WorkerServiceGrpc;
import io.grpc.Status.Code;
import java.util.UUID;
import java.util.concurrent.ThreadLocalRandom;

/** Keeps the session's stream open, and hands its responses to the rest of the session. */
final class WorkStream {
    private static final long PING_INTERVAL = Session.SECOND;
    /** This long after the session's grace, a cluster that is still up has given the jobs to other workers. */
    private static final long CUT_OFF = 10 * Session.SECOND;
    /** An election takes less, and is not worth a warning. */
    private static final long QUIET_OUTAGE = 2 * Session.SECOND;
    /** A fleet above this size spreads its reconnects. */
    private static final int LARGE_FLEET = 250;

    private static final long SPREAD_PER_WORKER = 300_000;
    private static final long MAX_SPREAD = 3 * Session.SECOND;
    private static final int READ_AHEAD = 256;

    /** The current stream has had its Welcome. */
    volatile boolean attached;

    private final Session session;
    private final String id = UUID.randomUUID().toString();
    private Stream current;
    /** The cluster has accepted the session once, which shows that its configuration is right. */
    private boolean welcomed;
    /** The cluster has ended the drained session. */
    private boolean closed;

    private long receivedFence;
    private Backoff backoff = new Backoff();
    private long reconnectAt;
    private long pingedAt;
    private long grace;
    private int fleet;
    /** The time without contact. It is counted in ticks, so a pause of this process does not add to it. */
    private long silence;

    WorkStream(Session session) {
        this.session = session;
    }

    boolean isOpen() {
        return current != null;
    }

    boolean isCutOff() {
        return !attached && silence > CUT_OFF + grace;
    }

    /** Opens a stream, if one is needed and due. */
    void connect() {
        if (current != null || session.hasFailed() || session.now < reconnectAt) {
            return;
        }
        // The cluster can end a drained stream before it has answered the last unary call.
        if (session.draining && session.leases.values().stream().allMatch(lease -> closed && lease.uploading)) {
            return;
        }
        long patienceMs = backoff.patienceMs() + (PING_INTERVAL + 3 * spread()) / Session.MS;
        Stream stream = new Stream();
        current = stream;
        var _ = session.config.connection().background(session.guarded(() -> stream.open(patienceMs)));
    }

    private void hello() {
        SessionConfig config = session.config;
        Hello.Builder hello = Hello.newBuilder()
                .setWorker(config.name())
                .setSession(id)
                .putAllLabels(config.labels())
                .setRollsBack(true)
                .setMaxInFlight(session.credit.value)
                .setConcurrency(session.credit.concurrency)
                .setMaxSilence(Protos.duration(config.maxSilence()));
        if (config.application() != null) {
            hello.setApplication(config.application());
        }
        session.subscriptions.subscribe(hello);
        session.leases.values().forEach(lease -> hello.addHeld(lease.held()));
        session.liveness.askedAt = session.now;
        session.liveness.doubtAt = 0;
        send(WorkRequest.newBuilder().setHello(hello));
    }

    void send(WorkRequest.Builder request) {
        current.exchange.send(request.setReceivedFence(receivedFence).build());
    }

    void sendDrainIfDue() {
        if (session.draining && !current.drainSent) {
            current.drainSent = true;
            send(WorkRequest.newBuilder().setDrain(Drain.getDefaultInstance()));
        }
    }

    void ping() {
        pingedAt = session.now;
        if (session.liveness.askedAt == 0) {
            session.liveness.askedAt = session.now;
        }
        send(WorkRequest.newBuilder().setPing(Ping.getDefaultInstance()));
    }

    void disconnect() {
        if (current != null) {
            current.cancel();
        }
        current = null;
        attached = false;
    }

    void tick() {
        silence += Limits.TICK_MS * Session.MS;
        if (!attached) {
            if (isCutOff()) {
                // A draining worker does not wait for the cluster any longer.
                session.dispatcher.interruptAll(session.draining ? Interruption.LEASE_LOST : Interruption.CUT_OFF);
            }
            return;
        }
        long progress = current.exchange.progress();
        if (progress != current.progress) {
            current.progress = progress;
            session.liveness.contactAt = session.now;
            silence = 0;
        }
        if (current.exchange.isSuperseded()) {
            disconnect();
        } else if (session.now - pingedAt >= PING_INTERVAL) {
            ping();
        }
    }

    private void receive(WorkResponse response) {
        if (response.hasGoaway()) {
            current.exchange.redirect(response.getGoaway().getLeader());
            lost(RpcException.of(Code.UNAVAILABLE, "", response.getGoaway().getReason()));
            return;
        }
        current.exchange.request(1);
        long previous = session.liveness.heardAt;
        session.liveness.heard(session.now);
        silence = 0;
        switch (response.getResponseCase()) {
            case WELCOME -> welcome(response.getWelcome());
            case DELIVER -> {
                for (Delivery delivery : response.getDeliver().getDeliveriesList()) {
                    receivedFence = Math.max(receivedFence, delivery.getFence());
                    session.add(delivery, previous);
                }
            }
            case SETTLED -> response.getSettled().getOutcomesList().forEach(session.settlements::answer);
            case RECALL ->
                session.dispatcher.releaseWaiting(response.getRecall().getCount());
            case REVOKE ->
                response.getRevoke()
                        .getHeldList()
                        .forEach(held -> session.revoke(
                                held.getFence(), response.getRevoke().getReason()));
            case END_OF_WORK ->
                session.subscriptions.end(response.getEndOfWork().getQueue());
            case NOTICES -> response.getNotices().getNoticesList().forEach(this::log);
            case PONG -> {
                session.subscriptions.pong();
                // After a failover, the fleet looks small until it has reconnected.
                fleet = Math.max(response.getPong().getWorkers(), fleet * 15 / 16);
            }
            default -> Session.LOG.debug("ignoring a response of a newer server");
        }
    }

    /** Logs a message about the declarations once per worker, although each stream receives it. */
    private void log(Notice notice) {
        if (session.config.noticed().add(notice.getMessage())) {
            switch (notice.getLevel()) {
                case INFO -> Session.LOG.info("{}", notice.getMessage());
                case ERROR -> Session.LOG.error("{}", notice.getMessage());
                default -> Session.LOG.warn("{}", notice.getMessage());
            }
        }
    }

    private void welcome(Welcome welcome) {
        Session.LOG.info("connected to the cluster as session {}, epoch {}", id, welcome.getEpoch());
        attached = true;
        welcomed = true;
        closed = false;
        backoff = new Backoff();
        grace = Protos.duration(welcome.getSessionGrace()).toNanos();
        session.credit.unsent = session.hangs.ceiling != null; // The Hello has set the full credit.
        session.subscriptions.welcome();
        session.settlements.resume(welcome.getVerdictsList());
    }

    /** Handles the end of the stream. Without an error, the session has been drained. */
    private void lost(RpcException error) {
        disconnect();
        if (error == null) {
            closed = true;
            session.drain();
            return;
        }
        if (error.is("QUEUE_NOT_FOUND")) {
            if (session.subscriptions.missing(error.metadata().getOrDefault("queue", ""))) {
                return; // The other queues need not wait.
            }
        } else if (isFatal(error)) {
            session.abort(error, Supervisor.HANDLER_WAIT);
        } else if (session.now - session.liveness.contactAt > QUIET_OUTAGE) {
            session.warn("waiting for the cluster", error.detail());
        } else {
            Session.LOG.debug("disconnected from the cluster: {}", error.detail());
        }
        reconnectAt = session.now
                + Math.max(
                        backoff.nextMs(error) * Session.MS,
                        ThreadLocalRandom.current().nextLong(spread() + 1));
    }

    /** Returns whether another stream would end in the same way. */
    private boolean isFatal(RpcException error) {
        if (error.is("MESSAGE_TOO_LARGE")
                || (welcomed && session.config.connection().isOutage(error))) {
            return false;
        }
        return error.is("CLOSED", "TLS_FAILED")
                || error.hasCode(
                        Code.INVALID_ARGUMENT, Code.PERMISSION_DENIED, Code.UNAUTHENTICATED, Code.UNIMPLEMENTED);
    }

    private long spread() {
        return Math.clamp((fleet - LARGE_FLEET) * SPREAD_PER_WORKER, 0, Math.min(MAX_SPREAD, grace * 6 / 10));
    }

    /** One stream. Its events are dropped once it has been replaced. */
    private final class Stream implements Exchange.Listener<WorkResponse> {
        volatile Exchange<WorkRequest, WorkResponse> exchange;
        boolean drainSent;
        long progress;
        private volatile boolean cancelled;

        /** Blocks until a node is found. */
        void open(long patienceMs) {
            try {
                exchange = session.config
                        .connection()
                        .open(new Call<>(WorkerServiceGrpc.getWorkMethod(), patienceMs), Connection.never());
            } catch (RpcException e) {
                onClose(e);
                return;
            }
            exchange.start(this);
            exchange.request(READ_AHEAD);
            if (cancelled) {
                exchange.cancel();
            }
            post(WorkStream.this::hello);
        }

        void cancel() {
            cancelled = true;
            if (exchange != null) {
                exchange.cancel();
            }
        }

        @Override
        public void onMessage(WorkResponse response) {
            post(() -> receive(response));
        }

        @Override
        public void onClose(RpcException error) {
            post(() -> lost(error));
        }

        private void post(Runnable event) {
            session.post(() -> {
                if (current == this) {
                    event.run();
                }
            });
        }
    }
}
