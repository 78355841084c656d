package example.wharf;

import static org.assertj.core.api.Assertions.assertThat;

import com.fasterxml.jackson.annotation.JsonProperty;
import com.fasterxml.jackson.databind.PropertyNamingStrategies;
import com.fasterxml.jackson.databind.annotation.JsonNaming;
import example.wharf.support.Peer;
import example.wharf.testing.WharfExtension;
import example.wharf.testing.WharfNode;
import java.io.IOException;
import java.time.Duration;
import java.time.Instant;
import java.util.List;
import org.junit.jupiter.api.Tag;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.ExtendWith;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.EnumSource;

/** Java calls the tasks of Python and Go, and they call its own. */
@Tag("full")
@ExtendWith(WharfExtension.class)
class InteropTest {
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

    @ParameterizedTest
    @EnumSource
    void javaCalls(Peer peer, WharfNode node) throws IOException {
        Process worker = peer.start(node, "work");
        try {
            Bill bill = new Bill(1L << 60, Instant.parse("2026-03-01T09:00:00.123456Z"), List.of("<é>"));
            assertThat(node.client().submit("q", bill).result(Receipt.class)).isEqualTo(bill(bill));
        } finally {
            worker.destroyForcibly().onExit().join();
        }
    }

    @Test
    void pythonCallsJava(WharfNode node) throws Exception {
        try (Worker worker = node.client()
                .newWorker()
                .handle("q", Bill.class, (bill, context) -> bill(bill))
                .handle("q", Purge.class, (purge, context) -> purge.dryRun() + " " + purge.limit())
                .start()) {
            assertThat(Peer.PYTHON.run(node, "call").lines()).containsExactly("false null", "BAD_ARGUMENTS");
        }
    }

    @Test
    void goCallsJava(WharfNode node) throws Exception {
        try (Worker worker = node.client()
                .newWorker()
                .handle("q", Bill.class, (bill, context) -> bill(bill))
                .start()) {
            assertThat(Peer.GO.run(node, "call")).isEqualTo("1152921504606846977 2026-03-02T09:00:00.123456789Z [<é>]");
        }
    }
}
