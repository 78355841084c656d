package example.wharf.testing;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import example.wharf.JobConsumer;
import example.wharf.JobContext;
import example.wharf.JobSuspended;
import example.wharf.NewJob;
import example.wharf.RollBackException;
import example.wharf.StepFailedException;
import example.wharf.StepRetry;
import example.wharf.testing.HandlerOutcome.Ending;
import java.io.IOException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.function.Consumer;
import java.util.stream.Stream;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.ExtendWith;

@ExtendWith(WharfExtension.class)
class HandlerRunnerTest {
    private final List<String> calls = new ArrayList<>();

    private String fail(String name) throws IOException {
        calls.add(name);
        throw new IOException(name + " failed");
    }

    @Test
    void aHandlerIsReplayedAfterEachWaitButItsStepsAreNot(HandlerRunner runner) {
        HandlerOutcome outcome = runner.signal("go", 2)
                .message("item", "x")
                .child("child", 3)
                .handle(1, (number, context) -> {
                    calls.add("run");
                    context.step("first", () -> calls.add("first"));
                    context.sleep("nap", Duration.ofDays(1));
                    int sum = number
                            + context.waitSignal("go", Integer.class)
                            + context.call("child", NewJob.of("q", null), Integer.class);
                    return context.receive("next", "item", String.class, null) + sum;
                });
        assertThat(outcome.result(String.class)).isEqualTo("x6");
        assertThat(outcome.steps()).containsExactly("first", "nap", "child", "next");
        assertThat(calls).containsExactly("run", "first", "run", "run");
    }

    @Test
    void aHandledFailureIsTheSameInAReplay(HandlerRunner runner) {
        HandlerOutcome outcome = runner.consume(null, (nothing, context) -> {
            try {
                context.step("ship", StepRetry.attempts(2), () -> fail("ship"));
            } catch (StepFailedException e) {
                calls.add(e.getMessage() + " " + e.threw(IOException.class) + " " + e.getCause());
            }
            context.sleep("nap", Duration.ZERO);
        });
        assertThat(outcome.ending()).isEqualTo(Ending.COMPLETED);
        assertThat(calls).containsExactly("ship", "ship", "ship failed true null", "ship failed true null");
    }

    @Test
    void onlyARollBackRunsTheUndos(HandlerRunner runner) {
        JobConsumer<Boolean> handler = (rollsBack, context) -> {
            context.undo("older", () -> calls.add("older"));
            context.undo("newer", () -> calls.add("newer"));
            context.step("last", () -> {
                throw rollsBack ? new RollBackException("no") : new IllegalStateException("no");
            });
        };
        assertThat(runner.consume(false, handler).ending()).isEqualTo(Ending.FAILED);
        assertThat(runner.consume(true, handler))
                .extracting(HandlerOutcome::ending, HandlerOutcome::undone)
                .containsExactly(Ending.ROLLED_BACK, List.of("newer", "older"));
        assertThat(calls).containsExactly("newer", "older");
    }

    @Test
    void anUndosResultIsDiscarded(HandlerRunner runner) {
        HandlerOutcome outcome = runner.consume(null, (nothing, context) -> {
            context.undo("refund", this::unencodable);
            throw new RollBackException("no");
        });
        assertThat(outcome.ending()).isEqualTo(Ending.ROLLED_BACK);
        assertThat(calls).containsExactly("unencodable");
    }

    private Object unencodable() {
        calls.add("unencodable");
        return new Object();
    }

    @Test
    void catchingASuspensionChangesNothing(HandlerRunner runner) {
        HandlerOutcome outcome = runner.handle(null, (nothing, context) -> {
            assertThatThrownBy(() -> context.waitSignal("never", Void.class)).isInstanceOf(JobSuspended.class);
            assertThatThrownBy(() -> context.step("later", () -> calls.add("later")))
                    .isInstanceOf(JobSuspended.class);
            return "ignored";
        });
        assertThat(outcome.ending()).isEqualTo(Ending.WAITING);
        assertThat(calls).isEmpty();
        assertThatThrownBy(() -> outcome.result(String.class)).hasMessageContaining("WAITING");
    }

    @Test
    void otherEndings(HandlerRunner runner) {
        assertThat(runner.consume(1, (number, context) -> context.snooze(Duration.ZERO))
                        .ending())
                .isEqualTo(Ending.SNOOZED);
        assertThat(runner.consume(1, (number, context) -> context.continueAs(2)).ending())
                .isEqualTo(Ending.CONTINUED);
        HandlerOutcome late =
                runner.consume(1, (number, context) -> context.waitSignal("go", Void.class, Duration.ofDays(1)));
        assertThat(late.ending()).isEqualTo(Ending.DEAD);
        assertThat(late.failure().orElseThrow()).hasMessageContaining("did not arrive in time");
    }

    @Test
    void aMistakeKillsTheJobEvenIfTheHandlerCatchesIt(HandlerRunner runner) {
        Map<String, Consumer<JobContext>> mistakes = Map.of(
                "used twice", context -> Stream.of("a", "a").forEach(name -> context.step(name, () -> {})),
                "inside step", context -> context.step("outer", () -> context.sleep("inner", Duration.ZERO)),
                "invalid name", context -> context.step("", () -> {}),
                "cannot be stored", context -> context.step("a", Object.class, Object::new),
                "another thread",
                        context -> CompletableFuture.runAsync(() -> context.step("a", () -> {}))
                                .join());
        mistakes.forEach((message, mistake) -> {
            HandlerOutcome outcome =
                    runner.consume(null, (nothing, context) -> assertThatThrownBy(() -> mistake.accept(context)));
            assertThat(outcome.ending()).as(message).isEqualTo(Ending.DEAD);
            assertThat(outcome.failure().orElseThrow()).hasMessageContaining(message);
        });
    }
}
