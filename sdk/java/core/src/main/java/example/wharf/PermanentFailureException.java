package example.wharf;

import java.util.Objects;

/** Makes the job DEAD without further attempts. */
public class PermanentFailureException extends RuntimeException {
    private final String code;

    public PermanentFailureException(String message) {
        this("", message, null);
    }

    public PermanentFailureException(String message, Throwable cause) {
        this("", message, cause);
    }

    /** The code is stored with the failure, and the cause can be null. */
    public PermanentFailureException(String code, String message, Throwable cause) {
        super(message, cause);
        this.code = Objects.requireNonNull(code, "code");
    }

    /** Returns the failure's code, by default the name of this exception's class. */
    public String code() {
        return code.isEmpty() ? getClass().getName() : code;
    }
}
