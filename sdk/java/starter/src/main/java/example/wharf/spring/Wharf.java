package example.wharf.spring;

import example.wharf.JobHandle;
import example.wharf.NewJob;
import example.wharf.WharfClient;
import java.util.List;

/** Submits jobs in step with Spring's transactions. To submit at once, whatever the transaction does, use {@link WharfClient}. */
public interface Wharf {
    /** Enqueues a job without options. {@link NewJob#of} describes the payload. */
    default JobHandle enqueue(String queue, Object payload) {
        return enqueue(NewJob.of(queue, payload));
    }

    /**
     * Inside a transaction, adds the job to the outbox, so that it runs only if the transaction commits. The cluster then
     * knows the handle's id only once the relay has submitted it. Outside a transaction, or in a callback after its end,
     * submits the job at once. If such a callback cannot reach the cluster, the job goes into the outbox.
     *
     * @throws IllegalStateException inside a transaction, if the outbox is not enabled or not part of that transaction
     */
    JobHandle enqueue(NewJob job);

    /**
     * Enqueues jobs like {@link #enqueue}, and returns their handles in order. Inside a transaction, it is one JDBC batch.
     * Outside, it is {@link WharfClient#submitAll}, which can accept only some.
     */
    default List<JobHandle> enqueueAll(List<NewJob> jobs) {
        return jobs.stream().map(this::enqueue).toList();
    }
}
