package example.wharf.support;

import java.util.concurrent.Callable;

/** Waits for conditions. The test's own timeout ends a wait that never succeeds. */
public final class Conditions {
    private Conditions() {}

    public static void until(Callable<Boolean> condition) throws Exception {
        while (!condition.call()) {
            Thread.sleep(20);
        }
    }
}
