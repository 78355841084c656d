package example.wharf;

/** Runs a job that has no result. An exception fails the attempt. */
@FunctionalInterface
public interface JobConsumer<T> {
    void accept(T payload, JobContext context) throws Exception;
}
