package example.wharf.internal.steps;

import example.wharf.StepFailedException;
import example.wharf.v1.StepRecord;
import java.util.ArrayList;
import java.util.List;

/** What a call returns, with the records that store that the handler has seen it. */
final class CallOutcome {
    final List<Value> values = new ArrayList<>(1);
    /** The records that store its order. */
    final List<StepRecord> seen = new ArrayList<>(1);
    /** The records that mark its failure as handled. Empty once they are queued. */
    final List<StepRecord> handled = new ArrayList<>(0);
    /** Its position among the outcomes that the handler sees, or 0 until it has one. */
    int order;
    /** The handler has called the failed step again. */
    boolean repeated;
    /** The signal that it has read, or null. */
    String signal;

    static CallOutcome of(Value value, StepRecord seen) {
        CallOutcome outcome = new CallOutcome();
        outcome.values.add(value);
        outcome.seen.add(seen);
        return outcome;
    }

    boolean hasFailed() {
        return values.stream().anyMatch(value -> value.failure() != null);
    }

    boolean isCancelled() {
        return values.stream()
                .anyMatch(value ->
                        value.failure() != null && value.failure().kind() == StepFailedException.Kind.CANCELLED);
    }
}
