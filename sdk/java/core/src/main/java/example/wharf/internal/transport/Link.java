package example.wharf.internal.transport;

import example.wharf.v1.ClusterServiceGrpc;
import example.wharf.v1.GetStatusRequest;
import io.grpc.Grpc;
import io.grpc.ManagedChannel;
import io.grpc.ManagedChannelBuilder;
import io.grpc.Status.Code;
import java.util.ArrayList;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.atomic.AtomicLong;
import java.util.function.Consumer;

/** One HTTP/2 connection. Every method needs the connection's monitor. */
final class Link {
    /** To open a socket, and at first also to finish the handshake. */
    static final long CONNECT_LIMIT_MS = 10_000;
    /** After this long without a due response, the other nodes are asked who leads. */
    private static final long OVERDUE_MS = 500;
    /** For a link on which no response is due. */
    private static final long PROBE_INTERVAL_MS = 2000;
    /** HTTP/2 proxies allow at least 100. */
    private static final int MAX_STREAMS = 90;
    /** More than this in one tick is part of a large message, and not only heartbeats. */
    private static final int PROGRESS_BYTES = 256;
    /** A package with the largest payload, result and inputs. */
    private static final int MAX_RESPONSE_BYTES = 24 << 20;
    /** The addresses of a name can be different nodes, so connections must not all start with the same one. */
    private static final Map<String, ?> SHUFFLE =
            Map.of("loadBalancingConfig", List.of(Map.of("pick_first", Map.of("shuffleAddressList", true))));

    final Connection connection;
    final String address;
    final Identity identity;
    final ManagedChannel channel;
    /** This link, unless it is one of another's extras. */
    final Link main;
    /** Links to the same address, for the streams that do not fit and for uploads. */
    final List<Link> extras = new ArrayList<>();
    /** It is not a seed, so every request names the expected cluster. */
    final boolean hinted;

    /** The time limit for connecting, once the node has accepted the socket. */
    final long handshakeLimitMs;

    final Set<Exchange<?, ?>> exchanges = new HashSet<>();
    final AtomicLong received = new AtomicLong();
    /** It may get the token. */
    boolean trusted;
    /** It is a seed, and its node alone advertises that address. */
    boolean direct;
    /** It closes once its exchanges have ended. */
    boolean retired;
    /** It carries only large completions, and stays open as long as its main link. */
    boolean uploads;
    /** Counts the ticks in which part of a message has arrived. */
    long progress;

    private List<Consumer<Answer>> probers;
    private long quietMs;
    /** The node has accepted the latest socket. A network thread sets it. */
    private volatile boolean accepted;

    Link(Connection connection, String address, Link main) {
        this.connection = connection;
        this.address = address;
        this.main = main == null ? this : main;
        this.identity = connection.nodes.identity;
        this.trusted = connection.settings.seeds().contains(address);
        this.hinted = !trusted;
        this.handshakeLimitMs = main == null ? connection.nodes.handshakeLimitMs(address) : main.handshakeLimitMs;
        ManagedChannelBuilder<?> builder = Grpc.newChannelBuilder(
                "dns:///" + address.replace("[", "%5B").replace("]", "%5D"), identity.credentials);
        if (builder.getClass().getName().equals(EventLoops.BUILDER)) {
            connection.eventLoops().applyTo(builder, isAccepted -> accepted = isAccepted);
        }
        this.channel = builder.directExecutor()
                .disableRetry()
                .disableServiceConfigLookUp()
                .defaultServiceConfig(SHUFFLE)
                .maxInboundMessageSize(MAX_RESPONSE_BYTES)
                .maxInboundMetadataSize(64 << 10)
                .userAgent("wharf-java")
                .build();
    }

    /**
     * Returns a link to the same address that can take another stream. Large completions get their own, because lease
     * extensions would wait behind them in the socket.
     */
    Link withCapacity(Call<?, ?> call) {
        boolean upload = call.is("CompletePackage");
        if (!upload && exchanges.size() < MAX_STREAMS) {
            return this;
        }
        for (Link extra : extras) {
            if (extra.uploads == upload && extra.exchanges.size() < MAX_STREAMS) {
                return extra;
            }
        }
        Link extra = connection.nodes.newLink(address, this);
        extra.uploads = upload;
        extras.add(extra);
        return extra;
    }

    boolean isObsolete() {
        return exchanges.isEmpty() && probers == null && (main.retired || (main != this && !uploads));
    }

    /** Asks the node for its status, unless that is in progress. The callback can be null, and runs in the monitor. */
    void probe(Consumer<Answer> then) {
        if (probers == null) {
            probers = new ArrayList<>();
            var exchange = new Exchange<>(
                    this, new Call<>(ClusterServiceGrpc.getGetStatusMethod(), Backoff.BASE_PATIENCE_MS), true);
            connection.later(0, () -> {
                var _ = exchange.unary(GetStatusRequest.getDefaultInstance())
                        .whenComplete((status, error) -> probed(new Answer(address, status, (RpcException) error)));
            });
        }
        if (then != null) {
            probers.add(then);
        }
    }

    private void probed(Answer answer) {
        synchronized (connection) {
            List<Consumer<Answer>> waiting = probers;
            probers = null;
            if (!connection.nodes.closed) {
                connection.nodes.probed(main, answer);
                waiting.forEach(then -> then.accept(answer));
            }
        }
    }

    /** Ends the exchanges that make no progress. It is called once per tick. */
    void check() {
        boolean progressed = received.getAndSet(0) > PROGRESS_BYTES;
        progress += progressed ? 1 : 0;
        quietMs = progressed ? 0 : quietMs + Limits.TICK_MS;
        long uploadMs = exchanges.stream()
                .mapToLong(exchange -> Limits.transferMs(exchange.largest))
                .sum();
        boolean unlimited = false;
        for (Exchange<?, ?> exchange : List.copyOf(exchanges)) {
            unlimited |= exchange.call.patienceMs() == 0;
            if (exchange.sent) {
                exchange.stalledMs = progressed || !exchange.isDue() ? 0 : exchange.stalledMs + Limits.TICK_MS;
                checkStall(exchange, uploadMs);
            } else if ((exchange.connectingMs += Limits.TICK_MS) > (accepted ? handshakeLimitMs : CONNECT_LIMIT_MS)) {
                if (accepted) {
                    connection.nodes.handshakeTimedOut(this);
                }
                exchange.abort(
                        RpcException.of(Code.UNAVAILABLE, "UNREACHABLE", address + " did not accept the connection"));
            }
        }
        if (unlimited && quietMs >= PROBE_INTERVAL_MS) {
            quietMs = 0;
            probe(null);
        }
    }

    private void checkStall(Exchange<?, ?> exchange, long uploadMs) {
        long stalled = exchange.stalledMs;
        if (stalled < OVERDUE_MS) {
            return;
        }
        if (stalled > exchange.call.patienceMs() + uploadMs) {
            var error = RpcException.of(
                    Code.DEADLINE_EXCEEDED, "DEADLINE", address + " did not respond for " + stalled + " ms");
            for (Exchange<?, ?> other :
                    exchanges) { // A probe stands for the exchanges that have no limit of their own.
                if (other == exchange || (exchange.probe && other.call.patienceMs() == 0)) {
                    other.abort(error);
                }
            }
        } else if (!exchange.probe
                && connection.nodes.isSuperseded(this)
                && stalled > Limits.transferMs(exchange.largest)) {
            exchange.abort(RpcException.of(Code.UNAVAILABLE, "", address + " is silent, and another node leads"));
        } else if (!exchange.probe && stalled % OVERDUE_MS == 0) {
            connection.nodes.askOthers(this);
        }
    }
}
