package example.wharf.internal.steps;

import example.wharf.internal.Content;
import example.wharf.internal.StepFailure;
import example.wharf.v1.Step;

/** The result or the failure of one step. The other field is null. */
public record Value(Content content, StepFailure failure) {
    static Value of(Step entry) {
        return new Value(new Content(entry.getValue(), entry.getContentType()), null);
    }

    /** Returns the result, or throws the failure. */
    public Content get() {
        if (failure != null) {
            throw failure;
        }
        return content;
    }
}
