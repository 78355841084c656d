package example.wharf.internal.execution;

import static org.assertj.core.api.Assertions.assertThat;

import com.google.protobuf.ByteString;
import com.google.protobuf.Message;
import example.wharf.JobContext;
import example.wharf.JobHandler;
import example.wharf.RollBackException;
import example.wharf.internal.Attempt;
import example.wharf.internal.Codec;
import example.wharf.internal.JobEncoder;
import example.wharf.internal.Protos;
import example.wharf.internal.Reports;
import example.wharf.v1.Completion;
import example.wharf.v1.ContinuePackageRequest;
import example.wharf.v1.Delivery;
import example.wharf.v1.Failed;
import example.wharf.v1.Package;
import example.wharf.v1.RunReport;
import example.wharf.v1.StartRollbackRequest;
import example.wharf.v1.StepRecord;
import example.wharf.v1.SuspendPackageRequest;
import java.io.IOException;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.function.Consumer;
import org.junit.jupiter.api.Test;

/** The requests that end a lease. */
class JobRunnerTest {
    record Add(int a) {}

    private record Delivered(Delivery delivery) implements Attempt {
        @Override
        public boolean record(List<StepRecord> records) {
            return false;
        }

        @Override
        public void checkpoint(ByteString data) {}

        @Override
        public void progress(double fraction, String message) {}

        @Override
        public Interruption interruption() {
            return null;
        }
    }

    private static Delivery.Builder delivery(String kind, String payload) {
        return Delivery.newBuilder()
                .setAttempt(1)
                .setInheritsMaxAttempts(true)
                .setPackage(
                        Package.newBuilder().setQueue("q").setKind(kind).setPayload(ByteString.copyFromUtf8(payload)));
    }

    private static Message run(Delivery.Builder delivery, JobHandler<Object> handler) {
        Codec codec = new Codec(Codec.newMapper());
        var policy = new Policy(4, Duration.ofSeconds(100), Duration.ofSeconds(300), null);
        var route = new Route("q", "add", codec.type(Add.class), policy, handler);
        return new JobRunner(new JobEncoder(codec, List.of()), List.of(route), List.of(), step -> {})
                .run(new Delivered(delivery.build()))
                .request();
    }

    private static String reason(String kind, String payload) {
        Message request = run(delivery(kind, payload), (add, context) -> {
            context.snooze(Duration.ZERO);
            return null;
        });
        return ((SuspendPackageRequest) request).getUnrunnable();
    }

    private static Failed fail(int attempt, int excused) {
        return (Failed) run(delivery("add", "{}").setAttempt(attempt).setExcusedAttempts(excused), (add, context) -> {
            throw new IOException("down");
        });
    }

    @Test
    void onlyASnoozeForAnotherReleaseHasAReason() {
        assertThat(reason("subtract", "{}")).contains("no handler", "subtract");
        assertThat(reason("add", "{\"b\": 1}")).contains("the key \"b\"");
        assertThat(reason("add", "{}")).isEmpty();
    }

    @Test
    void everyOutcomeHasAReport() {
        Map<Class<?>, Consumer<JobContext>> endings = Map.of(
                Completion.class, context -> {},
                Failed.class,
                        context -> {
                            throw new IllegalStateException("down");
                        },
                SuspendPackageRequest.class, context -> context.sleep("nap", Duration.ofSeconds(1)),
                ContinuePackageRequest.class, context -> context.continueAs(new Add(1)),
                StartRollbackRequest.class,
                        context -> {
                            throw new RollBackException("sold out");
                        });
        endings.forEach((type, ending) -> {
            Message request = run(delivery("add", "{}").setCaptureLog(true), (add, context) -> {
                context.logger().info("adding {}", add);
                ending.accept(context);
                return null;
            });
            assertThat(request).isInstanceOf(type);
            RunReport report = Reports.of(request);
            assertThat(report.getDurationMicros()).isPositive();
            assertThat(report.getLog().toStringUtf8()).endsWith("Z INFO adding Add[a=0]\n");
        });
    }

    @Test
    void aHandlerThatWasNotCalledHasNoReport() {
        for (var delivery : List.of(delivery("subtract", "{}"), delivery("add", "{\"b\": 1}"), delivery("add", "["))) {
            assertThat(Reports.of(run(delivery.setCaptureLog(true), (add, context) -> null)))
                    .isNull();
        }
    }

    @Test
    void theBackoffDoublesUpToItsLimit() {
        assertThat(Protos.duration(fail(1, 0).getRetryDelay()).toSeconds()).isBetween(90L, 110L);
        assertThat(Protos.duration(fail(7, 5).getRetryDelay()).toSeconds()).isBetween(180L, 220L);
        assertThat(Protos.duration(fail(4, 0).getRetryDelay()).toSeconds()).isBetween(270L, 330L);
    }

    @Test
    void attemptsThatEndedWithoutAReportCountToo() {
        assertThat(fail(4, 0))
                .extracting(Failed::getCode, Failed::getMaxAttempts)
                .containsExactly("java.io.IOException", 4);
        assertThat(fail(5, 0)).extracting(Failed::getCode, Failed::getPermanent).containsExactly("MAX_ATTEMPTS", true);
    }
}
