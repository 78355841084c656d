package example.wharf.internal.submit;

import static java.util.concurrent.TimeUnit.MILLISECONDS;
import static java.util.concurrent.TimeUnit.NANOSECONDS;

import example.wharf.internal.transport.Backoff;
import example.wharf.internal.transport.BlockingStream;
import example.wharf.internal.transport.Call;
import example.wharf.internal.transport.Connection;
import example.wharf.internal.transport.Limits;
import example.wharf.internal.transport.RpcException;
import example.wharf.internal.transport.Weight;
import example.wharf.v1.NewPackage;
import example.wharf.v1.PackageServiceGrpc;
import example.wharf.v1.SubmitRequest;
import example.wharf.v1.SubmitResponse;
import example.wharf.v1.SubmitResult;
import example.wharf.v1.SubmitStreamRequest;
import example.wharf.v1.SubmitStreamResponse;
import io.grpc.Deadline;
import io.grpc.Status.Code;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Collection;
import java.util.Deque;
import java.util.HashMap;
import java.util.List;
import java.util.Map;

/**
 * Pipelines a list of packages over a stream, in rounds. A round ends at the first transient error, and the next one
 * resends what is unconfirmed. Every package has an id, so sending it again is safe.
 */
public final class BulkSubmit {
    private static final int WINDOW_BYTES = 8 << 20;
    /** The server stops reading at 65,536 unanswered packages. */
    private static final int WINDOW_REQUESTS = 64;

    private record Batch(List<Entry> entries, int bytes) {
        List<NewPackage> jobs() {
            return entries.stream().map(entry -> entry.job).toList();
        }

        void lose(boolean unknown) {
            entries.forEach(entry -> entry.unknown |= unknown);
        }
    }

    private final Connection connection;
    private final long requestBytes;
    private Backoff backoff = new Backoff();
    private Deadline deadline;
    /** When the round began, or last had a package confirmed. */
    private long sinceNanos;

    private int window = WINDOW_REQUESTS;
    private int maxItems = Limits.ITEMS;
    /** Streams in a row that have broken before their first response. */
    private int breaks;

    private long seq;

    private BulkSubmit(Connection connection, List<NewPackage> jobs) {
        long largest =
                jobs.stream().mapToLong(NewPackage::getSerializedSize).max().orElse(0);
        this.connection = connection;
        this.requestBytes = Math.min(largest * jobs.size(), Math.max(largest, Limits.BATCH_BYTES));
        this.deadline = connection.deadline(requestBytes);
    }

    /** Returns the outcomes in input order. It times out only if nothing is confirmed for the connection's timeout. */
    public static List<Entry> run(Connection connection, List<NewPackage> jobs) {
        List<Entry> entries = Entry.of(jobs);
        new BulkSubmit(connection, jobs).submit(new ArrayList<>(entries));
        return entries;
    }

    private void submit(List<Entry> pending) {
        RpcException last = null;
        while (!pending.isEmpty()) {
            sinceNanos = System.nanoTime();
            RpcException error;
            try {
                error = breaks >= 2 ? call(new ArrayDeque<>(pending)) : stream(new ArrayDeque<>(pending));
            } catch (RpcException e) {
                error = e;
            }
            pending.removeIf(Entry::hasEnded);
            if (error == null) {
                continue;
            }
            last = RpcException.latest(last, error);
            long pause = backoff.nextMs(last);
            if (last.callerGaveUp()
                    || (!last.isRateLimit() && (!connection.isRetryable(last) || isTooLate(last, pause)))) {
                for (Entry entry : pending) {
                    entry.fail(last);
                }
                return;
            }
            Backoff.sleep(pause, deadline);
        }
    }

    /** Returns whether the deadline could interrupt the retry of a refusal, and so leave its outcome unknown. */
    private boolean isTooLate(RpcException error, long pauseMs) {
        long margin = Math.max(Backoff.RETRY_MARGIN_MS, 2 * NANOSECONDS.toMillis(System.nanoTime() - sinceNanos));
        return !error.retryAfter().isZero()
                && !error.outcomeUnknown()
                && deadline.timeRemaining(MILLISECONDS) < pauseMs + margin;
    }

    /** Returns the next request, which is empty if it must wait for an earlier one. */
    private Batch take(Deque<Entry> pending) {
        seq++;
        List<Entry> entries = new ArrayList<>();
        Weight weight = new Weight();
        while (!pending.isEmpty() && entries.size() < maxItems && pending.peek().mayJoin(seq)) {
            Entry entry = pending.peek();
            if (!entry.hasEnded()) {
                if (!weight.add(1, entry.job.getSerializedSize())) {
                    break;
                }
                entry.request = seq;
                entries.add(entry);
            }
            pending.remove();
        }
        return new Batch(entries, weight.bytes());
    }

    /** Applies the results of a request, and returns a transient error among them, or null. */
    private RpcException answer(Batch sent, List<SubmitResult> results) {
        RpcException temporary = null;
        boolean progressed = false;
        for (int i = 0; i < results.size(); i++) {
            Entry entry = sent.entries().get(i);
            RpcException error = RpcException.ofItem(results.get(i).getError());
            if (error == null) {
                entry.confirm(results.get(i));
            } else {
                entry.unknown |= error.outcomeUnknown();
                if (error.isTransient() || UnarySubmit.canWait(error, deadline)) {
                    temporary = error;
                    window = 1;
                } else if (entry.follows.stream().allMatch(Entry::hasEnded)) {
                    entry.fail(error); // Otherwise it is sent again, and so keeps its own followers behind that one.
                }
            }
            progressed |= entry.hasEnded();
        }
        if (progressed) {
            progress();
        }
        return temporary;
    }

    private void progress() {
        backoff = new Backoff();
        sinceNanos = System.nanoTime();
        deadline = connection.deadline(requestBytes);
    }

    /** Sends one request as a unary call, because a proxy can report only for those that they are too large. */
    private RpcException call(Deque<Entry> pending) {
        Batch next = take(pending);
        if (next.entries().isEmpty()) {
            return null;
        }
        try {
            SubmitRequest request =
                    SubmitRequest.newBuilder().addAllPackages(next.jobs()).build();
            SubmitResponse response = connection.once(
                    new Call<>(PackageServiceGrpc.getSubmitMethod(), backoff.patienceMs()), request, deadline);
            RpcException.checkCount(response.getResultsCount(), next.entries().size());
            breaks = 0;
            return answer(next, response.getResultsList());
        } catch (RpcException e) {
            if (!e.hasCode(Code.INVALID_ARGUMENT)) {
                next.lose(e.outcomeUnknown());
                return e;
            }
            if (next.entries().size() > 1) {
                maxItems = next.entries().size() / 2;
            } else {
                maxItems = Limits.ITEMS;
                next.entries().get(0).fail(e);
                progress();
            }
            return null;
        }
    }

    /** Pipelines requests until all are answered, or one has a transient error. */
    private RpcException stream(Deque<Entry> pending) {
        var call = new Call<>(PackageServiceGrpc.getSubmitStreamMethod(), backoff.patienceMs());
        Map<Long, Batch> inFlight = new HashMap<>();
        RpcException temporary = null;
        boolean answered = false;
        int bytes = 0;
        try (var stream = new BlockingStream<>(connection, call, deadline)) {
            while (true) {
                while (temporary == null && inFlight.size() < window && bytes < WINDOW_BYTES) {
                    Batch next = take(pending);
                    if (next.entries().isEmpty()) {
                        break;
                    }
                    inFlight.put(seq, next);
                    bytes += next.bytes();
                    stream.send(SubmitStreamRequest.newBuilder()
                            .setSeq(seq)
                            .addAllPackages(next.jobs())
                            .build());
                }
                if (inFlight.isEmpty()) {
                    return temporary;
                }
                try {
                    SubmitStreamResponse response = stream.receive(deadline);
                    Batch sent = inFlight.get(response.getSeq());
                    RpcException.checkCount(
                            response.getResultsCount(),
                            sent == null ? -1 : sent.entries().size());
                    inFlight.remove(response.getSeq());
                    bytes -= sent.bytes();
                    window = Math.min(window + 1, WINDOW_REQUESTS);
                    breaks = 0;
                    answered = true;
                    RpcException error = answer(sent, response.getResultsList());
                    temporary = error != null ? error : temporary;
                } catch (RpcException e) {
                    return broken(inFlight.values(), answered, e);
                }
            }
        }
    }

    /** Starts the next stream slowly, because a proxy may limit its size. */
    private RpcException broken(Collection<Batch> inFlight, boolean answered, RpcException error) {
        boolean refused =
                !answered && (error.hasCode(Code.UNAUTHENTICATED, Code.PERMISSION_DENIED) || error.is("UNREACHABLE"));
        inFlight.forEach(batch -> batch.lose(!refused));
        window = 1;
        breaks++;
        return error.hasCode(Code.INVALID_ARGUMENT) ? RpcException.of(Code.UNAVAILABLE, "", error.detail()) : error;
    }
}
