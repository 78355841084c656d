package example.wharf;

import static example.wharf.support.Conditions.until;
import static org.assertj.core.api.Assertions.assertThat;

import example.wharf.outbox.Outbox;
import example.wharf.outbox.Relay;
import example.wharf.testing.WharfExtension;
import example.wharf.testing.WharfNode;
import java.lang.reflect.Proxy;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.Map;
import java.util.concurrent.CountDownLatch;
import javax.sql.DataSource;
import org.junit.jupiter.api.Tag;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.ExtendWith;
import org.junit.jupiter.api.io.TempDir;

/** The SDK's own threads go on after an {@link Error}. */
@ExtendWith(WharfExtension.class)
class ErrorTest {
    /** Runs in a JVM of its own. */
    static final class Exports {
        private static volatile Object[] rows;

        /** Leaves no memory for any thread, while the SDK's timers fire several times. */
        private static void fillTheHeap() throws InterruptedException {
            Thread.sleep(1); // Linking this call needs memory.
            for (int size = 1 << 16; size > 0; ) {
                try {
                    Object[] more = new Object[size];
                    more[0] = rows;
                    rows = more;
                } catch (OutOfMemoryError e) {
                    size /= 2;
                }
            }
            try {
                Thread.sleep(2000);
            } finally {
                rows = null;
            }
        }

        public static void main(String[] arguments) throws Exception {
            WharfClient client = WharfClient.builder()
                    .environment(Map.of())
                    .addr(arguments[0])
                    .build();
            Worker worker = client.newWorker()
                    .application("shop")
                    .handle("q", String.class, (text, context) -> text)
                    .handle("q", "tick", Void.class, (nothing, context) -> null)
                    .recurring(Recurrence.cron("@yearly"), NewJob.of("q", null).kind("tick"))
                    .start();
            client.submit("q", "warm-up").await();
            while (System.in.read() >= 0) {
                fillTheHeap();
                System.out.println("freed, terminated: " + worker.termination().isDone());
            }
        }
    }

    @Test
    @Tag("full")
    void theWorkerAndItsSchedulesSurviveAFullHeap(WharfNode node, @TempDir Path directory) throws Exception {
        node.client().ensureQueue("q");
        Path log = directory.resolve("log");
        Process worker = new ProcessBuilder(
                        Path.of(System.getProperty("java.home"), "bin", "java").toString(),
                        "-Xmx32m",
                        "-XX:+UseSerialGC",
                        "-XX:TieredStopAtLevel=1",
                        "-cp",
                        System.getProperty("java.class.path"),
                        Exports.class.getName(),
                        node.addr())
                .redirectErrorStream(true)
                .redirectOutput(log.toFile())
                .start();
        try {
            for (int round = 0; round < 3; round++) {
                until(() -> node.run("schedule", "list").contains("task.q.tick"));
                worker.getOutputStream().write('\n');
                worker.getOutputStream().flush();
                int earlier = round;
                until(() -> Files.readString(log).split("freed", -1).length > earlier + 1);
                assertThat(node.client().submit("q", "after").result(String.class, Duration.ofMinutes(1)))
                        .isEqualTo("after");
                node.run("schedule", "delete", "task.q.tick");
            }
            assertThat(Files.readString(log)).contains("OutOfMemoryError").doesNotContain("terminated: true");
        } finally {
            worker.destroyForcibly().onExit().join();
            System.out.println(Files.readString(log));
        }
    }

    @Test
    void theRelaySurvivesAnError(WharfClient client) throws Exception {
        CountDownLatch attempts = new CountDownLatch(2);
        var source = (DataSource) Proxy.newProxyInstance(
                getClass().getClassLoader(), new Class<?>[] {DataSource.class}, (proxy, method, arguments) -> {
                    attempts.countDown();
                    throw new OutOfMemoryError();
                });
        try (Relay relay = new Outbox(client, "shop").startRelay(source, Duration.ofMillis(1))) {
            attempts.await();
            assertThat(relay.isRunning()).isTrue();
        }
    }
}
