package example.wharf;

import example.wharf.v1.Package;

/** A job whose result was requested has ended DEAD, CANCELLED or EXPIRED. */
public final class JobFailedException extends RuntimeException {
    private final Package job;

    JobFailedException(Package job) {
        super("job " + job.getQueue() + "/" + job.getId() + " is " + job.getState()
                + job.getLastFailure()
                        .getMessage()
                        .lines()
                        .findFirst()
                        .map(line -> ": " + line)
                        .orElse(""));
        this.job = job;
    }

    /** Returns the finished job, with its state and its last failure. */
    public Package job() {
        return job;
    }
}
