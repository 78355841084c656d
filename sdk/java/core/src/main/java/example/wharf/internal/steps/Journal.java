package example.wharf.internal.steps;

import example.wharf.internal.Attempt;
import example.wharf.internal.AttemptFailure;
import example.wharf.internal.StepFailure;
import example.wharf.internal.transport.RpcException;
import example.wharf.v1.StepRecord;
import java.util.ArrayList;
import java.util.List;
import java.util.Optional;
import java.util.function.Predicate;

/** Queues the records of a run until something depends on them. */
final class Journal {
    private final Attempt attempt;
    private final StepHistory history;
    private final Predicate<String> isUndo;
    private final List<StepRecord> queued = new ArrayList<>();
    /** Failures after which the handler has continued. They become final with the next commit. */
    final List<CallOutcome> handled = new ArrayList<>();
    /** Reads of signals that only a rollback depends on. */
    private final List<StepRecord> unrecorded = new ArrayList<>();

    Journal(Attempt attempt, StepHistory history, Predicate<String> isUndo) {
        this.attempt = attempt;
        this.history = history;
        this.isUndo = isUndo;
    }

    /** Adds records to the next request. A rollback records only its undos. */
    void queue(int order, List<StepRecord> records) {
        for (StepRecord record : records) {
            if (history.rollback == null || isUndo.test(record.getName())) {
                queued.add(record.toBuilder().setOrder(order).build());
            }
        }
    }

    /** Gives an outcome the next order, and queues the records that store it. */
    void number(CallOutcome outcome) {
        outcome.order = ++history.lastOrder;
        queue(outcome.order, outcome.seen);
    }

    void queueHandled() {
        for (CallOutcome outcome : handled) {
            if (!outcome.repeated) {
                queue(outcome.order, outcome.handled);
                outcome.handled.clear();
                Optional.ofNullable(outcome.values.get(0).failure()).ifPresent(StepFailure::makeFinal);
            }
        }
        handled.clear();
    }

    /** Notes a signal that came before its wait. It is stored only if the job has an undo. */
    void readEarly(CallOutcome outcome) {
        unrecorded.addAll(outcome.seen);
        if (history.hasUndo) {
            queueUnrecorded();
        }
    }

    /** Stores which signals the handler has read, because a rollback replays no others. */
    void queueUnrecorded() {
        queue(0, unrecorded);
        unrecorded.clear();
    }

    boolean hasQueuedUndo() {
        return queued.stream().anyMatch(record -> record.getObservation().getUndo());
    }

    boolean hasQueuedSignal() {
        return queued.stream().anyMatch(record -> record.getObservation().hasSignal());
    }

    /** Commits what the handler has seen and handled. The names of undos wait for another record, or for a flush. */
    void commit() {
        queueHandled();
        if (!queued.stream().allMatch(record -> record.getObservation().getUndo())) {
            flush();
        }
    }

    /** Commits before a function starts. Until the cluster knows of an undo, it can cancel the job without a rollback. */
    void commitWithFirstUndo() {
        if (history.hasStoredUndo) {
            commit();
        } else {
            flush();
        }
    }

    /** Commits everything. */
    void flush() {
        queueHandled();
        if (queued.isEmpty()) {
            return;
        }
        List<StepRecord> records = List.copyOf(queued);
        history.hasStoredUndo |= hasQueuedUndo();
        queued.clear();
        try {
            history.cancelling |= attempt.record(records);
        } catch (RpcException e) {
            throw AttemptFailure.rejected(
                    "the record of step \"" + records.getLast().getName() + "\"", e);
        }
    }
}
