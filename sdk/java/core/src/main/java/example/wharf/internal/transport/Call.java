package example.wharf.internal.transport;

import io.grpc.CallOptions;
import io.grpc.MethodDescriptor;
import java.util.Set;

/**
 * Describes one attempt at an RPC.
 *
 * @param patienceMs how long the link may make no progress while a response is due; with 0, the node only has to be alive
 */
public record Call<Q, R>(MethodDescriptor<Q, R> method, CallOptions options, long patienceMs) {
    private static final Set<String> WAITING = Set.of("WaitPackage", "WaitQueue", "CallPackage", "LeasePackages");

    public Call(MethodDescriptor<Q, R> method, long patienceMs) {
        this(method, CallOptions.DEFAULT, patienceMs);
    }

    /** Returns whether the server may take any time, so that a caller that gives up casts no doubt on it. */
    static boolean waits(MethodDescriptor<?, ?> method) {
        return WAITING.contains(method.getBareMethodName());
    }

    boolean is(String name) {
        return name.equals(method.getBareMethodName());
    }
}
