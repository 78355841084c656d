package example.wharf.spring.internal;

import example.wharf.BulkSubmitException;
import example.wharf.JobHandle;
import example.wharf.NewJob;
import example.wharf.WharfClient;
import example.wharf.WharfException;
import example.wharf.internal.transport.RpcException;
import example.wharf.spring.Wharf;
import java.util.ArrayList;
import java.util.Iterator;
import java.util.List;
import java.util.Map;
import java.util.SortedMap;
import java.util.TreeMap;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;

/** Chooses between the outbox, which is null unless it is enabled, and a submit. */
record TransactionalWharf(WharfClient client, TransactionalOutbox outbox) implements Wharf {
    private static final Logger LOG = LoggerFactory.getLogger(Wharf.class);

    @Override
    public JobHandle enqueue(NewJob job) {
        if (Transactions.isOpen()) {
            return addToTransaction(List.of(job)).get(0);
        }
        try {
            return client.submit(job);
        } catch (WharfException e) {
            if (!canFallBack(e)) {
                throw e;
            }
            return fallBack(List.of(job), Map.of(0, e)).get(0);
        }
    }

    @Override
    public List<JobHandle> enqueueAll(List<NewJob> jobs) {
        if (Transactions.isOpen()) {
            return addToTransaction(jobs);
        }
        try {
            return client.submitAll(jobs);
        } catch (BulkSubmitException e) {
            SortedMap<Integer, WharfException> unreachable = new TreeMap<>(e.failures());
            unreachable.values().removeIf(failure -> !canFallBack(failure));
            SortedMap<Integer, JobHandle> handles = new TreeMap<>(e.accepted());
            if (!unreachable.isEmpty()) {
                Iterator<JobHandle> stored = fallBack(jobs, unreachable).iterator();
                unreachable.keySet().forEach(index -> handles.put(index, stored.next()));
            }
            if (handles.size() < jobs.size()) {
                throw e;
            }
            return List.copyOf(handles.values());
        }
    }

    private List<JobHandle> addToTransaction(List<NewJob> jobs) {
        if (outbox == null) {
            throw new IllegalStateException(
                    "enqueue was called in a transaction, but the job would run even if that rolls back;"
                            + " set wharf.outbox.enabled=true, or call WharfClient.submit to submit it at once");
        }
        return handles(jobs, outbox.enqueue(jobs));
    }

    /** After a transaction has ended, an exception can no longer roll it back, and Spring may only log it. */
    private boolean canFallBack(WharfException failure) {
        return outbox != null && Transactions.hasEnded() && failure instanceof RpcException rpc && rpc.isOutage();
    }

    /** Each job keeps the id of its submit, which may have taken effect. */
    private List<JobHandle> fallBack(List<NewJob> jobs, Map<Integer, WharfException> failures) {
        List<NewJob> unsent = new ArrayList<>();
        failures.forEach((index, failure) ->
                unsent.add(jobs.get(index).id(failure.metadata().get("id"))));
        LOG.warn(
                "cannot submit {} jobs after a transaction; adding them to the outbox: {}",
                unsent.size(),
                failures.values().iterator().next().getMessage());
        return handles(unsent, outbox.add(unsent));
    }

    private List<JobHandle> handles(List<NewJob> jobs, List<String> ids) {
        Iterator<String> id = ids.iterator();
        return jobs.stream()
                .map(job -> client.job(job.options().getQueue(), id.next()))
                .toList();
    }
}
