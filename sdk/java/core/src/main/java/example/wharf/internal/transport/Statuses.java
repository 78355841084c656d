package example.wharf.internal.transport;

import com.google.protobuf.Any;
import com.google.rpc.ErrorInfo;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.Status;
import io.grpc.Status.Code;
import io.grpc.StatusRuntimeException;
import io.grpc.protobuf.StatusProto;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import javax.net.ssl.SSLException;

/** Converts between gRPC's statuses and the SDK's errors. */
final class Statuses {
    /** gRPC derives a code from a proxy's HTTP status, and reports the difference only as text. */
    private static final Pattern HTTP_STATUS = Pattern.compile("HTTP status code (\\d+)");

    private Statuses() {}

    static RpcException explain(
            Status status, Metadata trailers, String address, MethodDescriptor<?, ?> method, boolean sent) {
        RpcException parsed = RpcException.of(details(status, trailers));
        if (!parsed.reason().isEmpty()) {
            return parsed;
        }
        Matcher http = HTTP_STATUS.matcher(parsed.detail());
        if (http.lookingAt()) {
            return http.group(1).equals("413")
                    ? RpcException.of(
                            Code.INVALID_ARGUMENT,
                            "MESSAGE_TOO_LARGE",
                            address + ": a proxy returned HTTP 413; raise its limit on the size of a request")
                    : RpcException.of(code(parsed), "", address + ": a proxy returned HTTP " + http.group(1))
                            .unknown(parsed.outcomeUnknown())
                            .from(RpcException.Origin.PROXY);
        }
        if (parsed.hasCode(Code.UNIMPLEMENTED) && parsed.detail().isEmpty()) {
            return RpcException.of(
                    Code.UNIMPLEMENTED,
                    "",
                    address + " does not support " + method.getFullMethodName() + "; upgrade the cluster");
        }
        String detail = address + ": "
                + (status.getCause() == null
                        ? parsed.detail()
                        : status.getCause().toString());
        if (!sent && isRejectedHandshake(status.getCause())) {
            return RpcException.of(Code.UNAVAILABLE, "TLS_FAILED", detail);
        }
        Code code = code(parsed);
        return RpcException.of(code, !sent && code == Code.UNAVAILABLE ? "UNREACHABLE" : "", detail)
                .unknown(sent && parsed.outcomeUnknown());
    }

    /** Without a reason, these codes mean that a proxy or the node has reset the stream. */
    private static Code code(RpcException error) {
        return error.hasCode(Code.INTERNAL, Code.CANCELLED, Code.UNKNOWN) ? Code.UNAVAILABLE : error.code();
    }

    private static boolean isRejectedHandshake(Throwable cause) {
        for (; cause != null; cause = cause.getCause()) {
            if (cause instanceof SSLException) {
                return !String.valueOf(cause.getMessage()).contains("timed out");
            }
        }
        return false;
    }

    private static com.google.rpc.Status details(Status status, Metadata trailers) {
        try {
            return StatusProto.fromStatusAndTrailers(status, trailers);
        } catch (IllegalArgumentException e) {
            return StatusProto.fromStatusAndTrailers(status, null); // A proxy has changed the code or the details.
        }
    }

    /** Returns the error as a generated client reports it. Its cause is the SDK's. */
    static StatusRuntimeException toGrpc(RpcException error) {
        var status =
                com.google.rpc.Status.newBuilder().setCode(error.code().value()).setMessage(error.getMessage());
        status.addDetails(Any.pack(ErrorInfo.newBuilder()
                .setDomain("wharf")
                .setReason(error.reason())
                .putAllMetadata(error.metadata())
                .build()));
        StatusRuntimeException converted = StatusProto.toStatusRuntimeException(status.build());
        return converted.getStatus().withCause(error).asRuntimeException(converted.getTrailers());
    }
}
