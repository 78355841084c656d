package example.wharf.internal;

import example.wharf.StepFailedException;
import java.util.List;
import java.util.function.Supplier;

/** A {@link StepFailedException} with what it means for the attempt if it escapes. */
public final class StepFailure extends StepFailedException {
    private Classification classification;
    private transient Supplier<List<Object>> results = List::of;

    public StepFailure(Kind kind, String step, String message, String childCode, Classification classification) {
        super(kind, step, classification.code(), message, childCode);
        this.classification = classification;
    }

    /** Notes that another attempt would only get the same failure. */
    public void makeFinal() {
        classification = new Classification(code(), true, classification.rollBack(), classification.retryDelay());
    }

    /** They are decoded on demand, so that one of another type does not hide this failure. */
    public void setResults(Supplier<List<Object>> results) {
        this.results = results;
    }

    @Override
    public List<Object> results() {
        return results.get();
    }

    public Classification classification() {
        return classification;
    }
}
