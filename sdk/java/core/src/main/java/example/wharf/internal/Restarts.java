package example.wharf.internal;

import example.wharf.WharfException;
import org.slf4j.Logger;

/**
 * Keeps one of the SDK's threads working after an {@link Error}. While an application's code fills the heap, any thread can get
 * the {@link OutOfMemoryError}, and the memory is usually free again a moment later.
 */
public final class Restarts {
    private static final long PAUSE_MS = 1000;

    /** The body of a thread. It must be able to start again wherever it has ended. */
    @FunctionalInterface
    public interface Task {
        void run() throws InterruptedException;
    }

    private Restarts() {}

    /** Runs the task until it returns or a request fails for good. */
    public static void run(Logger log, String name, Task task) throws InterruptedException {
        Throwable last = null;
        while (true) {
            try {
                if (last != null) {
                    Thread.sleep(PAUSE_MS);
                    log.error("restarting {} after an error", name, last);
                }
                task.run();
                return;
            } catch (WharfException e) {
                throw e;
            } catch (Error | RuntimeException e) { // Libraries also wrap such an error.
                last = e; // Logging it here could throw the next one.
            }
        }
    }
}
