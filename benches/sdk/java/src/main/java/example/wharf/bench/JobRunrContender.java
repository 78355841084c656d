package example.wharf.bench;

import java.io.IOException;
import java.sql.SQLException;
import java.util.stream.IntStream;
import org.jobrunr.configuration.JobRunr;
import org.jobrunr.jobs.lambdas.JobRequest;
import org.jobrunr.jobs.lambdas.JobRequestHandler;
import org.jobrunr.scheduling.JobRequestScheduler;
import org.jobrunr.server.BackgroundJobServerConfiguration;
import org.jobrunr.storage.sql.common.SqlStorageProviderFactory;

/** It is public because JobRunr creates the job and its handler by reflection. */
public final class JobRunrContender implements Contender {
    /** The shortest interval that JobRunr's documentation allows. */
    private static final int POLL_SECONDS = 5;

    private static volatile Runnable handler;

    public record Noop(int number) implements JobRequest {
        @Override
        public Class<Handler> getJobRequestHandler() {
            return Handler.class;
        }
    }

    public static final class Handler implements JobRequestHandler<Noop> {
        @Override
        public void run(Noop job) {
            handler.run();
        }
    }

    private final Postgres postgres = new Postgres();
    private final JobRequestScheduler scheduler;

    JobRunrContender() throws Exception {
        var server = BackgroundJobServerConfiguration.usingStandardBackgroundJobServerConfiguration()
                .andWorkerCount(Compare.THREADS)
                .andPollIntervalInSeconds(POLL_SECONDS);
        scheduler = JobRunr.configure()
                .useStorageProvider(SqlStorageProviderFactory.using(postgres.pool))
                .useBackgroundJobServer(server, false)
                .initialize()
                .getJobRequestScheduler();
    }

    @Override
    public void submit(int first, int end) {
        scheduler.enqueue(IntStream.range(first, end).mapToObj(Noop::new));
    }

    @Override
    public void submitOne(int number) {
        scheduler.enqueue(new Noop(number));
    }

    @Override
    public void startWorker(Runnable onJob) throws SQLException {
        postgres.server.query("ANALYZE");
        handler = onJob;
        JobRunr.getBackgroundJobServer().start();
    }

    @Override
    public boolean isDone() throws SQLException {
        return postgres.isEmpty("SELECT 1 FROM jobrunr_jobs WHERE state IN ('ENQUEUED', 'PROCESSING')");
    }

    @Override
    public void close() throws IOException {
        JobRunr.destroy();
        postgres.close();
    }
}
