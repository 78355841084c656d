package example.wharf.internal.transport;

import example.wharf.v1.Event;
import example.wharf.v1.PackageServiceGrpc;
import example.wharf.v1.WatchRequest;
import example.wharf.v1.WatchResponse;
import java.util.function.Predicate;

/** Keeps a watch open through failovers. */
public final class Watches {
    private Watches() {}

    /** Returns once the listener has returned false. */
    public static void watch(Connection connection, WatchRequest filter, Predicate<Event> listener) {
        Backoff backoff = new Backoff();
        long next = filter.getStartRevision();
        while (true) {
            boolean listening = false;
            try (var stream = new BlockingStream<>(
                    connection, new Call<>(PackageServiceGrpc.getWatchMethod(), 0), Connection.never())) {
                stream.send(filter.toBuilder().setStartRevision(next).build());
                stream.halfClose();
                while (true) {
                    WatchResponse response = stream.receive(Connection.never());
                    next = Math.max(next, response.getRevision() + 1);
                    backoff = new Backoff();
                    listening = true;
                    if (response.hasEvent() && !listener.test(response.getEvent())) {
                        return;
                    }
                    listening = false;
                }
            } catch (RpcException e) {
                if (listening) {
                    throw e; // One of the listener's own calls has failed.
                }
                if (!connection.isRetryable(e) && !e.is("READER_TOO_SLOW")) {
                    throw e.unknown(false);
                }
                Backoff.sleep(backoff.nextMs(e), Connection.never());
            }
        }
    }
}
