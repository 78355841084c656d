package example.wharf;

/** Rolls the job back: its undos run, newest first, and it ends CANCELLED with this message as the cause. */
public class RollBackException extends RuntimeException {
    public RollBackException(String message) {
        super(message);
    }

    public RollBackException(String message, Throwable cause) {
        super(message, cause);
    }
}
