package example.wharf.internal.steps;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import example.wharf.JobConsumer;
import example.wharf.JobContext;
import example.wharf.NewJob;
import example.wharf.RollBackException;
import example.wharf.StepFailedException;
import example.wharf.testing.HandlerOutcome;
import example.wharf.testing.HandlerOutcome.Ending;
import example.wharf.testing.HandlerRunner;
import java.io.ByteArrayOutputStream;
import java.io.IOException;
import java.io.PrintStream;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import org.junit.jupiter.api.Test;

class RollbackTest {
    private static HandlerOutcome rollBackAfterDeploy(JobConsumer<Object> prelude) {
        return new HandlerRunner().consume(null, (nothing, context) -> {
            if (context.fence() > 1) {
                prelude.accept(nothing, context);
            }
            context.undo("refund", () -> {});
            throw new RollBackException("refused");
        });
    }

    @Test
    void anErrorBeforeTheUndosIsAnOrdinaryFailedAttempt() {
        HandlerOutcome outcome = rollBackAfterDeploy((nothing, context) -> {
            throw new IOException("no database");
        });
        assertThat(outcome.ending()).isEqualTo(Ending.FAILED);
        assertThat(outcome.failure().orElseThrow()).hasMessage("no database");
    }

    @Test
    void aMissingUndoNamesTheStepThatADeployHasAdded() {
        HandlerOutcome outcome = rollBackAfterDeploy((nothing, context) -> {
            try {
                context.step("fraud-check", () -> {});
            } catch (StepFailedException e) {
                throw new IOException("wrapped");
            }
        });
        assertThat(outcome.ending()).isEqualTo(Ending.DEAD);
        assertThat(outcome.failure().orElseThrow()).hasMessageContainingAll("undo \"refund\"", "step \"fraud-check\"");
    }

    @Test
    void theStepsThatARollbackSkipsAreLogged() {
        PrintStream original = System.err;
        var log = new ByteArrayOutputStream();
        System.setErr(new PrintStream(log, true, UTF_8));
        try {
            new HandlerRunner().cancelDuring("answer").consume(null, (nothing, context) -> {
                context.undo("refund", () -> {});
                try {
                    context.waitSignal("answer", String.class);
                } finally {
                    context.step("destroy-sandbox", () -> {});
                }
            });
        } finally {
            System.setErr(original);
        }
        assertThat(log.toString(UTF_8)).contains("WARN", "[destroy-sandbox]");
    }

    private static void trip(Object nothing, JobContext context) {
        for (String name : List.of("a", "b")) {
            context.step(name, () -> {});
            context.undo("un" + name, () -> {});
        }
        try {
            context.callAll("book", List.of(NewJob.of("q", 1), NewJob.of("q", 2)), String.class);
        } catch (StepFailedException e) {
            e.results().stream()
                    .filter(booking -> booking != null)
                    .forEach(booking -> context.undo("un" + booking, () -> {}));
            throw new RollBackException("cannot book");
        }
    }

    private static HandlerRunner bookings() {
        return new HandlerRunner().child("book/0", "hotel").child("book/1", "flight");
    }

    @Test
    void aCancellationDuringAnyStepRunsTheUndos() {
        Map.of("a", List.of("una"), "b", List.of("unb", "una"), "book/1", List.of("unhotel", "unb", "una"))
                .forEach((during, undone) -> assertThat(
                                bookings().cancelDuring(during).consume(null, RollbackTest::trip))
                        .as(during)
                        .extracting(HandlerOutcome::ending, HandlerOutcome::undone)
                        .containsExactly(Ending.ROLLED_BACK, undone));
    }

    @Test
    void aFailedCallAllHasTheResultsOfTheOtherChildren() {
        assertThat(bookings()
                        .child("book/0", new IOException("full"))
                        .consume(null, RollbackTest::trip)
                        .undone())
                .containsExactly("unflight", "unb", "una");
    }

    @Test
    void aCancellationThatNeverArrivesIsRejected() {
        assertThatThrownBy(() -> bookings().cancelDuring("book").consume(null, RollbackTest::trip))
                .hasMessageContainingAll("\"book\"", "never reached", "book/0");
    }

    @Test
    void withoutUndosACancellationSparesACompensationUntilItsNextWait() {
        Map<String, String> expected =
                Map.of("book", "[] go", "go", "[] go", "ship", "[refund, mail] rest", "refund", "[refund, mail] rest");
        expected.forEach((during, ending) -> {
            List<String> done = new ArrayList<>();
            HandlerOutcome outcome = new HandlerRunner().cancelDuring(during).consume(null, (nothing, context) -> {
                context.step("book", () -> {});
                context.sleep("go", Duration.ofHours(1));
                try {
                    context.step("ship", () -> {
                        throw new IOException("lost");
                    });
                } catch (StepFailedException e) {
                    List.of("refund", "mail").forEach(name -> context.step(name, () -> done.add(name)));
                }
                context.sleep("rest", Duration.ofHours(1));
            });
            var failure = (StepFailedException) outcome.failure().orElseThrow();
            assertThat(failure.kind()).isEqualTo(StepFailedException.Kind.CANCELLED);
            assertThat(done + " " + failure.step()).as(during).isEqualTo(ending);
        });
    }

    @Test
    void aCancellationComesBeforeTheSignalOfItsWait() {
        HandlerOutcome outcome = new HandlerRunner()
                .signal("go", true)
                .cancelDuring("go")
                .consume(null, (nothing, context) -> context.waitSignal("go", Boolean.class));
        assertThat(outcome.failure().orElseThrow()).isInstanceOf(StepFailedException.class);
    }
}
