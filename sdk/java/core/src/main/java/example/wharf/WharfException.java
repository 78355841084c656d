package example.wharf;

import io.grpc.Status;
import java.time.Duration;
import java.util.Map;

/** A request to the cluster has failed. */
public class WharfException extends RuntimeException {
    private final Status.Code code;
    private final String reason;
    private final Map<String, String> metadata;
    private final Duration retryAfter;
    private final boolean outcomeUnknown;

    /** Creates an exception. The accessors describe the parameters. */
    public WharfException(
            Status.Code code,
            String reason,
            String message,
            Map<String, String> metadata,
            Duration retryAfter,
            boolean outcomeUnknown) {
        super(message
                + (reason.isEmpty() ? "" : " (" + reason + ")")
                + (outcomeUnknown ? "; the request may have taken effect" : ""));
        this.code = code;
        this.reason = reason;
        this.metadata = Map.copyOf(metadata);
        this.retryAfter = retryAfter;
        this.outcomeUnknown = outcomeUnknown;
    }

    /** Returns the gRPC status code. */
    public Status.Code code() {
        return code;
    }

    /**
     * Returns the server's reason, such as {@code QUEUE_FULL}, or one of the client's: {@code UNREACHABLE},
     * {@code TLS_FAILED}, {@code DEADLINE} or {@code CLOSED}. It is empty for an error of the network or a proxy.
     */
    public String reason() {
        return reason;
    }

    /** Returns details such as {@code queue}. After a submit, {@code id} is the job's id. */
    public Map<String, String> metadata() {
        return metadata;
    }

    /** Returns the delay that the server suggests if waiting can help, and otherwise zero. */
    public Duration retryAfter() {
        return retryAfter;
    }

    /** Returns whether the request may have taken effect. If so, submit again with the same id. */
    public boolean outcomeUnknown() {
        return outcomeUnknown;
    }
}
