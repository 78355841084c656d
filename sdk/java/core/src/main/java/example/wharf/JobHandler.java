package example.wharf;

/** Runs a job. An exception fails the attempt. */
@FunctionalInterface
public interface JobHandler<T> {
    /** Returns the job's result, or null. */
    Object handle(T payload, JobContext context) throws Exception;
}
