package example.wharf.internal.execution;

import com.fasterxml.jackson.databind.JavaType;
import example.wharf.JobHandler;

/** The handler for the jobs of one queue and kind. An empty kind gets those that no other handler matches. */
public record Route(String queue, String kind, JavaType payloadType, JobHandler<Object> handler) {}
