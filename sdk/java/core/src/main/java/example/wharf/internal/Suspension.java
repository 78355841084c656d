package example.wharf.internal;

import com.google.protobuf.Message;
import example.wharf.JobSuspended;
import example.wharf.v1.Delivery;
import example.wharf.v1.SuspendPackageRequest;
import java.time.Duration;

/** Unwinds a handler whose lease ends with a request other than a completion or a failure. */
public final class Suspension extends JobSuspended {
    private static final int MAX_REASON_BYTES = 1024;

    private final Message request;

    public Suspension(Message request) {
        this.request = request;
    }

    /** Returns the suspension that delivers the job again later. */
    public static Suspension snooze(Delivery delivery, Duration delay) {
        return unrunnable(delivery, delay, "");
    }

    /** Returns the snooze that leaves the job to a worker of another release, and says why this one cannot run it. */
    public static Suspension unrunnable(Delivery delivery, Duration delay, String reason) {
        return new Suspension(SuspendPackageRequest.newBuilder()
                .setHeld(Protos.held(delivery))
                .setSnooze(Protos.delay(delay))
                .setUnrunnable(Protos.truncate(reason, MAX_REASON_BYTES))
                .setWakeOnAny(true)
                .build());
    }

    public Message request() {
        return request;
    }
}
