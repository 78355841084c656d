package example.wharf.internal;

import example.wharf.internal.transport.RpcException;

/** A failure that the SDK has detected, with one of the protocol's failure codes. */
public final class AttemptFailure extends RuntimeException {
    private final String code;
    private final boolean permanent;

    public AttemptFailure(String code, boolean permanent, String message) {
        super(message);
        this.code = code;
        this.permanent = permanent;
    }

    /** Returns the failure for a request that the cluster has refused. */
    public static AttemptFailure rejected(String what, RpcException error) {
        String code = error.reason().isEmpty() ? error.code().name() : error.reason();
        return new AttemptFailure(
                code,
                error.is("STEP_LIMIT", "STEP_CONFLICT", "WOULD_DEADLOCK"),
                what + " was rejected: " + error.getMessage());
    }

    Classification classification() {
        return new Classification(code, permanent, false, null);
    }
}
