package example.wharf.spring;

import example.wharf.JobHandle;
import example.wharf.NewJob;
import example.wharf.WharfClient;
import example.wharf.internal.Protos;
import example.wharf.spring.internal.Transactions;
import java.util.List;
import java.util.concurrent.CopyOnWriteArrayList;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;

/**
 * A {@link Wharf} for tests, which needs no cluster and no particular database. With {@code @Import(RecordingWharf.class)}, an
 * application starts no worker, relay or outbox, but still checks its listeners.
 *
 * <p>A job is listed as soon as it is enqueued, so a {@code @Transactional} test sees it. A rollback removes it again. So does
 * cancelling its handle. No cluster knows the job, so the handle's other requests throw IllegalStateException.
 */
public class RecordingWharf implements Wharf {
    private final WharfClient client;
    private final List<NewJob> jobs = new CopyOnWriteArrayList<>();

    public RecordingWharf(WharfClient client) {
        this.client = client;
    }

    @Override
    public JobHandle enqueue(NewJob job) {
        NewJob recorded = job.id(client.encode(job).getId());
        jobs.add(recorded);
        if (Transactions.isOpen()) {
            TransactionSynchronizationManager.registerSynchronization(new TransactionSynchronization() {
                @Override
                public void afterCompletion(int status) {
                    if (status != STATUS_COMMITTED) {
                        jobs.remove(recorded);
                    }
                }
            });
        }
        return client.job(job.options().getQueue(), recorded.options().getId()).recorded(() -> jobs.remove(recorded));
    }

    /** Returns the jobs with their options, oldest first. */
    public List<NewJob> jobs() {
        return List.copyOf(jobs);
    }

    /** Returns the payloads of a queue's jobs, oldest first. */
    public List<Object> payloads(String queue) {
        return jobs.stream()
                .filter(job -> Protos.canonical(job.options().getQueue()).equals(Protos.canonical(queue)))
                .map(NewJob::payload)
                .toList();
    }

    /** Forgets all jobs. Spring keeps an application for several tests, so call it before each. */
    public void clear() {
        jobs.clear();
    }
}
