package example.wharf.spring.internal;

import example.wharf.JobHandle;
import example.wharf.NewJob;
import example.wharf.WharfClient;
import example.wharf.spring.Wharf;

/** Chooses between the outbox, which is null unless it is enabled, and a submit. */
record TransactionalWharf(WharfClient client, TransactionalOutbox outbox) implements Wharf {
    @Override
    public JobHandle enqueue(NewJob job) {
        if (!Transactions.isOpen()) {
            return client.submit(job);
        }
        if (outbox == null) {
            throw new IllegalStateException(
                    "enqueue was called in a transaction, but the job would run even if that rolls back;"
                            + " set wharf.outbox.enabled=true, or call WharfClient.submit to submit it at once");
        }
        return client.job(job.options().getQueue(), outbox.enqueue(job));
    }
}
