package example.wharf;

import java.util.Collections;
import java.util.SortedMap;

/** Some jobs of a bulk submit have failed. The others were accepted. The cause is the first failure. */
public final class BulkSubmitException extends RuntimeException {
    private final transient SortedMap<Integer, JobHandle> accepted;
    private final transient SortedMap<Integer, WharfException> failures;

    BulkSubmitException(SortedMap<Integer, JobHandle> accepted, SortedMap<Integer, WharfException> failures) {
        super(
                failures.size() + " of " + (accepted.size() + failures.size()) + " jobs have failed; job "
                        + failures.firstKey() + ": "
                        + failures.get(failures.firstKey()).getMessage(),
                failures.get(failures.firstKey()));
        this.accepted = Collections.unmodifiableSortedMap(accepted);
        this.failures = Collections.unmodifiableSortedMap(failures);
    }

    /** Returns the accepted jobs by their position in the input. */
    public SortedMap<Integer, JobHandle> accepted() {
        return accepted;
    }

    /** Returns the errors by their job's position in the input. */
    public SortedMap<Integer, WharfException> failures() {
        return failures;
    }
}
