package example.wharf.spring.internal;

import example.wharf.JobContext;
import example.wharf.JobInterceptor;
import example.wharf.JobSuspended;
import io.micrometer.observation.Observation;
import io.micrometer.observation.ObservationRegistry;
import io.micrometer.observation.transport.ReceiverContext;
import java.util.concurrent.Callable;
import org.springframework.core.Ordered;

/** Observes each delivery. Micrometer turns that into the timer wharf.job, and into a span in the submitter's trace. */
record JobObserver(ObservationRegistry registry) implements JobInterceptor, Ordered {
    @Override
    public Object intercept(JobContext job, Callable<Object> next) throws Exception {
        if (registry.isNoop()) {
            return next.call();
        }
        ReceiverContext<JobContext> context =
                new ReceiverContext<>((carrier, key) -> carrier.labels().get("wharf." + key));
        context.setCarrier(job);
        context.setRemoteServiceName("wharf");
        Observation observation = Observation.createNotStarted("wharf.job", () -> context, registry)
                .contextualName("process " + job.queue())
                .lowCardinalityKeyValue("queue", job.queue())
                .lowCardinalityKeyValue("kind", job.kind())
                .highCardinalityKeyValue("messaging.message.id", job.id())
                .start();
        String outcome = "failed";
        try (Observation.Scope scope = observation.openScope()) {
            Object result = next.call();
            outcome = "completed";
            return result;
        } catch (JobSuspended e) {
            outcome = "suspended";
            throw e;
        } catch (Exception | Error e) {
            observation.error(e);
            throw e;
        } finally {
            observation.lowCardinalityKeyValue("outcome", outcome).stop();
        }
    }

    @Override
    public int getOrder() {
        return HIGHEST_PRECEDENCE;
    }
}
