package example.wharf.internal;

import com.google.protobuf.Descriptors.FieldDescriptor;
import com.google.protobuf.Message;
import example.wharf.v1.RunReport;

/** Reads and replaces the report in a request that ends a lease. Every such request has the field, except a release. */
public final class Reports {
    private Reports() {}

    /** Returns null if the outcome has no report. */
    public static RunReport of(Message outcome) {
        FieldDescriptor field = field(outcome);
        return outcome.hasField(field) ? (RunReport) outcome.getField(field) : null;
    }

    /** Returns a copy of the outcome with this report, or with none if it is null. */
    public static Message with(Message outcome, RunReport report) {
        FieldDescriptor field = field(outcome);
        Message.Builder copy = outcome.toBuilder();
        return (report == null ? copy.clearField(field) : copy.setField(field, report)).build();
    }

    private static FieldDescriptor field(Message outcome) {
        return outcome.getDescriptorForType().findFieldByName("report");
    }
}
