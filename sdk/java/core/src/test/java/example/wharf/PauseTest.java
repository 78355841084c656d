package example.wharf;

import static example.wharf.support.Conditions.until;
import static org.assertj.core.api.Assertions.assertThat;

import example.wharf.conformance.Application;
import example.wharf.testing.WharfExtension;
import example.wharf.testing.WharfNode;
import example.wharf.v1.Package;
import example.wharf.v1.State;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.Map;
import org.junit.jupiter.api.Tag;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.ExtendWith;
import org.junit.jupiter.api.io.TempDir;

/** A stopped process stands for a long garbage collection. */
@Tag("full")
@ExtendWith(WharfExtension.class)
class PauseTest {
    /** Longer than the protocol's default silence and the session's grace together. */
    private static final Duration PAUSE = Duration.ofSeconds(20);

    @Test
    void aLongPauseRepeatsNoJob(WharfNode node, @TempDir Path directory) throws Exception {
        Path gate = directory.resolve("gate");
        Path events = directory.resolve("events");
        node.run("queue", "create", "jobs", "--lease=10m");
        JobHandle job = node.client()
                .submit(NewJob.of("jobs", Map.of("seconds", 0, "gate", gate.toString(), "follow_up", ""))
                        .kind("order"));
        String java = Path.of(System.getProperty("java.home"), "bin", "java").toString();
        var command = new ProcessBuilder(
                java,
                "-XX:TieredStopAtLevel=1",
                "-cp",
                System.getProperty("java.class.path"),
                Application.class.getName(),
                "1",
                "paused",
                "60");
        command.environment().keySet().removeIf(name -> name.startsWith("WHARF_"));
        command.environment().put("WHARF_ADDR", node.addr());
        Process worker = command.redirectErrorStream(true)
                .redirectOutput(events.toFile())
                .start();
        try {
            until(() -> Files.readString(events).contains("\"started\""));
            long fence = job.get().getFence();
            signal("STOP", worker);
            Thread.sleep(PAUSE.toMillis());
            signal("CONT", worker);
            Files.createFile(gate);
            assertThat(job.await())
                    .extracting(Package::getState, Package::getFence)
                    .containsExactly(State.COMPLETED, fence);
        } finally {
            worker.destroyForcibly();
        }
    }

    private static void signal(String name, Process process) throws Exception {
        assertThat(new ProcessBuilder("sh", "-c", "kill -" + name + " " + process.pid())
                        .start()
                        .waitFor())
                .isZero();
    }
}
