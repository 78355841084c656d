package example.wharf;

import static example.wharf.support.Conditions.until;
import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import com.fasterxml.jackson.core.type.TypeReference;
import example.wharf.testing.WharfExtension;
import example.wharf.v1.Failure;
import example.wharf.v1.ListSchedulesRequest;
import example.wharf.v1.Package;
import example.wharf.v1.Schedule;
import example.wharf.v1.ScheduleServiceGrpc;
import example.wharf.v1.State;
import java.time.Duration;
import java.time.Instant;
import java.util.Arrays;
import java.util.List;
import java.util.Map;
import java.util.UUID;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.locks.LockSupport;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.ExtendWith;

@ExtendWith(WharfExtension.class)
class WorkerTest {
    @JobKind("add")
    record Add(int a, int b) {}

    record Sum(int value, Instant at) {}

    private static WharfClient client;
    private final String queue = "q-" + UUID.randomUUID();

    @BeforeAll
    static void connect(WharfClient shared) {
        client = shared;
    }

    @BeforeEach
    void createQueue() {
        client.ensureQueue(queue);
    }

    @Test
    void theKindSelectsTheHandlerAndItsParameterTheType() {
        try (Worker worker = client.newWorker()
                .handle(queue, Add.class, (add, context) -> new Sum(add.a() + add.b(), Instant.EPOCH))
                .handle(
                        queue,
                        Object.class,
                        (other, context) -> other instanceof Map<?, ?> ? context.id() : "not a map")
                .start()) {
            assertThat(client.submit(queue, new Add(1, 2)).result(Sum.class)).isEqualTo(new Sum(3, Instant.EPOCH));
            assertThat(client.submit(NewJob.of(queue, Map.of("@class", Add.class.getName()))
                                    .id("plain"))
                            .result(String.class))
                    .isEqualTo("plain");
        }
    }

    @Test
    void aHandlerWithoutAKindLeavesOtherKindsToANewerWorker() throws Exception {
        try (Worker old = client.newWorker()
                .handle(queue, Sum.class, (sum, context) -> "old")
                .start()) {
            JobHandle job = client.submit(queue, new Add(1, 2));
            until(() -> job.get().getSuspended() || job.get().getState() == State.COMPLETED);
            assertThat(job.get().getState()).isNotEqualTo(State.COMPLETED);
            assertThat(client.submit(queue, new Sum(1, null)).result(String.class))
                    .isEqualTo("old");
            try (Worker next = client.newWorker()
                    .handle(queue, "*", Object.class, (any, context) -> context.kind())
                    .start()) {
                assertThat(job.result(String.class)).isEqualTo("add");
            }
        }
    }

    @Test
    void aWrongValueFailsTheAttemptAndAnUnknownKeyDoesNot() throws Exception {
        try (Worker worker = client.newWorker()
                .consume(queue, Add.class, (add, context) -> {})
                .start()) {
            JobHandle unknown = client.submit(
                    NewJob.of(queue, Map.of("a", 1, "c", 2)).kind("add").maxAttempts(1));
            for (Object wrong : Arrays.asList(Map.of("a", "one"), Map.of("a", 1.5), null)) {
                assertThat(client.submit(NewJob.of(queue, wrong).kind("add").maxAttempts(1))
                                .await()
                                .getLastFailure()
                                .getCode())
                        .isEqualTo("BAD_ARGUMENTS");
            }
            until(() -> unknown.get().getSuspended());
            assertThat(unknown.get().getAttempts()).isZero();
        }
    }

    @Test
    void aRetryGetsTheCheckpointAndSubmitsTheChildrenOnce() {
        JobHandler<String> handler = (text, context) -> {
            if (text.equals("child")) {
                return context.inputs(String.class);
            }
            context.addChild(
                    NewJob.of(queue, "child").id("child-" + context.attempt()).after(queue, context.id()));
            if (context.attempt() == 1) {
                context.saveCheckpoint(41);
                throw new RetryAfterException(Duration.ZERO, "again");
            }
            return "page " + (context.checkpoint(Integer.class).orElseThrow() + 1);
        };
        try (Worker worker =
                client.newWorker().handle(queue, String.class, handler).start()) {
            assertThat(client.submit(queue, "parent").result(String.class)).isEqualTo("page 42");
            assertThat(client.job(queue, "child-2").result(new TypeReference<List<String>>() {}, null))
                    .containsExactly("page 42");
            assertThatThrownBy(() -> client.job(queue, "child-1").get()).hasMessageContaining("PACKAGE_NOT_FOUND");
        }
    }

    @Test
    void aCancellationInterruptsOnlyItsOwnHandler() throws Exception {
        CompletableFuture<Boolean> cancelled = new CompletableFuture<>();
        JobHandler<Boolean> handler = (blocks, context) -> {
            while (blocks && !Thread.currentThread().isInterrupted()) {
                context.progress(0.5, "half");
                LockSupport.park();
            }
            cancelled.complete(context.isCancelled());
            return Thread.currentThread().isInterrupted();
        };
        try (Worker worker =
                client.newWorker().handle(queue, Boolean.class, handler).start()) {
            JobHandle job = client.submit(queue, true);
            until(() -> job.get().getProgress().getMessage().equals("half"));
            job.cancel("");
            assertThat(cancelled.get()).isTrue();
            assertThat(client.submit(queue, false).result(Boolean.class)).isFalse();
        }
    }

    @Test
    void aTimeoutAndAnErrorFailTheAttempt() {
        JobConsumer<String> handler = (how, context) -> {
            if (how.equals("hang")) {
                new CountDownLatch(1).await();
            }
            throw new StackOverflowError("too deep \ud800");
        };
        try (Worker timed = client.newWorker()
                .jobTimeout(Duration.ofMillis(100))
                .consume(queue, String.class, handler)
                .start()) {
            assertThat(client.submit(NewJob.of(queue, "hang").maxAttempts(1))
                            .await()
                            .getLastFailure()
                            .getCode())
                    .isEqualTo("timeout");
        }
        try (Worker untimed =
                client.newWorker().consume(queue, String.class, handler).start()) {
            assertThat(client.submit(NewJob.of(queue, "crash").maxAttempts(1))
                            .await()
                            .getLastFailure()
                            .getMessage())
                    .startsWith("too deep")
                    .contains("WorkerTest");
        }
    }

    @Test
    void aJobThatOutlastsTheDrainKeepsItsCheckpointAndItsAttempts() throws Exception {
        CountDownLatch started = new CountDownLatch(1);
        Worker worker = client.newWorker()
                .drainTimeout(Duration.ZERO)
                .consume(queue, Void.class, (nothing, context) -> {
                    started.countDown();
                    while (!Thread.currentThread().isInterrupted()) {
                        LockSupport.park();
                    }
                    context.saveCheckpoint("saved");
                    throw new InterruptedException();
                })
                .start();
        worker.handlerWait = Duration.ofMinutes(2);
        JobHandle job = client.submit(queue, null);
        started.await();
        worker.close();
        assertThat(job.get())
                .extracting(
                        Package::getState,
                        Package::getAttempts,
                        stored -> stored.getCheckpoint().toStringUtf8())
                .containsExactly(State.READY, 0, "saved");
    }

    @Test
    void aWorkerServesTheQueuesThatExistAndAddsTheOthers() {
        JobHandler<Void> handler = (nothing, context) -> context.queue();
        try (Worker worker = client.newWorker()
                .handle(queue, Void.class, handler)
                .handle(queue + "-late", Void.class, handler)
                .start()) {
            assertThat(client.submit(queue, null).result(String.class)).isEqualTo(queue);
            assertThat(client.submit(queue + "-late", null).result(String.class))
                    .isEqualTo(queue + "-late");
        }
    }

    @Test
    void stepsRunOnceAcrossWaitsAndAreUndoneNewestFirst() {
        List<String> calls = new CopyOnWriteArrayList<>();
        JobConsumer<Void> handler = (nothing, context) -> {
            context.step("charge", () -> calls.add("charge"));
            context.undo("refund", () -> calls.add("refund"));
            context.sleep("nap", Duration.ofMillis(1));
            int sum = context.call("add", NewJob.of(queue, new Add(1, 2)), Integer.class);
            context.undo("subtract", () -> calls.add("subtract " + sum));
            throw new RollBackException(context.waitSignal("verdict", String.class));
        };
        try (Worker worker = client.newWorker()
                .consume(queue, Void.class, handler)
                .handle(queue, Add.class, (add, context) -> add.a() + add.b())
                .start()) {
            JobHandle job = client.submit(queue, null);
            job.signal("verdict", "refused");
            assertThat(job.await().getLastFailure())
                    .extracting(Failure::getCode)
                    .isEqualTo("ROLLED_BACK");
            assertThat(calls).containsExactly("charge", "subtract 3", "refund");
        }
    }

    @Test
    void onlyForceSkipsTheUndos() throws InterruptedException {
        List<String> refunds = new CopyOnWriteArrayList<>();
        var charged = new CountDownLatch(2);
        JobConsumer<String> handler = (order, context) -> {
            context.undo("refund", () -> refunds.add(order));
            context.step("charge", charged::countDown);
            context.sleep("nap", Duration.ofHours(1));
        };
        try (Worker worker =
                client.newWorker().consume(queue, String.class, handler).start()) {
            JobHandle forced = client.submit(queue, "forced");
            JobHandle plain = client.submit(queue, "plain");
            charged.await();
            forced.cancelByForce("test");
            plain.cancel("test");
            assertThat(forced.await().getLastFailure().getCode()).isEqualTo("CANCELLED");
            assertThat(plain.await().getLastFailure().getCode()).isEqualTo("ROLLED_BACK");
            assertThat(refunds).containsExactly("plain");
        }
    }

    private List<Schedule> schedules() {
        var request =
                ListSchedulesRequest.newBuilder().setPrefix("task." + queue).build();
        return ScheduleServiceGrpc.newBlockingStub(client.channel())
                .listSchedules(request)
                .getSchedulesList();
    }

    private Worker.Builder release() {
        return client.newWorker().application("shop").consume(queue, Add.class, (add, context) -> {});
    }

    @Test
    void aScheduleFollowsTheConnectedWorkers() throws Exception {
        NewJob job = NewJob.of(queue, new Add(1, 2));
        try (Worker old = release().recurring(Recurrence.cron("@daily"), job).start()) {
            until(() -> !schedules().isEmpty());
            assertThat(schedules()).extracting(Schedule::getCron).containsExactly("@daily");
        }
        try (Worker next = release()
                .recurring(Recurrence.every(Duration.ofSeconds(1)), job)
                .start()) {
            until(() -> schedules().get(0).hasEvery() && schedules().get(0).getFired() > 0);
        }
        try (Worker without = release().start()) {
            until(() -> schedules().isEmpty());
        }
    }

    @Test
    void anInvalidScheduleStopsTheWorker() {
        try (Worker worker = release()
                .handle(queue, "valid", Void.class, (nothing, context) -> "ran")
                .recurring(Recurrence.cron("61 * * * *"), NewJob.of(queue, new Add(1, 2)))
                .recurring(Recurrence.cron("@daily"), NewJob.of(queue, null).kind("valid"))
                .start()) {
            assertThatThrownBy(() -> worker.termination().join())
                    .cause()
                    .isInstanceOf(WharfException.class)
                    .hasMessageContaining("schedule task." + queue + ".add is invalid");
            assertThat(schedules()).isEmpty();
        }
    }

    @Test
    void aHandlerWithAnInheritedKindAlsoRunsJobsWithoutAKind() {
        try (Worker worker = client.newWorker()
                .handle(queue, PayloadTest.Created.class, (created, context) -> "kind " + context.kind())
                .start()) {
            NewJob job = NewJob.of(queue, new PayloadTest.Created(1));
            assertThat(client.submit(job).result(String.class)).isEqualTo("kind event");
            assertThat(client.submit(job.kind("")).result(String.class)).isEqualTo("kind ");
        }
    }
}
