package example.wharf.testing;

import com.fasterxml.jackson.databind.ObjectMapper;
import example.wharf.JobConsumer;
import example.wharf.JobHandler;
import example.wharf.NewJob;
import example.wharf.internal.Codec;
import example.wharf.internal.JobEncoder;
import example.wharf.internal.execution.JobRunner;
import example.wharf.internal.execution.Policy;
import example.wharf.internal.execution.Route;
import example.wharf.v1.NewPackage;
import example.wharf.v1.Step;
import java.lang.reflect.Type;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;

/**
 * Runs a handler without a server, in the current thread and with the worker's own code for payloads and steps.
 *
 * <p>Sleeps end at once, and the handler is replayed after each wait as it is in a cluster. A wait whose outcome is not given
 * times out, or ends the run if it has no timeout. A failed attempt is not retried.
 */
public final class HandlerRunner {
    private final Map<String, Object> signals = new HashMap<>();
    private final List<Map.Entry<String, Object>> messages = new ArrayList<>();
    private final Map<String, Object> children = new HashMap<>();
    private String cancelDuring;
    private Codec codec = new Codec(Codec.newMapper());

    /** Uses the mapper that the application's client has. */
    public HandlerRunner objectMapper(ObjectMapper mapper) {
        codec = new Codec(mapper);
        return this;
    }

    /** Gives the job a signal. */
    public HandlerRunner signal(String name, Object value) {
        signals.put(name, value);
        return this;
    }

    /** Adds a message to the job's mailbox. */
    public HandlerRunner message(String name, Object value) {
        messages.add(Map.entry(name, value));
        return this;
    }

    /** Sets the result of the child that this step calls. With an exception, the child fails. */
    public HandlerRunner child(String step, Object resultOrException) {
        children.put(step, resultOrException);
        return this;
    }

    /**
     * Cancels the job gracefully while this step runs, or while it waits there. A child of {@code callAll} is named as in
     * {@code book/0}. Unless the attempt fails, a run that never reaches the name throws IllegalArgumentException.
     */
    public HandlerRunner cancelDuring(String step) {
        cancelDuring = Objects.requireNonNull(step, "step");
        return this;
    }

    /** Runs a handler that has no result. */
    public <T> HandlerOutcome consume(T payload, JobConsumer<? super T> consumer) {
        return handle(payload, (decoded, context) -> {
            consumer.accept(decoded, context);
            return null;
        });
    }

    /** Runs a handler. It gets a copy of the payload that was encoded and decoded. */
    public <T> HandlerOutcome handle(T payload, JobHandler<? super T> handler) {
        return handle(NewJob.of("test", payload), payload == null ? Object.class : payload.getClass(), handler);
    }

    /** Runs a handler for a job with options, whose payload it gets as this type. */
    @SuppressWarnings("unchecked")
    public <T> HandlerOutcome handle(NewJob job, Type type, JobHandler<T> handler) {
        JobEncoder encoder = new JobEncoder(codec, List.of());
        NewPackage message = encoder.withId(job);
        var route = new Route(
                message.getQueue(), message.getKind(), codec.type(type), Policy.NONE, (JobHandler<Object>) handler);
        codec.checkPayload(route.payloadType());
        JobRunner runner = new JobRunner(encoder, List.of(route), List.of(), step -> {});
        Cancellation cancellation = new Cancellation(cancelDuring);
        OfflineJob offline = new OfflineJob(message, codec, children, cancellation);
        signals.forEach((name, value) -> offline.receive(Step.Type.SIGNAL, name, value));
        messages.forEach(each -> offline.receive(Step.Type.MESSAGE, each.getKey(), each.getValue()));
        JobRunner.Result result = runner.run(offline.deliver());
        while (offline.resumesAfter(result.request())) {
            result = runner.run(offline.deliver());
        }
        if (cancelDuring != null && !cancellation.arrived && result.error() == null) {
            throw new IllegalArgumentException("cancelDuring names \"" + cancelDuring
                    + "\", which was never reached; the steps are " + offline.steps.keySet());
        }
        return new HandlerOutcome(codec, result, offline);
    }
}
