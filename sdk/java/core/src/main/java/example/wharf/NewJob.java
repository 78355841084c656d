package example.wharf;

import example.wharf.internal.Kinds;
import example.wharf.internal.Protos;
import example.wharf.v1.Debounce;
import example.wharf.v1.NewPackage;
import example.wharf.v1.PackageRef;
import java.time.Duration;
import java.time.Instant;
import java.util.function.UnaryOperator;

/**
 * A job that has not been submitted, with its options. It is immutable: each option returns a copy. The defaults are those
 * of the queue, and {@code NewPackage} in package.proto has the exact rules.
 */
public final class NewJob {
    private static final int MAX_PRIORITY = 9;

    private final Object payload;
    private final NewPackage options;

    private NewJob(Object payload, NewPackage.Builder options) {
        this.payload = payload;
        this.options = options.build();
    }

    /**
     * Returns a job for a queue. When it is submitted, a byte array stays as it is, a string becomes text, null becomes an
     * empty payload, and anything else JSON. The kind is that of the payload's {@link JobKind}, if it has one.
     */
    public static NewJob of(String queue, Object payload) {
        if (queue == null || queue.isEmpty()) {
            throw new IllegalArgumentException("a job needs the name of a queue");
        }
        if (payload instanceof NewJob) {
            throw new IllegalArgumentException("the payload is a NewJob, which has its own queue; pass only that");
        }
        String kind = payload == null ? "" : Kinds.of(payload.getClass());
        return new NewJob(
                payload, NewPackage.newBuilder().setQueue(queue).setKind(kind).setUniquePerKind(!kind.isEmpty()));
    }

    public Object payload() {
        return payload;
    }

    /** Returns the message without the payload. */
    public NewPackage options() {
        return options;
    }

    /** Sets the id, which makes a repeat of the same job a duplicate. Default: a random one. */
    public NewJob id(String id) {
        return with(job -> job.setId(id));
    }

    /** Sets the kind, by which workers select jobs. */
    public NewJob kind(String kind) {
        return with(job -> job.setKind(kind));
    }

    /** Replaces the content type that follows from the payload's class. */
    public NewJob contentType(String contentType) {
        return with(job -> job.setContentType(contentType));
    }

    /** Adds a label. */
    public NewJob label(String key, String value) {
        return with(job -> job.putLabels(key, value));
    }

    /** Sets the priority, from 0 (lowest) to 9. */
    public NewJob priority(int priority) {
        if (priority < 0 || priority > MAX_PRIORITY) {
            throw new IllegalArgumentException("the priority must be from 0 to " + MAX_PRIORITY + ", not " + priority);
        }
        return with(job -> job.setPriority(priority));
    }

    /** Sets the group, such as a tenant. The jobs of a group start in order. */
    public NewJob group(String group) {
        return with(job -> job.setGroupKey(group));
    }

    /** Delivers the job no sooner than this long after its submit. */
    public NewJob delay(Duration delay) {
        return with(job -> job.setDelay(Protos.delay(delay)));
    }

    /** Delivers the job no sooner than this time. */
    public NewJob notBefore(Instant time) {
        return with(job -> job.setNotBefore(Protos.timestamp(time)));
    }

    /** Lets the job expire if it is still waiting this long after its submit. */
    public NewJob ttl(Duration ttl) {
        if (ttl.isNegative() || ttl.isZero()) {
            throw new IllegalArgumentException("the ttl must be positive, not " + ttl);
        }
        return with(job -> job.setTtl(Protos.duration(ttl)));
    }

    /** Lets the job expire if it is still waiting at this time. */
    public NewJob expireAt(Instant time) {
        return with(job -> job.setExpireTime(Protos.timestamp(time)));
    }

    /** Sets the number of attempts after which the job is DEAD. */
    public NewJob maxAttempts(int attempts) {
        if (attempts < 1) {
            throw new IllegalArgumentException("maxAttempts must be at least 1, not " + attempts);
        }
        return with(job -> job.setMaxAttempts(attempts));
    }

    /** Names the queue that receives the job's final state and result. */
    public NewJob replyTo(String queue) {
        return with(job -> job.setReplyTo(queue));
    }

    /** Names the queue or subject that receives the result if the job is completed. */
    public NewJob forwardTo(String destination) {
        return with(job -> job.setForwardTo(destination));
    }

    /** Makes the submit a duplicate while an unfinished job has this key. With a {@link JobKind}, only that kind counts. */
    public NewJob uniqueKey(String key) {
        return with(job -> job.setUniqueKey(key));
    }

    /** Sets whether the unique key applies only among the jobs of this kind. */
    public NewJob uniquePerKind(boolean perKind) {
        return with(job -> job.setUniquePerKind(perKind));
    }

    /** Collapses a burst with the same unique key into its last job. {@code maxWait} can be null for 10 times the delay. */
    public NewJob debounce(Duration delay, Duration maxWait) {
        Debounce.Builder debounce = Debounce.newBuilder().setDelay(Protos.duration(delay));
        return with(job -> job.setDebounce(maxWait == null ? debounce : debounce.setMaxWait(Protos.duration(maxWait))));
    }

    /** Adds the job to an open batch. */
    public NewJob batch(String batch) {
        return with(job -> job.setBatch(batch));
    }

    /** Keeps a child out of its parent's batch. */
    public NewJob detached() {
        return with(job -> job.setDetached(true));
    }

    /** Adds a job that must be completed first. {@link JobContext#inputs} has its result. */
    public NewJob after(String queue, String id) {
        return with(job -> job.addAfter(PackageRef.newBuilder().setQueue(queue).setId(id)));
    }

    /** Marks a job without which a running one cannot finish. Like a child, it is accepted by a full queue. */
    public NewJob continuationOf(JobContext running) {
        return with(job -> job.setContinuation(true).setDepth(running.delivery().getDepth() + 1));
    }

    private NewJob with(UnaryOperator<NewPackage.Builder> change) {
        return new NewJob(payload, change.apply(options.toBuilder()));
    }

    /** Omits the payload, which can be confidential. */
    @Override
    public String toString() {
        return "NewJob[queue=" + options.getQueue() + ", kind=" + options.getKind() + ", id=" + options.getId() + "]";
    }
}
