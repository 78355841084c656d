package example.wharf.internal.execution;

import example.wharf.v1.QueueKinds;
import java.util.ArrayList;
import java.util.Collections;
import java.util.Comparator;
import java.util.List;
import java.util.Map;
import java.util.TreeMap;

/** The subscriptions of one session, and how many of its handlers run at once. */
public record SessionPlan(List<QueueKinds> subscriptions, int slots) {
    /** The pairs of a queue and a kind that a session can name. */
    private static final int MAX_PAIRS = 64;

    /** Gives each queue with its own concurrency a session, and the others one that they share. */
    public static List<SessionPlan> of(List<Route> routes, int concurrency, Map<String, Integer> ownConcurrency) {
        Map<String, List<String>> shared = new TreeMap<>();
        routes.forEach(route -> shared.computeIfAbsent(route.queue(), queue -> new ArrayList<>())
                .add(route.isTask() ? route.kind() : ""));
        List<SessionPlan> plans = new ArrayList<>();
        ownConcurrency.forEach((queue, slots) -> {
            if (!shared.containsKey(queue)) {
                throw new IllegalArgumentException("queue " + queue + " has a concurrency, but no handler");
            }
            plans.add(new SessionPlan(subscribe(Map.of(queue, shared.remove(queue))), slots));
        });
        if (!shared.isEmpty()) {
            plans.add(new SessionPlan(subscribe(shared), concurrency));
        }
        return plans;
    }

    /** If there are too many kinds to list, the session takes whole queues, starting with those that have the most. */
    private static List<QueueKinds> subscribe(Map<String, List<String>> kinds) {
        if (kinds.size() > MAX_PAIRS) {
            throw new IllegalArgumentException(
                    "at most " + MAX_PAIRS + " queues can share a concurrency; give the others their own");
        }
        List<QueueKinds.Builder> all = new ArrayList<>();
        kinds.forEach((queue, names) ->
                all.add(QueueKinds.newBuilder().setQueue(queue).addAllKinds(names.contains("") ? List.of() : names)));
        while (all.stream().mapToInt(each -> Math.max(each.getKindsCount(), 1)).sum() > MAX_PAIRS) {
            Collections.max(all, Comparator.comparingInt(QueueKinds.Builder::getKindsCount))
                    .clearKinds();
        }
        return all.stream().map(QueueKinds.Builder::build).toList();
    }
}
