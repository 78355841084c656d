package example.wharf.internal.transport;

import io.grpc.CallOptions;
import io.grpc.Channel;
import io.grpc.ClientCall;
import io.grpc.Deadline;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.Status;
import io.grpc.Status.Code;
import io.grpc.StatusRuntimeException;
import java.util.concurrent.Executor;
import java.util.concurrent.Future;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.Consumer;

/** Lets generated clients use a {@link Connection}. Unary calls are retried, but a stream that breaks is not reopened. */
public final class FailoverChannel extends Channel {
    private final Connection connection;

    public FailoverChannel(Connection connection) {
        this.connection = connection;
    }

    @Override
    public String authority() {
        return connection.settings.seeds().get(0);
    }

    @Override
    public <Q, R> ClientCall<Q, R> newCall(MethodDescriptor<Q, R> method, CallOptions options) {
        return method.getType() == MethodDescriptor.MethodType.UNARY
                ? new Unary<>(method, options)
                : new Streaming<>(method, options);
    }

    private static void close(ClientCall.Listener<?> listener, RpcException error) {
        if (error == null) {
            listener.onClose(Status.OK, new Metadata());
        } else {
            StatusRuntimeException converted = Statuses.toGrpc(error);
            listener.onClose(converted.getStatus(), converted.getTrailers());
        }
    }

    /** A blocking stub waits for tasks of its own executor. */
    private Executor executor(CallOptions options) {
        return options.getExecutor() != null ? options.getExecutor() : connection::callBack;
    }

    private final class Unary<Q, R> extends ClientCall<Q, R> {
        private final MethodDescriptor<Q, R> method;
        private final CallOptions options;
        private final AtomicBoolean ended = new AtomicBoolean();
        private Listener<R> listener;
        private Q request;
        private volatile Future<?> running;

        Unary(MethodDescriptor<Q, R> method, CallOptions options) {
            this.method = method;
            this.options = options;
        }

        @Override
        public void start(Listener<R> listener, Metadata headers) {
            this.listener = listener;
        }

        @Override
        public void request(int responses) {}

        @Override
        public void sendMessage(Q message) {
            request = message;
        }

        @Override
        public void halfClose() {
            try {
                running = connection.background(this::run);
            } catch (RpcException e) {
                end(null, e);
            }
        }

        private void run() {
            try {
                Deadline deadline = options.getDeadline();
                end(
                        deadline == null
                                ? connection.call(method, request)
                                : connection.call(method, request, deadline),
                        null);
            } catch (RuntimeException | Error e) {
                end(null, e instanceof RpcException known ? known : RpcException.of(Code.INTERNAL, "", e.toString()));
            }
        }

        @Override
        public void cancel(String message, Throwable cause) {
            end(null, RpcException.cancelled(running != null));
            if (running != null) {
                running.cancel(true);
            }
        }

        private void end(R response, RpcException error) {
            if (listener != null && !ended.getAndSet(true)) {
                executor(options).execute(() -> {
                    if (error == null) {
                        listener.onHeaders(new Metadata());
                        listener.onMessage(response);
                    }
                    close(listener, error);
                });
            }
        }
    }

    private final class Streaming<Q, R> extends ClientCall<Q, R> {
        private final Call<Q, R> call;
        /** Null if no node was found. */
        private Exchange<Q, R> exchange;

        Streaming(MethodDescriptor<Q, R> method, CallOptions options) {
            this.call = new Call<>(method, options.withExecutor(executor(options)), 0);
        }

        @Override
        public void start(Listener<R> listener, Metadata headers) {
            Deadline limit = connection.deadline(0);
            Deadline deadline = call.options().getDeadline() == null
                    ? limit
                    : limit.minimum(call.options().getDeadline());
            try {
                exchange = connection.retry(Effect.READ, deadline, patience -> connection.open(call, deadline));
            } catch (RpcException e) {
                executor(call.options()).execute(() -> close(listener, e));
                return;
            }
            exchange.start(new Exchange.Listener<>() {
                @Override
                public void onMessage(R response) {
                    listener.onMessage(response);
                }

                @Override
                public void onClose(RpcException error) {
                    close(listener, error);
                }
            });
        }

        @Override
        public void request(int responses) {
            ifOpen(open -> open.request(responses));
        }

        @Override
        public void sendMessage(Q message) {
            ifOpen(open -> open.send(message));
        }

        @Override
        public void halfClose() {
            ifOpen(Exchange::halfClose);
        }

        @Override
        public void cancel(String message, Throwable cause) {
            ifOpen(Exchange::cancel);
        }

        private void ifOpen(Consumer<Exchange<Q, R>> action) {
            if (exchange != null) {
                action.accept(exchange);
            }
        }
    }
}
