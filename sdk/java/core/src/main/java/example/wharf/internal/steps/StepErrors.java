package example.wharf.internal.steps;

import static java.util.concurrent.TimeUnit.NANOSECONDS;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.json.JsonMapper;
import com.google.protobuf.ByteString;
import example.wharf.StepFailedException;
import example.wharf.internal.Classification;
import example.wharf.internal.Content;
import example.wharf.internal.Protos;
import example.wharf.internal.StepFailure;
import example.wharf.v1.Step;
import example.wharf.v1.StepRecord;
import example.wharf.v1.StepRecordOrBuilder;
import java.io.IOException;
import java.time.Duration;

/** Stores the failures of steps, and builds their exceptions from those records, so that every run gets the same. */
final class StepErrors {
    static final int MAX_ERROR_BYTES = 1024;
    static final String CANCEL_REQUESTED = "CANCEL_REQUESTED";

    private static final int MAX_CODE_BYTES = 256;
    private static final JsonMapper JSON = new JsonMapper();

    private StepErrors() {}

    /** Returns the PENDING record of a function that has thrown. The keys of its value are those of the Go SDK. */
    static StepRecord.Builder store(String name, Throwable error) {
        Classification classification = Classification.of(error);
        var details = JSON.createObjectNode()
                .put("permanent", classification.permanent())
                .put("roll_back", classification.rollBack());
        if (classification.retryDelay() != null) {
            details.put("retry_after_ns", NANOSECONDS.convert(classification.retryDelay()));
        }
        return StepRecord.newBuilder()
                .setName(name)
                .setStatus(Step.Status.PENDING)
                .setValue(ByteString.copyFromUtf8(details.toString()))
                .setContentType(Content.JSON)
                .setError(Protos.truncate(Classification.messageOf(error), MAX_ERROR_BYTES))
                .setErrorCode(Protos.truncate(classification.code(), MAX_CODE_BYTES));
    }

    static StepFailure restore(StepRecordOrBuilder record) {
        JsonNode details;
        try {
            details = JSON.readTree(record.getValue().toStringUtf8());
        } catch (IOException e) {
            details = JSON.missingNode(); // Another SDK has recorded the step.
        }
        Duration delay = details.has("retry_after_ns")
                ? Duration.ofNanos(details.get("retry_after_ns").asLong())
                : null;
        var classification = new Classification(
                record.getErrorCode(),
                details.path("permanent").asBoolean(),
                details.path("roll_back").asBoolean(),
                delay);
        return new StepFailure(
                StepFailedException.Kind.FUNCTION, record.getName(), record.getError(), "", classification);
    }

    /** Returns the record that has stored the last failure of a step. */
    static StepRecord recordOf(Step step) {
        return StepRecord.newBuilder()
                .setName(step.getName())
                .setStatus(Step.Status.PENDING)
                .setValue(step.getValue())
                .setContentType(step.getContentType())
                .setError(step.getError())
                .setErrorCode(step.getErrorCode())
                .setAttempts(step.getAttempts())
                .build();
    }

    /** Returns the exception of a FAILED step. */
    static StepFailure of(Step step, String cancellationReason) {
        if (step.getErrorCode().equals(CANCEL_REQUESTED)) {
            return cancelled(step.getName(), cancellationReason);
        }
        if (step.getType() == Step.Type.RUN) {
            StepFailure failure = restore(recordOf(step));
            failure.makeFinal();
            return failure;
        }
        var classification = new Classification(step.getErrorCode(), true, false, null);
        if (step.getType() == Step.Type.CALL && !step.getErrorCode().equals("CHILD_TIMEOUT")) {
            return new StepFailure(
                    StepFailedException.Kind.CHILD_FAILED,
                    step.getName(),
                    step.getError(),
                    step.getChildCode(),
                    classification);
        }
        String message = step.getType() == Step.Type.CALL
                ? "the child did not finish in time"
                : "\"" + step.getSignal() + "\" did not arrive in time";
        return new StepFailure(StepFailedException.Kind.TIMEOUT, step.getName(), message, "", classification);
    }

    static StepFailure cancelled(String step, String reason) {
        return new StepFailure(
                StepFailedException.Kind.CANCELLED,
                step,
                reason,
                "",
                new Classification(CANCEL_REQUESTED, true, false, null));
    }
}
