package example.wharf.internal.session;

import static org.assertj.core.api.Assertions.assertThat;

import com.google.protobuf.ByteString;
import example.wharf.internal.Reports;
import example.wharf.internal.transport.Limits;
import example.wharf.v1.Completion;
import example.wharf.v1.RunReport;
import org.junit.jupiter.api.Test;

class LeaseCallsTest {
    private static Completion completion(int resultBytes, int logBytes) {
        return Completion.newBuilder()
                .setResult(ByteString.copyFrom(new byte[resultBytes]))
                .setReport(RunReport.newBuilder().setLog(ByteString.copyFrom(new byte[logBytes])))
                .build();
    }

    @Test
    void aReportNeverMakesARequestTooLarge() {
        int bytes = Limits.MESSAGE_BYTES - 1000;
        assertThat(Reports.of(LeaseCalls.fit(completion(bytes, 900)))).isNotNull();
        assertThat(Reports.of(LeaseCalls.fit(completion(bytes, 1000)))).isNull();
    }
}
