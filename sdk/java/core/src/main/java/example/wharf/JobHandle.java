package example.wharf;

import static java.util.concurrent.TimeUnit.NANOSECONDS;

import com.fasterxml.jackson.core.type.TypeReference;
import example.wharf.internal.Codec;
import example.wharf.internal.Content;
import example.wharf.internal.Protos;
import example.wharf.internal.transport.Connection;
import example.wharf.internal.transport.RpcException;
import example.wharf.v1.CancelPackageRequest;
import example.wharf.v1.GetPackageRequest;
import example.wharf.v1.Package;
import example.wharf.v1.PackageServiceGrpc;
import example.wharf.v1.RequestCancellationRequest;
import example.wharf.v1.SendMessageRequest;
import example.wharf.v1.SignalPackageRequest;
import example.wharf.v1.State;
import example.wharf.v1.StepServiceGrpc;
import example.wharf.v1.WaitPackageRequest;
import example.wharf.v1.WorkflowServiceGrpc;
import io.grpc.Deadline;
import io.grpc.MethodDescriptor;
import io.grpc.Status.Code;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.lang.reflect.Type;
import java.time.Duration;
import java.util.Objects;
import java.util.Optional;
import java.util.UUID;
import java.util.function.BiPredicate;

/** Refers to a submitted job. Its methods throw {@link WharfException} if the request fails. */
public final class JobHandle {
    /** Null if the job is only recorded. */
    private final Connection connection;

    private final Codec codec;
    private final BiPredicate<String, String> withdraw;
    private final String queue;
    private final String id;
    private final boolean duplicate;
    private final State duplicateState;

    JobHandle(
            Connection connection,
            Codec codec,
            BiPredicate<String, String> withdraw,
            String queue,
            String id,
            boolean duplicate,
            State duplicateState) {
        this.connection = connection;
        this.codec = codec;
        this.withdraw = withdraw;
        this.queue = Objects.requireNonNull(queue, "queue");
        this.id = Objects.requireNonNull(id, "id");
        this.duplicate = duplicate;
        this.duplicateState = duplicateState;
    }

    /**
     * Returns a handle for a job that a test double has only recorded. Cancelling it runs the action, and the other methods that
     * need a cluster throw IllegalStateException.
     */
    public JobHandle recorded(Runnable onCancel) {
        BiPredicate<String, String> remove = (sameQueue, sameId) -> {
            onCancel.run();
            return true;
        };
        return new JobHandle(null, codec, remove, queue, id, duplicate, duplicateState);
    }

    private Connection connection() {
        if (connection == null) {
            throw new IllegalStateException("job " + this + " was only recorded, so no cluster knows it");
        }
        return connection;
    }

    public String queue() {
        return queue;
    }

    /** Returns the job's id. If another job held the unique key, this handle refers to that one. */
    public String id() {
        return id;
    }

    /** Returns whether the job already existed. After a failover, the submit's own first attempt may have created it. */
    public boolean duplicate() {
        return duplicate;
    }

    /**
     * Returns the state that the existing job had when a {@link #duplicate} was submitted. If it is CANCELLED or EXPIRED, the job
     * will not run. It is empty for a new job.
     */
    public Optional<State> duplicateState() {
        return Optional.of(duplicateState).filter(state -> state != State.STATE_UNSPECIFIED);
    }

    /** Returns the job's current state, with its payload. */
    public Package get() {
        var request = GetPackageRequest.newBuilder()
                .setQueue(queue)
                .setId(id)
                .setWithPayload(true)
                .build();
        return connection()
                .call(PackageServiceGrpc.getGetPackageMethod(), request)
                .getPackage();
    }

    /** Waits until the job has finished in any state. Interrupting the thread ends the wait, but not the job. */
    public Package await() {
        return await(null);
    }

    /** Waits at most for the timeout, unless that is null, and then fails with the reason {@code DEADLINE}. */
    public Package await(Duration timeout) {
        Deadline deadline =
                timeout == null ? Connection.never() : Deadline.after(NANOSECONDS.convert(timeout), NANOSECONDS);
        var request = WaitPackageRequest.newBuilder().setQueue(queue).setId(id).build();
        return connection()
                .call(PackageServiceGrpc.getWaitPackageMethod(), request, deadline)
                .getPackage();
    }

    /** Waits for the job, and returns its result. Throws {@link JobFailedException} if it was not completed. */
    public <T> T result(Class<T> type) {
        return result(type, null);
    }

    /** Waits for the result at most for the timeout, unless that is null. */
    public <T> T result(Class<T> type, Duration timeout) {
        return decode(await(timeout), type);
    }

    /** Waits for a result of a generic type. The timeout can be null. */
    public <T> T result(TypeReference<T> type, Duration timeout) {
        return decode(await(timeout), type.getType());
    }

    @SuppressWarnings("TypeParameterUnusedInFormals")
    private <T> T decode(Package job, Type type) {
        if (job.getState() != State.COMPLETED) {
            throw new JobFailedException(job);
        } else if (type.equals(Void.class)) {
            return null;
        } else if (job.getRedacted()) {
            throw RpcException.of(
                    Code.PERMISSION_DENIED,
                    "DENIED",
                    "the result of job " + this + " needs the permission read-payload");
        } else if (job.getResultEvicted()) {
            throw RpcException.of(
                    Code.NOT_FOUND,
                    "RESULT_EVICTED",
                    "the result of job " + this + " is no longer stored; raise the queue's keep_finished");
        }
        try {
            return codec.decode(new Content(job.getResult(), job.getResultContentType()), codec.type(type), false);
        } catch (IOException e) {
            throw new UncheckedIOException(
                    "the result of job " + this + " is not a " + type.getTypeName() + ": " + e.getMessage(), e);
        }
    }

    /**
     * Cancels a job and its children, and does not wait for a rollback or a clean-up. A job that has an undo is rolled back,
     * even if it is dead. One that has called a child is cancelled as by {@link #cancelGracefully}. Any other job ends at
     * once, and its handler is interrupted.
     */
    public void cancel(String reason) {
        cancelPackage(reason, false);
    }

    /** Ends an unfinished job and its children at once, without running their undos. */
    public void cancelByForce(String reason) {
        cancelPackage(reason, true);
    }

    private void cancelPackage(String reason, boolean force) {
        cancel(
                PackageServiceGrpc.getCancelPackageMethod(),
                CancelPackageRequest.newBuilder()
                        .setQueue(queue)
                        .setId(id)
                        .setReason(reason)
                        .setForce(force)
                        .build());
    }

    /**
     * Lets the job clean up. A job that has an undo is rolled back. In any other, the step at which it is blocked fails, and
     * later ones run as usual. The deadline for that can be null for 10 minutes.
     */
    public void cancelGracefully(String reason, Duration deadline) {
        var request = RequestCancellationRequest.newBuilder()
                .setQueue(queue)
                .setId(id)
                .setReason(reason);
        if (deadline != null) {
            request.setDeadline(Protos.duration(deadline));
        }
        cancel(WorkflowServiceGrpc.getRequestCancellationMethod(), request.build());
    }

    /** The job can be in the outbox, and a relay can submit it until its row is gone. So the cluster is asked twice. */
    private <Q> void cancel(MethodDescriptor<Q, ?> method, Q request) {
        if (connection == null) {
            var _ = withdraw.test(queue, id);
        } else if (refusal(method, request) != null) {
            boolean withdrawn = withdraw.test(queue, id);
            RpcException unknown = refusal(method, request);
            if (unknown != null && !withdrawn) {
                throw unknown;
            }
        }
    }

    /** Makes the call, and returns its error if the cluster does not know the job. */
    private <Q> RpcException refusal(MethodDescriptor<Q, ?> method, Q request) {
        try {
            connection().call(method, request);
            return null;
        } catch (RpcException e) {
            if (!e.is("PACKAGE_NOT_FOUND", "QUEUE_NOT_FOUND")) {
                throw e;
            }
            return e;
        }
    }

    /** Stores a value for {@link JobContext#waitSignal}. A name has one value. */
    public void signal(String name, Object value) {
        Content content = codec.encode(value);
        var request = SignalPackageRequest.newBuilder()
                .setQueue(queue)
                .setId(id)
                .setName(name)
                .setValue(content.data())
                .setContentType(content.contentType())
                .setKey(UUID.randomUUID().toString());
        connection().call(StepServiceGrpc.getSignalPackageMethod(), request.build());
    }

    /** Appends a message for {@link JobContext#receive} to the job's mailbox. */
    public void send(String name, Object value) {
        send(name, value, UUID.randomUUID().toString());
    }

    /** Appends a message, unless one with this key was sent recently. */
    public void send(String name, Object value, String key) {
        Content content = codec.encode(value);
        var request = SendMessageRequest.newBuilder()
                .setQueue(queue)
                .setId(id)
                .setName(name)
                .setValue(content.data())
                .setContentType(content.contentType())
                .setKey(key);
        connection().call(WorkflowServiceGrpc.getSendMessageMethod(), request.build());
    }

    @Override
    public String toString() {
        return queue + "/" + id;
    }
}
