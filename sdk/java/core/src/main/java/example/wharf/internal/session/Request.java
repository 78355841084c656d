package example.wharf.internal.session;

import com.google.protobuf.Message;
import example.wharf.v1.Completion;
import example.wharf.v1.Done;
import example.wharf.v1.Extend;
import example.wharf.v1.Fail;
import example.wharf.v1.Failed;
import example.wharf.v1.Held;
import example.wharf.v1.Release;
import example.wharf.v1.WorkRequest;
import java.util.List;

/** The requests that a stream carries for a lease. */
enum Request {
    EXTEND,
    DONE,
    FAIL,
    RELEASE;

    /** Returns the type that carries an outcome, or null if that needs a unary call. */
    static Request of(Message outcome) {
        return outcome instanceof Completion
                ? DONE
                : outcome instanceof Failed ? FAIL : outcome instanceof Held ? RELEASE : null;
    }

    WorkRequest.Builder encode(List<Lease> leases) {
        WorkRequest.Builder request = WorkRequest.newBuilder();
        return switch (this) {
            case EXTEND ->
                request.setExtend(Extend.newBuilder()
                        .addAllExtensions(leases.stream().map(Lease::extension).toList()));
            case DONE -> request.setDone(Done.newBuilder().addAllCompletions(outcomes(leases, Completion.class)));
            case FAIL -> request.setFail(Fail.newBuilder().addAllFailed(outcomes(leases, Failed.class)));
            case RELEASE -> request.setRelease(Release.newBuilder().addAllHeld(outcomes(leases, Held.class)));
        };
    }

    private static <T> List<T> outcomes(List<Lease> leases, Class<T> type) {
        return leases.stream().map(lease -> type.cast(lease.outcome)).toList();
    }
}
