package example.wharf.internal.transport;

import static java.util.concurrent.TimeUnit.NANOSECONDS;

import io.grpc.Deadline;
import io.grpc.Status.Code;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.LinkedBlockingQueue;

/** A streaming exchange whose responses one thread reads. */
public final class BlockingStream<Q, R> implements AutoCloseable {
    /** Responses that may wait for the reader. */
    private static final int READ_AHEAD = 64;

    private record Event<R>(R response, RpcException error) {}

    private final Exchange<Q, R> exchange;
    private final BlockingQueue<Event<R>> events = new LinkedBlockingQueue<>();

    /** Waits for a node, and opens the stream. After an error, nothing was sent. */
    public BlockingStream(Connection connection, Call<Q, R> call, Deadline deadline) {
        exchange = connection.open(call, deadline);
        exchange.start(new Exchange.Listener<>() {
            @Override
            public void onMessage(R response) {
                events.add(new Event<>(response, null));
            }

            @Override
            public void onClose(RpcException error) {
                events.add(new Event<>(
                        null,
                        error != null
                                ? error
                                : RpcException.of(Code.UNAVAILABLE, "", "the stream has ended")
                                        .unknown(true)));
            }
        });
        exchange.request(READ_AHEAD);
    }

    public void send(Q request) {
        exchange.send(request);
    }

    public void halfClose() {
        exchange.halfClose();
    }

    /** Returns the next response. The end of the stream is a transient error. */
    public R receive(Deadline deadline) {
        Event<R> event;
        try {
            event = events.poll(deadline.timeRemaining(NANOSECONDS), NANOSECONDS);
        } catch (InterruptedException e) {
            throw RpcException.interrupted(true);
        }
        if (event == null) {
            throw RpcException.deadline(true);
        }
        if (event.error() != null) {
            throw event.error();
        }
        exchange.request(1);
        return event.response();
    }

    @Override
    public void close() {
        exchange.cancel();
    }
}
