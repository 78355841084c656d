package example.wharf;

import example.wharf.v1.NewPackage;

/** Sees each job, including children and the rows of an outbox, in the thread that submits it. */
@FunctionalInterface
public interface SubmitInterceptor {
    /** Changes the job, or rejects it with an exception. */
    void beforeSubmit(NewPackage.Builder job);
}
