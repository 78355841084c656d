package example.wharf.internal.steps;

import static java.util.stream.Collectors.joining;
import static org.assertj.core.api.Assertions.assertThat;

import com.google.protobuf.ByteString;
import example.wharf.internal.Attempt;
import example.wharf.internal.Content;
import example.wharf.v1.Delivery;
import example.wharf.v1.Step;
import example.wharf.v1.StepRecord;
import java.util.ArrayList;
import java.util.List;
import org.junit.jupiter.api.Test;

class StepRunTest {
    /** Logs the names in each request. */
    private record Recorder(Delivery delivery, List<String> log) implements Attempt {
        @Override
        public boolean record(List<StepRecord> records) {
            log.add(records.stream().map(StepRecord::getName).collect(joining(", ", "[", "]")));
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

    /** Registers the undos u and v, runs a, registers w, and runs b. Returns the requests and the functions, in order. */
    private static String deliver(Step... stored) {
        List<String> log = new ArrayList<>();
        var run = new StepRun(
                new Recorder(Delivery.newBuilder().addAllSteps(List.of(stored)).build(), log));
        for (String name : List.of("u", "v", "a", "w", "b")) {
            if (name.matches("[uvw]")) {
                run.undo(name, null, () -> Content.EMPTY);
            } else {
                run.step(name, null, () -> {
                    log.add("run " + name);
                    return Content.EMPTY;
                });
            }
        }
        return String.join("; ", log);
    }

    @Test
    void onlyTheFirstUndosDelayAFunction() {
        assertThat(deliver()).isEqualTo("[u, v]; run a; [a]; run b; [w, b]");
        Step stored = Step.newBuilder()
                .setName("u")
                .setType(Step.Type.RUN)
                .setStatus(Step.Status.PENDING)
                .setUndo(true)
                .build();
        assertThat(deliver(stored)).isEqualTo("run a; [v, a]; run b; [w, b]");
    }
}
