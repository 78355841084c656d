package example.wharf.testing;

import example.wharf.v1.Step;
import example.wharf.v1.StepRecord;
import example.wharf.v1.Wait;
import java.util.List;
import java.util.Set;

/** Decides, as the cluster does, when a graceful cancellation interrupts the handler of an {@link OfflineJob}. */
final class Cancellation {
    /** The step during which it arrives, or null. */
    final String during;

    boolean arrived;
    /** It has arrived, and has not interrupted the handler yet. */
    boolean pending;

    /** While the handler may be compensating a failure, the steps that it had before. */
    private Set<String> beforeCompensation;

    Cancellation(String during) {
        this.during = during;
    }

    /** Returns whether the handler must start no more functions. */
    boolean isDue(boolean hasUndo) {
        return pending && (hasUndo || beforeCompensation == null);
    }

    private void reach(String name) {
        if (!arrived && name.equals(during)) {
            arrived = true;
            pending = true;
        }
    }

    void recorded(StepRecord record, Set<String> steps) {
        if (!record.getObservation().getUndo()) {
            reach(record.getName());
        }
        if (beforeCompensation == null
                && (record.getStatus() == Step.Status.FAILED
                        || record.getObservation().getHandled())) {
            beforeCompensation = Set.copyOf(steps);
        }
    }

    void suspended(List<Wait> waits) {
        waits.forEach(wait -> reach(wait.getName()));
        if (beforeCompensation != null
                && waits.stream()
                        .noneMatch(wait -> (wait.getResume() || wait.hasChild())
                                && !beforeCompensation.contains(wait.getName()))) {
            beforeCompensation = null;
        }
    }
}
