package example.wharf.conformance;

import com.fasterxml.jackson.databind.JsonNode;
import example.wharf.JobContext;
import example.wharf.NewJob;
import example.wharf.PermanentFailureException;
import example.wharf.RollBackException;
import example.wharf.StepFailedException;
import example.wharf.StepRetry;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ExecutionException;
import java.util.stream.IntStream;

/** Runs the conformance suite's programs of durable steps. */
record Interpreter(JsonNode job, JobContext context) {
    /** For each function that has started, by "ID FENCE STEP": whether it must fail. */
    private static final Map<String, CompletableFuture<Boolean>> FUNCTIONS = new ConcurrentHashMap<>();

    static Object interpret(JsonNode job, JobContext context) {
        boolean deployed = job.hasNonNull("deploy")
                && Files.exists(Path.of(job.at("/deploy/gate").asText()));
        return new Interpreter(job, context).evaluate(job.at(deployed ? "/deploy/program" : "/program"));
    }

    static Object finish(String name, boolean fails) {
        Objects.requireNonNull(FUNCTIONS.remove(name), name + " has not started")
                .complete(fails);
        return null;
    }

    private static String describe(StepFailedException failure) {
        return failure.kind() == StepFailedException.Kind.FUNCTION ? failure.getMessage() : failure.code();
    }

    private Object evaluate(JsonNode program) {
        JsonNode parts = program.path("of");
        String name = program.path("name").asText();
        switch (program.get("op").asText()) {
            case "seq" -> {
                List<Object> values = new ArrayList<>();
                parts.forEach(part -> values.add(evaluate(part)));
                return values;
            }
            case "try" -> {
                try {
                    return evaluate(parts.get(0));
                } catch (StepFailedException e) {
                    return Arrays.asList(describe(e), evaluate(parts.get(1)));
                }
            }
            case "continue" -> context.continueAs(Map.of("program", parts.get(0)));
            case "roll_back" -> throw new RollBackException(program.get("cause").asText());
            case "fail" -> throw new IllegalStateException(program.get("cause").asText());
            case "undo" -> {
                context.undo(name, () -> function(name));
                Adapter.send("event", "registered", "id", context.id(), "fence", context.fence(), "name", name);
            }
            default -> {
                try {
                    return saw(name, call(name, program), List.of());
                } catch (StepFailedException e) {
                    saw(name, describe(e), e.results());
                    throw e;
                }
            }
        }
        return null;
    }

    private Object saw(String name, Object outcome, List<Object> results) {
        Adapter.send(
                "event",
                "saw",
                "id",
                context.id(),
                "fence",
                context.fence(),
                "name",
                name,
                "outcome",
                outcome,
                "results",
                results);
        if (job.at("/pause/after").asText().equals(name)) {
            Instructions.passGate(job.at("/pause/gate").asText(), () -> false);
        }
        return outcome;
    }

    private Object call(String name, JsonNode program) {
        Duration duration = program.has("seconds") ? Adapter.seconds(program.get("seconds")) : null;
        JsonNode parts = program.path("of");
        return switch (program.get("op").asText()) {
            case "step" ->
                context.step(
                        name,
                        program.has("attempts")
                                ? new StepRetry(program.get("attempts").asInt(), duration, duration)
                                : null,
                        String.class,
                        () -> function(name));
            case "sleep" -> {
                context.sleep(name, duration);
                yield null;
            }
            case "signal" -> context.waitSignal(name, String.class, duration);
            case "receive" -> context.receive(name, program.get("message").asText(), String.class, duration);
            case "call" -> context.call(name, child(name, parts.get(0)), Object.class, duration);
            case "call_all" ->
                context.callAll(
                        name,
                        IntStream.range(0, parts.size())
                                .mapToObj(i -> child(name + "." + i, parts.get(i)))
                                .toList(),
                        Object.class);
            default -> throw new PermanentFailureException("unknown operation in " + program);
        };
    }

    private NewJob child(String name, JsonNode program) {
        return NewJob.of(context.queue(), Map.of("program", program))
                .id(context.id() + "." + name)
                .maxAttempts(1);
    }

    private String function(String name) throws ExecutionException, InterruptedException {
        CompletableFuture<Boolean> fails = new CompletableFuture<>();
        FUNCTIONS.put(context.id() + " " + context.fence() + " " + name, fails);
        Adapter.send(
                "event",
                "function",
                "id",
                context.id(),
                "fence",
                context.fence(),
                "name",
                name,
                "key",
                context.idempotencyKey(name));
        if (fails.get()) {
            throw new IllegalStateException(name + " failed");
        }
        return name;
    }
}
