package example.wharf.internal.submit;

import static java.util.concurrent.TimeUnit.MILLISECONDS;

import example.wharf.internal.transport.Backoff;
import example.wharf.internal.transport.Connection;
import example.wharf.internal.transport.RpcException;
import example.wharf.v1.NewPackage;
import example.wharf.v1.PackageServiceGrpc;
import example.wharf.v1.SubmitRequest;
import example.wharf.v1.SubmitResult;
import io.grpc.Deadline;
import java.util.List;

/** Submits packages in one request. */
public final class UnarySubmit {
    private UnarySubmit() {}

    /** Submits one package. A refusal that is not transient, including that of a submit rate, is reported at once. */
    public static SubmitResult single(Connection connection, NewPackage job) {
        try {
            return send(connection, SubmitRequest.newBuilder().addPackages(job).build())
                    .get(0);
        } catch (RpcException e) {
            throw e.withId(job.getId());
        }
    }

    /** Submits all packages or none. Like a bulk submit, it waits for a quota's submit rate. */
    public static List<SubmitResult> atomic(Connection connection, List<NewPackage> jobs) {
        return send(
                connection,
                SubmitRequest.newBuilder().addAllPackages(jobs).setAtomic(true).build());
    }

    private static List<SubmitResult> send(Connection connection, SubmitRequest request) {
        Deadline deadline = connection.deadline(request.getSerializedSize());
        Backoff backoff = new Backoff();
        boolean unknown = false;
        while (true) {
            RpcException error;
            boolean again;
            try {
                List<SubmitResult> results = connection
                        .call(PackageServiceGrpc.getSubmitMethod(), request, deadline)
                        .getResultsList();
                RpcException.checkCount(results.size(), request.getPackagesCount());
                error = RpcException.ofItem(results.get(0).getError());
                if (error == null) {
                    return results;
                }
                again = error.isTransient();
            } catch (RpcException e) {
                error = e;
                again = request.getAtomic() && canWait(e, deadline);
            }
            unknown |= error.outcomeUnknown();
            long pause = backoff.nextMs(error);
            if (!again || deadline.timeRemaining(MILLISECONDS) < pause + Backoff.RETRY_MARGIN_MS) {
                throw error.unknown(unknown);
            }
            Backoff.sleep(pause, deadline);
        }
    }

    /** Returns whether a quota's submit rate allows another attempt in time. */
    static boolean canWait(RpcException error, Deadline deadline) {
        return error.isRateLimit()
                && error.retryAfter().toMillis() + Backoff.RETRY_MARGIN_MS < deadline.timeRemaining(MILLISECONDS);
    }
}
