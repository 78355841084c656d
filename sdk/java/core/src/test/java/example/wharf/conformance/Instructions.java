package example.wharf.conformance;

import com.fasterxml.jackson.databind.JsonNode;
import example.wharf.JobContext;
import example.wharf.JobHandler;
import example.wharf.PermanentFailureException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.locks.LockSupport;
import java.util.function.BooleanSupplier;

/** The handler of the command {@code work}, which does what the keys of its job say. */
record Instructions(String worker) implements JobHandler<JsonNode> {
    @Override
    public Object handle(JsonNode job, JobContext context) throws InterruptedException {
        Adapter.send("event", "started", "id", context.id());
        int redeliveries = context.delivery().getRedeliveries();
        for (int number = 0; number < job.path("log").asInt(); number++) {
            context.logger().info("line {} {} {}", context.id(), redeliveries, number);
            Thread.sleep(2);
        }
        if (job.path("snooze").asBoolean() && redeliveries == 0) {
            context.snooze(Duration.ofMillis(100));
        }
        if (job.path("steps").asBoolean()) {
            context.step("first", () -> Adapter.send("event", "step", "id", context.id()));
            context.sleep("nap", Duration.ofMillis(100));
            context.waitSignal("go", Object.class);
        }
        Thread.sleep(Adapter.seconds(job.path("seconds")).toMillis());
        if (!passGate(job.path("gate").asText(), context::isCancelled)) {
            Adapter.send("event", "cancelled", "id", context.id());
            throw new InterruptedException();
        }
        if (job.path("permanent").asBoolean()) {
            throw new PermanentFailureException("failed on purpose");
        }
        if (context.attempt() <= job.path("failures").asInt()) {
            throw new IllegalStateException("failed on purpose");
        }
        return worker + " ".repeat(job.path("result_bytes").asInt());
    }

    /** Polls until the file exists, and returns false if it gives up first. An empty path is an open gate. */
    static boolean passGate(String path, BooleanSupplier givesUp) {
        boolean interrupted = false;
        while (!path.isEmpty() && !Files.exists(Path.of(path)) && !givesUp.getAsBoolean()) {
            LockSupport.parkNanos(TimeUnit.MILLISECONDS.toNanos(5));
            interrupted |= Thread.interrupted();
        }
        if (interrupted) {
            Thread.currentThread().interrupt();
        }
        return path.isEmpty() || Files.exists(Path.of(path));
    }
}
