package example.wharf.internal.schedules;

import example.wharf.internal.transport.Connection;
import example.wharf.internal.transport.RpcException;
import example.wharf.v1.AccessServiceGrpc;
import example.wharf.v1.CreateScheduleRequest;
import example.wharf.v1.DeleteScheduleRequest;
import example.wharf.v1.GetQueueRequest;
import example.wharf.v1.ListReferencesRequest;
import example.wharf.v1.ListSchedulesRequest;
import example.wharf.v1.ListWorkersRequest;
import example.wharf.v1.PauseScheduleRequest;
import example.wharf.v1.QueueServiceGrpc;
import example.wharf.v1.Reference;
import example.wharf.v1.Schedule;
import example.wharf.v1.ScheduleServiceGrpc;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.TreeMap;
import java.util.function.UnaryOperator;
import java.util.stream.Stream;

/** One comparison with the cluster, which reads each thing once. */
final class Round {
    private static final String PLACEHOLDER_LABEL = "task.placeholder";
    private static final String PLACEHOLDER_CRON = "0 0 29 2 *";

    /** The application's schedules that this worker could have declared, but does not. */
    final List<Schedule> undeclared;

    private final Keeper keeper;
    private final Connection connection;
    private final Map<String, Schedule> stored = new TreeMap<>();
    /** The digests of the connected workers, by queue. */
    private final Map<String, Set<String>> digests = new HashMap<>();

    private Set<String> suspended;

    /** Schedules are read before workers, and written only by connected ones, so a new one never looks abandoned. */
    Round(Keeper keeper) {
        this.keeper = keeper;
        this.connection = keeper.connection;
        Declarations own = keeper.declarations;
        own.queues.stream()
                .map(Declarations::prefixOf)
                .distinct()
                .forEach(prefix -> pages(token -> {
                    var page = connection.call(
                            ScheduleServiceGrpc.getListSchedulesMethod(),
                            ListSchedulesRequest.newBuilder()
                                    .setPrefix(prefix)
                                    .setPageToken(token)
                                    .build());
                    page.getSchedulesList().forEach(schedule -> stored.put(schedule.getName(), schedule));
                    return page.getNextPageToken();
                }));
        undeclared = stored.values().stream()
                .filter(each -> own.owns(each) && own.couldDeclare(each) && !own.byName.containsKey(each.getName()))
                .toList();
    }

    /** Deletes a schedule that no worker declares any more. A paused one stays, so that a rollback does not resume it. */
    void remove(Schedule old) {
        if (!old.getPaused() && !isLive(old)) {
            delete(old);
        }
    }

    /** Creates or updates a declared schedule, unless that has to wait for other workers. */
    void put(Schedule wanted) {
        String name = wanted.getName();
        Schedule existing = stored.get(name);
        if (existing != null && !keeper.declarations.owns(existing)) {
            keeper.report("leaving schedule " + name
                    + " alone, because another application owns it; to replace it, run `wharf schedule delete " + name
                    + "`");
            return;
        }
        List<Schedule> former = undeclared.stream()
                .filter(old -> Declarations.isSameTask(old, wanted))
                .toList();
        List<Schedule> paused =
                former.stream().filter(old -> old.getPaused() && !isLive(old)).toList();
        boolean differs = existing != null && !Declarations.digestOf(existing).equals(Declarations.digestOf(wanted));
        // The worker that writes a suspended schedule becomes its principal.
        boolean current = existing != null
                && !differs
                && !existing.getPackage().containsLabels(PLACEHOLDER_LABEL)
                && paused.isEmpty()
                && !isSuspended(name);
        if (current || !isLive(wanted)) {
            return;
        }
        Optional<Schedule> held = (existing == null
                        ? former.stream()
                        : differs ? Stream.of(existing) : Stream.<Schedule>empty())
                .filter(this::isLive)
                .findFirst();
        if (held.isPresent()) {
            validate(wanted, held.get().getName());
            return;
        }
        if (!paused.isEmpty()) {
            startPaused(wanted, existing != null);
        }
        create(wanted, existing != null || !paused.isEmpty());
        Keeper.LOG.info("{} schedule {}", existing == null ? "created" : "updated", name);
        paused.forEach(this::delete);
    }

    /** A moved task inherits its pause. A schedule cannot be created paused, so this writes a placeholder that is not due. */
    private void startPaused(Schedule wanted, boolean replace) {
        long revision = create(
                Declarations.withLabel(wanted, PLACEHOLDER_LABEL, "true").toBuilder()
                        .setCron(PLACEHOLDER_CRON)
                        .build(),
                replace);
        connection.call(
                ScheduleServiceGrpc.getPauseScheduleMethod(),
                PauseScheduleRequest.newBuilder()
                        .setName(wanted.getName())
                        .setIfRevision(revision)
                        .build());
    }

    /** Reports a mistake while the old workers still run. The name is taken, so nothing changes. */
    private void validate(Schedule wanted, String taken) {
        if (keeper.validated.contains(wanted.getName())) {
            return;
        }
        Schedule.Builder trial = Declarations.withLabel(wanted, Declarations.DIGEST_LABEL, "").toBuilder()
                .setName(taken);
        try {
            delete(trial.setRevision(create(trial.build(), false)).build()); // The name has just become free.
        } catch (RpcException e) {
            if (!e.is("SCHEDULE_EXISTS")) {
                throw e;
            }
        }
        keeper.validated.add(wanted.getName());
        Keeper.LOG.info("schedule {} takes effect once no worker declares the current {}", wanted.getName(), taken);
    }

    private long create(Schedule schedule, boolean replace) {
        var response = connection.call(
                ScheduleServiceGrpc.getCreateScheduleMethod(),
                CreateScheduleRequest.newBuilder()
                        .setSchedule(schedule)
                        .setReplace(replace)
                        .build());
        response.getWarningsList().forEach(warning -> keeper.report("schedule " + schedule.getName() + ": " + warning));
        return response.getSchedule().getRevision();
    }

    private void delete(Schedule old) {
        connection.call(
                ScheduleServiceGrpc.getDeleteScheduleMethod(),
                DeleteScheduleRequest.newBuilder()
                        .setName(old.getName())
                        .setIfRevision(old.getRevision())
                        .build());
        Keeper.LOG.info("deleted schedule {}, which no worker declares", old.getName());
    }

    /** Returns whether a connected worker has this declaration. */
    private boolean isLive(Schedule schedule) {
        return digests.computeIfAbsent(schedule.getPackage().getQueue(), this::readDigests)
                .contains(Declarations.digestOf(schedule));
    }

    private Set<String> readDigests(String queue) {
        // Without the permission, the list would merely be empty.
        connection.call(
                QueueServiceGrpc.getGetQueueMethod(),
                GetQueueRequest.newBuilder().setName(queue).build());
        Set<String> found = new HashSet<>();
        pages(token -> {
            var page = connection.call(
                    QueueServiceGrpc.getListWorkersMethod(),
                    ListWorkersRequest.newBuilder()
                            .setQueue(queue)
                            .setPageToken(token)
                            .build());
            page.getWorkersList().stream()
                    .flatMap(worker -> worker.getLabelsMap().entrySet().stream())
                    .filter(label -> label.getKey().startsWith(Declarations.DIGEST_LABEL))
                    .forEach(label -> found.addAll(List.of(label.getValue().split(",", -1))));
            return page.getNextPageToken();
        });
        return found;
    }

    /** Returns whether the schedule's principal was revoked, or has lost a permission. */
    private boolean isSuspended(String name) {
        if (suspended == null) {
            Set<String> found = new HashSet<>();
            pages(token -> {
                var page = connection.call(
                        AccessServiceGrpc.getListReferencesMethod(),
                        ListReferencesRequest.newBuilder()
                                .setOrphaned(true)
                                .setPageToken(token)
                                .build());
                page.getReferencesList().stream()
                        .filter(each -> each.getType() == Reference.Type.SCHEDULE && each.getSuspended())
                        .forEach(each -> found.add(each.getName()));
                return page.getNextPageToken();
            });
            suspended = found;
        }
        return suspended.contains(name);
    }

    /** Reads each page of a list. The function takes a page's token, and returns that of the next. */
    private static void pages(UnaryOperator<String> read) {
        String token = read.apply("");
        while (!token.isEmpty()) {
            token = read.apply(token);
        }
    }
}
