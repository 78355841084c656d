package example.wharf;

import static org.assertj.core.api.Assertions.assertThat;

import com.fasterxml.jackson.annotation.JsonProperty;
import com.fasterxml.jackson.databind.PropertyNamingStrategies;
import com.fasterxml.jackson.databind.annotation.JsonNaming;
import example.wharf.support.Python;
import example.wharf.testing.WharfExtension;
import example.wharf.testing.WharfNode;
import java.io.IOException;
import java.time.Duration;
import java.time.Instant;
import java.util.List;
import org.junit.jupiter.api.Tag;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.ExtendWith;

/** Java and Python call each other's tasks. */
@Tag("full")
@ExtendWith(WharfExtension.class)
class PythonTest {
    @JobKind("jobs.bill")
    @JsonNaming(PropertyNamingStrategies.SnakeCaseStrategy.class)
    record Bill(long userId, Instant at, List<String> tags) {}

    @JsonNaming(PropertyNamingStrategies.SnakeCaseStrategy.class)
    record Receipt(long userId, Instant due, List<String> tags) {}

    @JobKind("jobs.purge")
    record Purge(@JsonProperty("dry_run") boolean dryRun, Integer limit) {}

    private static Receipt bill(Bill bill) {
        return new Receipt(bill.userId() + 1, bill.at().plus(Duration.ofDays(1)), bill.tags());
    }

    @Test
    void javaCallsPython(WharfNode node) throws IOException {
        Process python = Python.start(node, "work");
        try {
            Bill bill = new Bill(1L << 60, Instant.parse("2026-03-01T09:00:00.123456Z"), List.of("<é>"));
            assertThat(node.client().submit("q", bill).result(Receipt.class)).isEqualTo(bill(bill));
        } finally {
            python.destroyForcibly();
        }
    }

    @Test
    void pythonCallsJava(WharfNode node) throws Exception {
        try (Worker worker = node.client()
                .newWorker()
                .handle("q", Bill.class, (bill, context) -> bill(bill))
                .handle("q", Purge.class, (purge, context) -> purge.dryRun() + " " + purge.limit())
                .start()) {
            assertThat(Python.run(node, "call").lines()).containsExactly("false null", "BAD_ARGUMENTS");
        }
    }
}
