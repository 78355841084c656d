package example.wharf.internal.schedules;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.google.protobuf.CodedOutputStream;
import example.wharf.internal.Protos;
import example.wharf.internal.execution.Route;
import example.wharf.v1.Schedule;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.SortedMap;
import java.util.TreeMap;
import java.util.stream.Collectors;

/** The schedules that one worker declares, with their names, owner and digests. */
public final class Declarations {
    /** Identifies a declaration on its schedule and its occurrences. It is also the prefix of a worker's labels. */
    public static final String DIGEST_LABEL = "task.declaration";

    private static final String APP_LABEL = "task.app";
    private static final int DIGESTS_PER_LABEL = 64;
    private static final int DIGEST_BYTES = 6;
    private static final int MAX_NAME_BYTES = 200;

    final SortedMap<String, Schedule> byName = new TreeMap<>();
    final Set<String> queues;
    private final String owner;

    public Declarations(String application, List<Route> routes, List<Schedule> schedules) {
        if (application.isEmpty()) {
            throw new IllegalArgumentException(
                    "a worker with recurring jobs needs the name of the application that owns their schedules");
        }
        this.owner = "java:" + application;
        this.queues = routes.stream().map(Route::queue).collect(Collectors.toSet());
        for (Schedule schedule : schedules) {
            String queue = schedule.getPackage().getQueue();
            String kind = schedule.getPackage().getKind();
            if (kind.isEmpty()
                    || routes.stream()
                            .noneMatch(route -> route.queue().equals(queue)
                                    && List.of(Route.ANY_KIND, kind).contains(route.kind()))) {
                throw new IllegalArgumentException(
                        "the recurring job \"" + kind + "\" needs a kind, and a handler in queue " + queue);
            }
            Schedule named = withLabel(schedule, APP_LABEL, owner).toBuilder()
                    .setName(nameOf(queue, kind))
                    .build();
            if (byName.put(named.getName(), withLabel(named, DIGEST_LABEL, digest(named))) != null) {
                throw new IllegalArgumentException(
                        "queue " + queue + " already has a recurring job of the kind " + kind);
            }
        }
    }

    private static String digest(Schedule schedule) {
        byte[] bytes = new byte[schedule.getSerializedSize()];
        CodedOutputStream output = CodedOutputStream.newInstance(bytes);
        output.useDeterministicSerialization();
        try {
            schedule.writeTo(output);
        } catch (IOException e) {
            throw new UncheckedIOException(e);
        }
        return Protos.hash(bytes, DIGEST_BYTES);
    }

    /** Returns the labels that the worker's sessions must have. */
    Map<String, String> labels() {
        List<String> digests =
                byName.values().stream().map(Declarations::digestOf).toList();
        Map<String, String> labels = new HashMap<>();
        for (int i = 0; i < digests.size(); i += DIGESTS_PER_LABEL) {
            labels.put(
                    DIGEST_LABEL + "." + i,
                    String.join(",", digests.subList(i, Math.min(i + DIGESTS_PER_LABEL, digests.size()))));
        }
        return labels;
    }

    boolean owns(Schedule stored) {
        return owner.equals(stored.getPackage().getLabelsOrDefault(APP_LABEL, ""));
    }

    /** Returns whether this worker could have declared one of its application's schedules. */
    boolean couldDeclare(Schedule stored) {
        return queues.contains(stored.getPackage().getQueue())
                || byName.values().stream().anyMatch(own -> isSameTask(own, stored));
    }

    /** A task stays the same when it moves to another queue of its namespace. */
    static boolean isSameTask(Schedule a, Schedule b) {
        return a.getPackage().getKind().equals(b.getPackage().getKind())
                && prefixOf(a.getName()).equals(prefixOf(b.getName()));
    }

    static String digestOf(Schedule schedule) {
        return schedule.getPackage().getLabelsOrDefault(DIGEST_LABEL, "");
    }

    static Schedule withLabel(Schedule schedule, String key, String value) {
        return schedule.toBuilder()
                .setPackage(schedule.getPackage().toBuilder().putLabels(key, value))
                .build();
    }

    /** Returns the start of the names of a queue's schedules, which are in its namespace. */
    static String prefixOf(String queue) {
        return queue.substring(0, queue.indexOf('/') + 1) + "task.";
    }

    /** Ends a name that is shortened, altered or ambiguous with a hash. */
    private static String nameOf(String queue, String kind) {
        String base = queue.substring(queue.indexOf('/') + 1);
        String usable = kind.replaceAll("[^\\w.-]+", "-");
        String name = prefixOf(queue) + base + "." + usable;
        if (usable.equals(kind) && !base.contains(".") && name.length() <= MAX_NAME_BYTES) {
            return name;
        }
        String suffix = "-" + Protos.hash((base + "/" + kind).getBytes(UTF_8), DIGEST_BYTES);
        return name.substring(0, Math.min(name.length(), MAX_NAME_BYTES - suffix.length())) + suffix;
    }
}
