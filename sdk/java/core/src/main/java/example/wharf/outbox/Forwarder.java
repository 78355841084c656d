package example.wharf.outbox;

import static java.util.concurrent.TimeUnit.MILLISECONDS;

import com.google.protobuf.ByteString;
import example.wharf.WharfClient;
import example.wharf.WharfException;
import example.wharf.internal.transport.Limits;
import example.wharf.internal.transport.RpcException;
import example.wharf.internal.transport.Weight;
import example.wharf.v1.NewPackage;
import example.wharf.v1.PackageServiceGrpc;
import example.wharf.v1.SubmitRequest;
import example.wharf.v1.SubmitResponse;
import io.grpc.Deadline;
import io.grpc.Status.Code;
import java.io.IOException;
import java.sql.Connection;
import java.sql.SQLException;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Deque;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Set;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Future;
import java.util.concurrent.TimeoutException;
import javax.sql.DataSource;

/** Submits batches of rows in order, and remembers which ones have to wait. */
final class Forwarder {
    /** The time limit of a request, besides that for its bytes. It is also the interval at which the locks are renewed. */
    private static final long SUBMIT_MS = 10_000;

    /** The queues that have recently refused a job. Their later rows wait. */
    final Map<String, WharfException> blocked = new HashMap<>();

    long sent;

    private final WharfClient client;
    private final Destination destination;
    private final DataSource dataSource;
    /** The marks of other applications, whose rows are skipped. */
    private final Set<ByteString> foreign = new HashSet<>();

    Forwarder(WharfClient client, Destination destination, DataSource dataSource) {
        this.client = client;
        this.destination = destination;
        this.dataSource = Objects.requireNonNull(dataSource, "dataSource");
    }

    /** Relays the oldest rows in one transaction, and returns whether there may be more. */
    boolean batch() throws SQLException {
        try (Connection connection = dataSource.getConnection();
                Claim claim = new Claim(connection)) {
            List<Row> oldest = claim.read(blocked.keySet(), foreign);
            if (oldest.isEmpty()) {
                return false;
            }
            List<Row> rows = claim.lock(oldest);
            WharfException outage = null;
            try {
                submitAll(claim, rows.stream().filter(this::decode).toList());
            } catch (WharfException e) {
                outage = e; // The rows that were confirmed before it must still be deleted.
            }
            claim.settle(rows);
            sent += rows.stream().filter(row -> row.sent).count();
            if (outage != null) {
                throw outage;
            }
            return true;
        }
    }

    /** Returns whether the row holds a job for this relay's cluster. */
    private boolean decode(Row row) {
        try {
            ByteString mark = destination.foreignMark(row.data);
            if (mark == null) {
                row.job = NewPackage.parseFrom(row.data);
            } else if (foreign.add(mark)) {
                Relay.LOG.warn(
                        "leaving the rows of {} to its own relay",
                        NewPackage.parseFrom(mark).getId().replace("\0", ""));
            }
        } catch (IOException e) {
            row.rejection = "the row cannot be decoded: " + e.getMessage();
        }
        return row.job != null;
    }

    /** On a slow link it leaves rows to the next batch, so that the confirmed ones are deleted while their ids are remembered. */
    private void submitAll(Claim claim, List<Row> rows) throws SQLException {
        Deadline commitAt = Deadline.after(SUBMIT_MS, MILLISECONDS);
        Deque<Row> rest = new ArrayDeque<>(rows);
        while (!rest.isEmpty() && !commitAt.isExpired()) {
            List<Row> request = new ArrayList<>();
            Weight weight = new Weight();
            boolean ends = false;
            while (!ends && !rest.isEmpty() && weight.add(1, rest.peek().data.size())) {
                NewPackage job = rest.peek().job;
                // The cluster lets a group continue past a job whose input is missing, but the relay may retry that
                // job.
                ends = job.getAfterCount() > 0 && !(job.getGroupKey() + job.getUniqueKey()).isEmpty();
                request.add(rest.remove());
            }
            submit(claim, request);
        }
    }

    private void submit(Claim claim, List<Row> candidates) throws SQLException {
        List<Row> rows = candidates.stream()
                .filter(row -> !blocked.containsKey(row.queue))
                .toList();
        if (rows.isEmpty()) {
            return;
        }
        SubmitResponse response;
        try {
            response = send(
                    claim,
                    SubmitRequest.newBuilder()
                            .addAllPackages(rows.stream().map(row -> row.job).toList())
                            .build());
        } catch (WharfException e) {
            if (e.code() != Code.PERMISSION_DENIED && !Refusals.isRejection(e)) {
                throw e;
            } else if (rows.size() == 1) {
                refused(rows.get(0), e);
            } else { // The request is too large, or one of its jobs has made all of it fail.
                submit(claim, rows.subList(0, rows.size() / 2));
                submit(claim, rows.subList(rows.size() / 2, rows.size()));
            }
            return;
        }
        RpcException.checkCount(response.getResultsCount(), rows.size());
        for (int i = 0; i < rows.size(); i++) {
            RpcException refusal = RpcException.ofItem(response.getResults(i).getError());
            rows.get(i).sent = refusal == null;
            if (refusal != null) {
                refused(rows.get(i), refusal);
            }
        }
    }

    /** Renews the locks until the response arrives. */
    private SubmitResponse send(Claim claim, SubmitRequest request) throws SQLException {
        Deadline deadline = Deadline.after(SUBMIT_MS + Limits.transferMs(request.getSerializedSize()), MILLISECONDS);
        Future<SubmitResponse> response = PackageServiceGrpc.newFutureStub(client.channel())
                .withDeadline(deadline)
                .submit(request);
        try {
            for (boolean overdue = false; !overdue; ) {
                overdue = deadline.isExpired();
                claim.renew();
                try {
                    return response.get(SUBMIT_MS, MILLISECONDS);
                } catch (TimeoutException e) {
                    Relay.LOG.debug(
                            "still waiting for the response to a request of {} bytes", request.getSerializedSize());
                }
            }
            throw RpcException.deadline(true); // An Error in the call's thread has dropped its outcome.
        } catch (InterruptedException e) {
            throw RpcException.interrupted(true);
        } catch (ExecutionException e) {
            throw (WharfException) e.getCause().getCause();
        } finally {
            response.cancel(true);
        }
    }

    /** Sets the row aside if its job is at fault, and otherwise blocks its queue. */
    private void refused(Row row, WharfException refusal) {
        if (Refusals.jobIsAtFault(row, refusal, blocked.keySet())) {
            row.rejection = refusal.getMessage();
        } else {
            blocked.putIfAbsent(row.queue, refusal);
        }
    }
}
