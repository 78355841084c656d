package example.wharf.internal.submit;

import example.wharf.internal.Protos;
import example.wharf.internal.transport.RpcException;
import example.wharf.v1.NewPackage;
import example.wharf.v1.PackageRef;
import example.wharf.v1.SubmitResult;
import io.grpc.Status.Code;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;

/**
 * One package of a bulk submit.
 *
 * <p>It must not overtake an earlier one that has the same group or unique key in its queue, or on which it depends.
 * The server enforces this within a request, and the client across requests.
 */
public final class Entry {
    final NewPackage job;
    final List<Entry> follows = new ArrayList<>(0);
    /** The latest request that has it, or 0. */
    long request;
    /** An attempt may have been applied. */
    boolean unknown;

    private SubmitResult result;
    private RpcException error;
    /** The caller may submit it again after this error, so its followers must fail too. */
    private RpcException blocker;

    private record Key(String type, String queue, String name) {
        Key {
            queue = Protos.canonical(queue);
        }
    }

    private Entry(NewPackage job) {
        this.job = job;
    }

    static List<Entry> of(List<NewPackage> jobs) {
        List<Entry> entries = new ArrayList<>(jobs.size());
        Map<Key, Entry> latest = new HashMap<>();
        int indexed = 0; // Ids are indexed only once a package has dependencies.
        for (NewPackage job : jobs) {
            Entry entry = new Entry(job);
            if (!job.getGroupKey().isEmpty()) {
                entry.follow(latest.put(new Key("group", job.getQueue(), job.getGroupKey()), entry));
            }
            if (!job.getUniqueKey().isEmpty()) {
                entry.follow(latest.put(new Key("unique", job.getQueue(), job.getUniqueKey()), entry));
            }
            for (PackageRef input : job.getAfterList()) {
                for (; indexed < entries.size(); indexed++) {
                    Entry earlier = entries.get(indexed);
                    latest.put(new Key("id", earlier.job.getQueue(), earlier.job.getId()), earlier);
                }
                entry.follow(latest.get(
                        new Key("id", input.getQueue().isEmpty() ? job.getQueue() : input.getQueue(), input.getId())));
            }
            entries.add(entry);
        }
        return entries;
    }

    private void follow(Entry earlier) {
        if (earlier != null) {
            follows.add(earlier);
        }
    }

    /** Returns the cluster's confirmation, or null if the package has failed. */
    public SubmitResult result() {
        return result;
    }

    /** Returns null if the package was accepted. */
    public RpcException error() {
        return error;
    }

    boolean hasEnded() {
        return result != null || error != null;
    }

    /** Returns whether its turn has come. If it follows one that blocks it, it fails instead of joining. */
    boolean mayJoin(long next) {
        for (Entry earlier : follows) {
            if (earlier.blocker != null) {
                fail(
                        earlier.blocker.outcomeUnknown()
                                ? RpcException.of(
                                        Code.UNAVAILABLE,
                                        "",
                                        "an earlier job that this one must follow was not confirmed")
                                : earlier.blocker);
                return true;
            }
            if (!earlier.hasEnded() && earlier.request != next) {
                return false;
            }
        }
        return true;
    }

    void confirm(SubmitResult confirmation) {
        result = confirmation;
    }

    void fail(RpcException cause) {
        error = cause.unknown(unknown).withId(job.getId());
        if (error.isTransient() || !error.retryAfter().isZero() || (unknown && !error.hasCode(Code.INVALID_ARGUMENT))) {
            blocker = error;
        }
        // An invalid package in between does not free its followers from an earlier failure.
        for (Entry earlier : follows) {
            blocker = blocker != null ? blocker : earlier.blocker;
        }
    }
}
