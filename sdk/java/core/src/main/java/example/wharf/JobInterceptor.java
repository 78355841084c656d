package example.wharf;

import java.util.concurrent.Callable;

/** Runs around each delivery, in the handler's thread. It must let {@link JobSuspended} pass. */
@FunctionalInterface
public interface JobInterceptor {
    /** Returns the job's result, usually that of {@code next}, which decodes the payload and calls the handler. */
    Object intercept(JobContext context, Callable<Object> next) throws Exception;
}
