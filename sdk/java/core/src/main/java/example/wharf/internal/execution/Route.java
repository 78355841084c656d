package example.wharf.internal.execution;

import com.fasterxml.jackson.databind.JavaType;
import example.wharf.JobHandler;

/** The handler for the jobs of one queue and kind. An empty kind matches only jobs without a kind. */
public record Route(String queue, String kind, JavaType payloadType, Policy policy, JobHandler<Object> handler) {
    /** Matches the jobs that no other handler of the queue matches. */
    public static final String ANY_KIND = "*";

    /** Returns whether the handler is for one named kind. A subscription can list only such kinds. */
    boolean isTask() {
        return !kind.isEmpty() && !kind.equals(ANY_KIND);
    }
}
