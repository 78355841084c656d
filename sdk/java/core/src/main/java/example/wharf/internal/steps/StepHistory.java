package example.wharf.internal.steps;

import example.wharf.internal.Protos;
import example.wharf.v1.Observation;
import example.wharf.v1.Step;
import example.wharf.v1.StepRecord;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;

/** Indexes the steps, signals and messages of a delivery. */
final class StepHistory {
    final Map<String, Step> steps = new HashMap<>();
    /** The entry of a rollback that has started, or null. */
    Step rollback;
    /** A graceful cancellation is pending. */
    boolean cancelling;
    /** An undo is stored, or was registered in this run. */
    boolean hasUndo;
    /** The cluster has the name of an undo. */
    boolean hasStoredUndo;

    /** The stored undos, and those that this run has added. */
    int undoCount;

    int lastOrder;

    private final Map<String, Step> signals = new HashMap<>();
    private final List<Step> messages = new ArrayList<>();
    private String cancellationReason = "";

    StepHistory(List<Step> entries) {
        for (Step entry : entries) {
            lastOrder = Math.max(lastOrder, entry.getOrder());
            hasUndo |= entry.getUndo();
            undoCount += entry.getUndo() ? 1 : 0;
            switch (entry.getType()) {
                case SIGNAL -> signals.put(entry.getName(), entry);
                case MESSAGE -> messages.add(entry);
                case ROLLBACK -> rollback = entry;
                case CANCELLATION -> {
                    cancellationReason = entry.getError();
                    cancelling = entry.getStatus() == Step.Status.PENDING;
                }
                default -> steps.put(entry.getName(), entry);
            }
        }
        hasStoredUndo = hasUndo;
    }

    static boolean isFinished(Step step) {
        return step != null && step.getStatus() != Step.Status.PENDING;
    }

    static StepRecord observation(String name, Observation.Builder what) {
        return StepRecord.newBuilder().setName(name).setObservation(what).build();
    }

    String cancellationReason() {
        if (!cancellationReason.isEmpty()) {
            return cancellationReason;
        }
        return rollback != null && !rollback.getError().isEmpty() ? rollback.getError() : "the job is being cancelled";
    }

    /**
     * Returns the outcome of steps that have all finished. Its order is stored on every failed step, because a retry
     * resets those, or else on the last.
     */
    CallOutcome joint(List<Step> finished) {
        CallOutcome outcome = new CallOutcome();
        List<Step> failed = new ArrayList<>();
        for (Step step : finished) {
            if (step.getStatus() == Step.Status.FAILED) {
                failed.add(step);
                outcome.values.add(new Value(null, StepErrors.of(step, cancellationReason())));
                if (step.getType() != Step.Type.RUN && !step.getHandled()) {
                    outcome.handled.add(
                            observation(step.getName(), Observation.newBuilder().setHandled(true)));
                }
            } else if (step.getType() == Step.Type.WAIT && signals.containsKey(step.getSignal())) {
                outcome.signal = step.getSignal();
                outcome.values.add(Value.of(signals.get(step.getSignal())));
            } else {
                outcome.values.add(Value.of(step));
            }
        }
        for (Step step : failed.isEmpty() ? finished.subList(finished.size() - 1, finished.size()) : failed) {
            outcome.order = Math.max(outcome.order, step.getOrder());
            outcome.seen.add(
                    observation(step.getName(), Observation.newBuilder().setSeen(true)));
        }
        return outcome;
    }

    /** Returns the outcome of an unfinished wait if its signal has arrived, and otherwise null. */
    CallOutcome readSignal(String step, String name) {
        Step signal = signals.get(name);
        if (signal == null || isLate(step, signal)) {
            return null;
        }
        CallOutcome outcome = CallOutcome.of(
                Value.of(signal), observation(step, Observation.newBuilder().setSignal(name)));
        outcome.signal = name;
        return outcome;
    }

    /** Takes the oldest message with this name for an unfinished step. Returns null if there is none. */
    CallOutcome takeMessage(String step, String name) {
        Step message = messages.stream()
                .filter(each -> each.getName().equals(name))
                .findFirst()
                .orElse(null);
        if (message == null || isLate(step, message)) {
            return null;
        }
        messages.remove(message);
        return CallOutcome.of(
                Value.of(message), observation(step, Observation.newBuilder().setMessage(name)));
    }

    private boolean isLate(String name, Step entry) {
        Step step = steps.get(name);
        return step != null
                && step.hasDueTime()
                && Protos.instant(entry.getCreateTime()).isAfter(Protos.instant(step.getDueTime()));
    }
}
