package example.wharf.testing;

import com.google.protobuf.ByteString;
import com.google.protobuf.Message;
import example.wharf.internal.Attempt;
import example.wharf.internal.Classification;
import example.wharf.internal.Codec;
import example.wharf.internal.Content;
import example.wharf.v1.Delivery;
import example.wharf.v1.NewPackage;
import example.wharf.v1.Observation;
import example.wharf.v1.Package;
import example.wharf.v1.StartRollbackRequest;
import example.wharf.v1.State;
import example.wharf.v1.Step;
import example.wharf.v1.StepRecord;
import example.wharf.v1.SuspendPackageRequest;
import example.wharf.v1.Wait;
import java.util.ArrayList;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;

/** Does for one job what the cluster does: it stores steps, and finishes waits. */
final class OfflineJob implements Attempt {
    /** A handler that needs more would exceed the cluster's limit on steps. */
    private static final int MAX_DELIVERIES = 4096;

    final Map<String, Step> steps = new LinkedHashMap<>();
    /** The completed undos, in the order in which they ran. */
    final List<String> undone = new ArrayList<>();

    String rollbackCause;

    private final Delivery.Builder delivery;
    private final Codec codec;
    private final Map<String, Object> children;
    private final Cancellation cancellation;
    private final List<Step> inbox = new ArrayList<>();

    OfflineJob(NewPackage job, Codec codec, Map<String, Object> children, Cancellation cancellation) {
        this.cancellation = cancellation;
        this.codec = codec;
        this.children = children;
        this.delivery = Delivery.newBuilder()
                .setAttempt(1)
                .setPackage(Package.newBuilder()
                        .setQueue(job.getQueue())
                        .setId(job.getId())
                        .setKind(job.getKind())
                        .setPayload(job.getPayload())
                        .setContentType(job.getContentType())
                        .putAllLabels(job.getLabelsMap())
                        .setGroupKey(job.getGroupKey())
                        .setPriority(job.getPriority())
                        .setMaxAttempts(Math.max(job.getMaxAttempts(), 1))
                        .setState(State.LEASED));
    }

    void receive(Step.Type type, String name, Object value) {
        inbox.add(
                completed(Step.newBuilder().setType(type).setName(name), value).build());
    }

    /** Prepares the next delivery. */
    Attempt deliver() {
        if (delivery.getFence() == MAX_DELIVERIES) {
            throw new IllegalStateException("the handler has not ended after " + MAX_DELIVERIES + " waits");
        }
        delivery.setRedeliveries((int) delivery.getFence())
                .setFence(delivery.getFence() + 1)
                .clearSteps()
                .addAllSteps(steps.values())
                .addAllSteps(inbox.stream()
                        .filter(each -> cancellation.arrived
                                || each.getType() != Step.Type.SIGNAL
                                || !each.getName().equals(cancellation.during))
                        .toList());
        if (isCancelling()) {
            delivery.addSteps(Step.newBuilder().setType(Step.Type.CANCELLATION).setStatus(Step.Status.PENDING));
        }
        if (rollbackCause != null) {
            delivery.addSteps(Step.newBuilder()
                    .setType(Step.Type.ROLLBACK)
                    .setStatus(Step.Status.PENDING)
                    .setError(rollbackCause));
        }
        return this;
    }

    /** Applies the request that has ended a delivery, and returns whether the handler runs again. */
    boolean resumesAfter(Message request) {
        if (request instanceof StartRollbackRequest rollback) {
            rollbackCause = rollback.getCause();
            return true;
        }
        if (!(request instanceof SuspendPackageRequest suspension) || suspension.getWaitsCount() == 0) {
            return false;
        }
        List<Wait> waits = suspension.getWaitsList();
        cancellation.suspended(waits);
        if (isCancelling()) {
            cancel(waits);
            return true;
        }
        return waits.stream().allMatch(this::finish);
    }

    private boolean isCancelling() {
        return rollbackCause == null && cancellation.isDue(hasUndo());
    }

    private boolean hasUndo() {
        return steps.values().stream().anyMatch(Step::getUndo);
    }

    /** Fails the waits, and starts the rollback if there is an undo. The other children of a callAll finish first. */
    private void cancel(List<Wait> waits) {
        boolean named = waits.stream().anyMatch(wait -> wait.getName().equals(cancellation.during));
        for (Wait wait : waits) {
            if (named && !wait.getName().equals(cancellation.during) && children.containsKey(wait.getName())) {
                finish(wait);
            } else {
                steps.put(
                        wait.getName(),
                        failed(wait).setErrorCode("CANCEL_REQUESTED").build());
            }
        }
        cancellation.pending = false;
        rollbackCause = hasUndo() ? "cancelled gracefully" : null;
    }

    /** Returns the step of a wait that has timed out. */
    private static Step.Builder failed(Wait wait) {
        Step.Builder step = Step.newBuilder().setName(wait.getName()).setStatus(Step.Status.FAILED);
        return switch (wait.getTargetCase()) {
            case RESUME -> step.setType(Step.Type.RUN);
            case SIGNAL ->
                step.setType(Step.Type.WAIT).setSignal(wait.getSignal()).setErrorCode("SIGNAL_TIMEOUT");
            case MESSAGE ->
                step.setType(Step.Type.RECEIVE).setSignal(wait.getMessage()).setErrorCode("MESSAGE_TIMEOUT");
            case CHILD -> step.setType(Step.Type.CALL).setErrorCode("CHILD_TIMEOUT");
            default -> step.setType(Step.Type.SLEEP);
        };
    }

    /** Returns false if nothing ends the wait. */
    private boolean finish(Wait wait) {
        if (wait.hasResume()) {
            return true;
        }
        Step.Builder step = failed(wait);
        if (step.getType() == Step.Type.SLEEP) {
            step.setStatus(Step.Status.COMPLETED);
        } else if (wait.hasChild() && children.get(wait.getName()) instanceof Exception failure) {
            step.setErrorCode("CHILD_FAILED")
                    .setError(Classification.messageOf(failure))
                    .setChildCode(Classification.of(failure).code());
        } else if (wait.hasChild() && children.containsKey(wait.getName())) {
            completed(step.clearErrorCode(), children.get(wait.getName()));
        } else if (!wait.hasTimeout()) {
            return false;
        }
        steps.put(wait.getName(), step.build());
        return true;
    }

    private Step.Builder completed(Step.Builder step, Object value) {
        Content content = codec.encode(value);
        return step.setStatus(Step.Status.COMPLETED).setValue(content.data()).setContentType(content.contentType());
    }

    @Override
    public boolean record(List<StepRecord> records) {
        for (StepRecord record : records) {
            Step.Builder step = steps.getOrDefault(record.getName(), Step.getDefaultInstance()).toBuilder()
                    .setName(record.getName())
                    .setOrder(record.getOrder());
            Observation observation = record.getObservation();
            switch (observation.getActionCase()) {
                case UNDO ->
                    step.setType(Step.Type.RUN).setStatus(Step.Status.PENDING).setUndo(true);
                case SIGNAL ->
                    step.setType(Step.Type.WAIT)
                            .setStatus(Step.Status.COMPLETED)
                            .setSignal(observation.getSignal());
                case MESSAGE -> take(step, observation.getMessage());
                case ACTION_NOT_SET ->
                    step.setType(Step.Type.RUN)
                            .setStatus(record.getStatus())
                            .setValue(record.getValue())
                            .setContentType(record.getContentType())
                            .setError(record.getError())
                            .setErrorCode(record.getErrorCode())
                            .setAttempts(record.getAttempts());
                default -> step.setHandled(step.getHandled() || observation.getHandled());
            }
            steps.put(record.getName(), step.build());
            cancellation.recorded(record, steps.keySet());
            if (rollbackCause != null && record.getStatus() == Step.Status.COMPLETED) {
                undone.add(record.getName());
            }
        }
        return isCancelling();
    }

    private void take(Step.Builder step, String name) {
        Step message = inbox.stream()
                .filter(each ->
                        each.getType() == Step.Type.MESSAGE && each.getName().equals(name))
                .findFirst()
                .orElseThrow();
        inbox.remove(message);
        step.setType(Step.Type.RECEIVE)
                .setStatus(Step.Status.COMPLETED)
                .setSignal(name)
                .setValue(message.getValue())
                .setContentType(message.getContentType());
    }

    @Override
    public Delivery delivery() {
        return delivery.build();
    }

    @Override
    public void checkpoint(ByteString data) {
        delivery.setCheckpoint(data);
    }

    @Override
    public void progress(double fraction, String message) {
        delivery.getPackageBuilder().getProgressBuilder().setFraction(fraction).setMessage(message);
    }

    @Override
    public Interruption interruption() {
        return null;
    }
}
