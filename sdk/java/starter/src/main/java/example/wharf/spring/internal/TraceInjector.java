package example.wharf.spring.internal;

import example.wharf.SubmitInterceptor;
import example.wharf.v1.NewPackage;
import io.micrometer.tracing.Span;
import io.micrometer.tracing.Tracer;
import io.micrometer.tracing.propagation.Propagator;
import java.util.Set;
import org.springframework.beans.factory.ObjectProvider;

/** Stores the current W3C trace context in the labels that all of Wharf's SDKs read. Deduplication ignores only these two. */
record TraceInjector(ObjectProvider<Tracer> tracers, ObjectProvider<Propagator> propagators)
        implements SubmitInterceptor {
    private static final Set<String> KEYS = Set.of("traceparent", "tracestate");
    private static final int MAX_LABEL_LENGTH = 1024;

    @Override
    public void beforeSubmit(NewPackage.Builder job) {
        Tracer tracer = tracers.getIfUnique();
        Span span = tracer == null ? null : tracer.currentSpan();
        if (span == null || job.containsLabels("wharf.traceparent")) {
            return;
        }
        propagators.ifUnique(propagator -> propagator.inject(span.context(), job, (carrier, key, value) -> {
            if (KEYS.contains(key) && value.length() <= MAX_LABEL_LENGTH) {
                job.putLabels("wharf." + key, value);
            }
        }));
    }
}
