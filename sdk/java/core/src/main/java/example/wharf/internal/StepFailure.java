package example.wharf.internal;

import example.wharf.StepFailedException;

/** A {@link StepFailedException} with what it means for the attempt if it escapes. */
public final class StepFailure extends StepFailedException {
    private Classification classification;

    public StepFailure(Kind kind, String step, String message, String childCode, Classification classification) {
        super(kind, step, classification.code(), message, childCode);
        this.classification = classification;
    }

    /** Notes that another attempt would only get the same failure. */
    public void makeFinal() {
        classification = new Classification(code(), true, classification.rollBack(), classification.retryDelay());
    }

    public Classification classification() {
        return classification;
    }
}
