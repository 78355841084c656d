package example.wharf;

/**
 * Unwinds a handler whose job will be delivered again, as after a wait or a snooze. It is an {@link Error}, so that
 * {@code catch (Exception e)} lets it pass. Catching it changes nothing: later steps do not run, and the handler's result
 * is ignored.
 */
public abstract class JobSuspended extends Error {
    protected JobSuspended() {
        super("the job is being suspended, and its handler will run again", null, false, false);
    }
}
