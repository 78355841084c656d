package example.wharf.internal.transport;

import static java.util.concurrent.TimeUnit.MILLISECONDS;

import com.google.protobuf.MessageLite;
import io.grpc.Attributes;
import io.grpc.ClientCall;
import io.grpc.ClientStreamTracer;
import io.grpc.Context;
import io.grpc.Deadline;
import io.grpc.Metadata;
import io.grpc.Status;
import io.grpc.Status.Code;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicReference;

/** One attempt at an RPC, on one link. One thread at a time may send on it, and any thread may cancel it. */
public final class Exchange<Q, R> {
    private static final Metadata.Key<String> AUTHORIZATION =
            Metadata.Key.of("authorization", Metadata.ASCII_STRING_MARSHALLER);

    /** Receives the responses, on a network thread unless the call's options have an executor. */
    public interface Listener<R> {
        void onMessage(R response);

        /** The error is null if the stream has ended normally. */
        void onClose(RpcException error);
    }

    final Call<Q, R> call;
    final boolean probe;
    /** The connection was established, and the request's headers were written to it. */
    volatile boolean sent;

    // Guarded by the connection's monitor.
    /** The size of the largest unanswered request. */
    int largest;

    long stalledMs;
    long connectingMs;
    Exchange<?, ?> nextUnreported;
    private int unanswered;
    private RpcException aborted;

    private final Link link;
    private final Connection connection;
    private final Metadata headers = new Metadata();
    /** Unlike a ClientCall, a context can be cancelled while another thread sends. */
    private final Context.CancellableContext context = Context.ROOT.withCancellation();

    private ClientCall<Q, R> grpc;
    /** Null before the start, and once it has learnt of the end. */
    private final AtomicReference<Listener<R>> listener = new AtomicReference<>();

    /** Needs the connection's monitor. */
    Exchange(Link link, Call<Q, R> call, boolean probe) {
        this.link = link;
        this.connection = link.connection;
        this.call = call;
        this.probe = probe;
        if (link.main.trusted && !link.identity.token.isEmpty()) {
            headers.put(AUTHORIZATION, "Bearer " + link.identity.token);
        }
        if (link.hinted) {
            headers.put(Nodes.CLUSTER, connection.nodes.cluster);
        }
        link.exchanges.add(this);
    }

    static int sizeOf(Object request) {
        return request instanceof MessageLite message ? message.getSerializedSize() : 0;
    }

    /** Starts the RPC. Responses arrive only after {@link #request}. */
    public void start(Listener<R> listener) {
        this.listener.set(listener);
        Context previous = context.attach();
        try {
            grpc = link.channel.newCall(call.method(), call.options().withStreamTracerFactory(new Tracing()));
        } finally {
            context.detach(previous);
        }
        grpc.start(new Callbacks(), headers);
    }

    /** Allows this many more responses. */
    public void request(int responses) {
        grpc.request(responses);
    }

    /** Sends a request without blocking. A failure is reported to the listener. */
    public void send(Q request) {
        int size = sizeOf(request);
        synchronized (connection) {
            if (size > Limits.MESSAGE_BYTES) {
                abort(RpcException.of(
                        Code.INVALID_ARGUMENT,
                        "MESSAGE_TOO_LARGE",
                        "the request has " + size + " bytes; the limit is " + Limits.MESSAGE_BYTES));
                return;
            }
            unanswered++;
            largest = Math.max(largest, size);
        }
        grpc.sendMessage(request);
    }

    /** Ends the requests, unless one of them was refused for its size. */
    public void halfClose() {
        synchronized (connection) {
            if (aborted != null) {
                return;
            }
        }
        grpc.halfClose();
    }

    CompletableFuture<R> unary(Q request) {
        CompletableFuture<R> result = new CompletableFuture<>();
        start(new Listener<>() {
            private R response;

            @Override
            public void onMessage(R message) {
                response = message;
            }

            @Override
            public void onClose(RpcException error) {
                if (error == null && response != null) {
                    result.complete(response);
                } else {
                    result.completeExceptionally(
                            error != null
                                    ? error
                                    : RpcException.of(Code.UNAVAILABLE, "", link.address + " sent no response")
                                            .unknown(true));
                }
            }
        });
        request(2);
        send(request);
        halfClose();
        return result;
    }

    /** Ends the RPC because its caller no longer needs it. */
    public void cancel() {
        synchronized (connection) {
            if (aborted == null) {
                aborted = RpcException.cancelled(sent);
                unregister(true);
            }
        }
        context.cancel(null);
    }

    /** Ends the RPC with an error. Needs the connection's monitor. */
    void abort(RpcException error) {
        if (aborted == null) {
            aborted = error;
            connection.later(0, () -> context.cancel(null));
        }
    }

    /** Ends the RPC without the help of its channel, whose threads may be dead. */
    void abandon() {
        report(RpcException.of(Code.UNAVAILABLE, "", "the connection was reset after an error in this process")
                .unknown(true));
    }

    private void report(RpcException error) {
        Listener<R> open = listener.getAndSet(null);
        try {
            if (open != null) {
                open.onClose(error);
            }
        } catch (Error e) {
            listener.set(open);
            throw e;
        }
    }

    boolean isDue() {
        return unanswered > 0 && call.patienceMs() > 0;
    }

    /** Returns a number that grows whenever part of a message arrives on the link. */
    public long progress() {
        synchronized (connection) {
            return link.progress;
        }
    }

    /** Returns whether another node now leads. */
    public boolean isSuperseded() {
        synchronized (connection) {
            return connection.nodes.isSuperseded(link);
        }
    }

    /** Sends later calls to another node. The leader's address can be empty. */
    public void redirect(String leader) {
        synchronized (connection) {
            connection.nodes.passOver(link.main);
            connection.nodes.setHint(leader);
        }
    }

    private void unregister(boolean callerGaveUp) {
        if (link.exchanges.remove(this) && callerGaveUp && unanswered > 0 && !Call.waits(call.method())) {
            connection.nodes.doubt(link.main);
        }
    }

    private void answered() {
        stalledMs = 0;
        // Only on a submit stream does each request have its own response.
        if (--unanswered <= 0 || !call.is("SubmitStream")) {
            unanswered = 0;
            largest = 0;
        }
        if (link.uploads) { // The others have waited behind this one, and now lose its allowance.
            link.exchanges.forEach(other -> other.stalledMs = 0);
        }
    }

    /** Returns the error for the caller, and leaves the node if that or the link is at fault. */
    private RpcException failed(Status status, Metadata trailers) {
        Deadline deadline = call.options().getDeadline();
        RpcException error;
        if (connection.nodes.closed) {
            error = RpcException.closed().unknown(sent);
        } else if (aborted != null) {
            error = aborted.unknown(sent && !aborted.is("MESSAGE_TOO_LARGE"));
        } else if (status.getCode() == Code.DEADLINE_EXCEEDED
                && deadline != null
                && deadline.timeRemaining(MILLISECONDS) < Limits.TICK_MS) {
            error = RpcException.deadline(sent); // The node can report the deadline just before it has passed here.
        } else {
            error = Statuses.explain(status, trailers, link.address, call.method(), sent);
        }
        unregister(error.callerGaveUp());
        if (error.callerGaveUp() || error.is("VERSION_TOO_LOW", "CREDENTIALS_CHANGED")) {
            return error;
        }
        // A node holds calls during an election. If the link is broken instead, the other seeds serve until a probe
        // shows that.
        if (error.is("NO_LEADER", "OUTCOME_UNKNOWN")
                || (error.hasCode(Code.DEADLINE_EXCEEDED)
                        && connection.settings.seeds().size() > 1)) {
            connection.nodes.passOver(link.main);
        } else if (error.fromProxy() || error.hasCode(Code.UNAVAILABLE, Code.DEADLINE_EXCEEDED)) {
            connection.nodes.leave(link.main);
        }
        if (error.hasCode(Code.UNAUTHENTICATED)) {
            connection.nodes.reload();
            if (connection.nodes.identity != link.identity) {
                return RpcException.of(Code.UNAVAILABLE, "CREDENTIALS_CHANGED", error.detail());
            }
        }
        return error;
    }

    private final class Callbacks extends ClientCall.Listener<R> {
        @Override
        public void onHeaders(Metadata metadata) {
            synchronized (connection) {
                connection.nodes.learn(link, metadata);
            }
        }

        @Override
        public void onMessage(R response) {
            connection.accepted = true;
            synchronized (connection) {
                answered();
            }
            Listener<R> open = listener.get();
            if (open != null) {
                open.onMessage(response);
            }
        }

        @Override
        public void onClose(Status status, Metadata trailers) {
            try {
                RpcException error;
                synchronized (connection) {
                    connection.nodes.learn(link, trailers);
                    error = status.isOk() ? null : failed(status, trailers);
                    unregister(false);
                }
                report(error);
            } catch (Error e) {
                synchronized (connection) { // A linked list needs no memory.
                    nextUnreported = connection.unreported;
                    connection.unreported = Exchange.this;
                }
                connection.reset();
            }
        }
    }

    /** Shows that a request has left, and that part of a response has arrived. A ClientCall reports neither. */
    private final class Tracing extends ClientStreamTracer.Factory {
        @Override
        public ClientStreamTracer newClientStreamTracer(ClientStreamTracer.StreamInfo info, Metadata metadata) {
            return new ClientStreamTracer() {
                @Override
                public void streamCreated(Attributes transport, Metadata requestHeaders) {
                    sent = true;
                }

                @Override
                public void inboundWireSize(long bytes) {
                    link.received.addAndGet(bytes);
                }
            };
        }
    }
}
