package example.wharf.bench;

import java.io.IOException;

/** One system with its own empty server. */
interface Contender extends AutoCloseable {
    /** Stores jobs with the numbers from {@code first} up to {@code end}, in the system's fastest way. */
    void submit(int first, int end) throws Exception;

    /** Stores one job, and returns once the server has acknowledged it. */
    void submitOne(int number) throws Exception;

    /** Starts a worker whose handler only calls {@code onJob}. */
    void startWorker(Runnable onJob) throws Exception;

    /** Returns whether the server has stored the completion of every job. */
    boolean isDone() throws Exception;

    @Override
    void close() throws IOException;
}
