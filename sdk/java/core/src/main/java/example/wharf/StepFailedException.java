package example.wharf;

import java.util.List;

/**
 * A step or a wait has failed. The exception is built from the step's record even in the first run, so that every run gets
 * the same one. A function's own exception is therefore not its cause.
 */
public class StepFailedException extends RuntimeException {
    /** What has failed. */
    public enum Kind {
        /** The step's function has thrown. */
        FUNCTION,
        /** A signal, a message or a child's result did not arrive in time. */
        TIMEOUT,
        /** A child was not completed. */
        CHILD_FAILED,
        /** The job is being cancelled gracefully, or rolled back. */
        CANCELLED
    }

    private final Kind kind;
    private final String step;
    private final String code;
    private final String childCode;

    protected StepFailedException(Kind kind, String step, String code, String message, String childCode) {
        super(message);
        this.kind = kind;
        this.step = step;
        this.code = code;
        this.childCode = childCode;
    }

    public Kind kind() {
        return kind;
    }

    /** Returns the step's name. */
    public String step() {
        return step;
    }

    /**
     * Returns the class name of the function's exception, the code of its {@link PermanentFailureException}, or one of the
     * cluster's codes, such as {@code SIGNAL_TIMEOUT}.
     */
    public String code() {
        return code;
    }

    /** Returns the code of a child's last failure, or an empty string. */
    public String childCode() {
        return childCode;
    }

    /**
     * After {@link JobContext#callAll}, returns the results of its children in order, with null for those that were not
     * completed. A completed child is its parent's to undo. After any other call, the list is empty.
     */
    public List<Object> results() {
        return List.of();
    }

    /** Returns whether the function threw an exception of exactly this class. */
    public boolean threw(Class<? extends Exception> type) {
        return kind == Kind.FUNCTION && code.equals(type.getName());
    }
}
